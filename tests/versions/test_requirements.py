"""The tests run among many more packages than a user installs. This checks that the package does not lean on those."""

import ast
import sys
import tomllib
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

import lightning_decgan


def declared():
    """The packages that `pyproject.toml` asks for, without extras."""
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    return {canonicalize_name(Requirement(line).name) for line in project["dependencies"]}


def imported_by(file):
    """The top-level names that a module imports unconditionally."""
    for statement in ast.parse(file.read_text()).body:
        if isinstance(statement, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in statement.names)
        elif isinstance(statement, ast.ImportFrom) and not statement.level:
            yield statement.module.partition(".")[0]


def test_all_that_a_module_imports_at_its_top_is_a_declared_dependency():
    required, owners = declared(), metadata.packages_distributions()
    package = Path(lightning_decgan.__file__).parent
    files = {*package.rglob("*.py")} - {
        package / "gan_trainer" / "search.py"
    }  # only Optuna's sweeper leads to that one
    imported = {name for file in files for name in imported_by(file)}
    foreign = imported - {"lightning_decgan", *sys.stdlib_module_names}
    assert "torch" in foreign
    assert not {name for name in foreign if required.isdisjoint(map(canonicalize_name, owners[name]))}
