"""The tests."""

from tests.startup import sitecustomize  # noqa: F401  # pytest's own interpreter has started without it
