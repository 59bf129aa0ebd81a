"""What the user docs show keeps working. `public.txt` lists it, and `surface.py` says what its lines mean."""

from pathlib import Path

import pytest

from tests.promises import surface

LISTED = set((Path(__file__).parents[1] / "promises/public.txt").read_text().splitlines())


@pytest.fixture(scope="module")
def offered():
    return surface.offered()


def test_nothing_that_is_listed_is_gone(offered):
    assert {line.split()[0] for line in LISTED} == {"name", "argument", "flag", "option", "key", "variable"}
    gone = sorted(LISTED - offered.keys())
    advice = "users' programs need these: keep them, or give the upgrade step in CHANGELOG.md and delete their lines"
    assert not gone, "\n".join([advice, *gone])


def test_all_that_the_docs_show_is_listed(offered):
    new = sorted(line for line, is_shown in offered.items() if is_shown and line not in LISTED)
    command = surface.__doc__.splitlines()[2]
    assert not new, "\n".join(["if these are meant to be public, run", command, *new])
