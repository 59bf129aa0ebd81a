"""The reference in `docs/reference/` shows today's signatures and docstrings."""

import runpy
from pathlib import Path

SCRIPT = Path(__file__).parents[2] / "docs/make_reference.py"


def test_the_reference_is_up_to_date():
    pages = runpy.run_path(str(SCRIPT))["pages"]()
    assert pages
    outdated = [page.name for page, text in pages.items() if page.read_text("utf-8") != text]
    assert not outdated, "run `make reference`, and commit the pages that it changes"
