"""The README's code runs, and what the documents point to exists."""

import pkgutil
import re
from pathlib import Path

import pytest

from tests.pages import run_page

ROOT = Path(__file__).parents[2]
PAGES_OUTSIDE_THE_MANUAL = ["README.md", "CONTRIBUTING.md", "CHANGELOG.md"] + [
    f"benchmarks/{name}.md" for name in ("README", "methods", "studies")
]


@pytest.mark.processes
def test_the_code_of_the_readme_trains(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run_page(ROOT / "README.md")


@pytest.mark.parametrize("page", PAGES_OUTSIDE_THE_MANUAL)
def test_links_to_files_lead_somewhere(page):
    text = (ROOT / page).read_text()
    links = re.findall(r"\]\(([^)#]+)", text) + re.findall(r'src="([^"]+)"', text)
    broken = [link for link in links if "://" not in link and not (ROOT / page).parent.joinpath(link).exists()]
    assert not broken


def test_functions_that_the_algorithms_page_names_exist():
    rows = re.findall(r"\| `(\S+)\.py` \| `(\S+)` \|", (ROOT / "docs/how-it-works.md").read_text())
    assert rows
    for file, name in rows:
        assert callable(pkgutil.resolve_name(f"lightning_decgan.{file.replace('/', '.')}:{name}"))


def test_files_that_the_architecture_names_exist():
    names = re.findall(r"`([a-z_/]+(?:\.py|/))`", (ROOT / "docs/architecture.md").read_text())
    missing = [name for name in names if not any((ROOT / place / name).exists() for place in ("lightning_decgan", "."))]
    assert names
    assert not missing
