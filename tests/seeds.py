"""Lets `make test-seeds` give a test other seeds than its usual ones."""

import os


def chosen_or(usual):
    """Return the range in the variable SEEDS, such as "200 400", if it is set."""
    if "SEEDS" in os.environ:
        return range(*map(int, os.environ["SEEDS"].split()))
    return usual
