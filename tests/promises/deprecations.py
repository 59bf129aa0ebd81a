"""Expects the warning of a name that has a successor."""

import pytest


def deprecated(successor):
    return pytest.warns(DeprecationWarning, match=f"is deprecated; use .*{successor}")
