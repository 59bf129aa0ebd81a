"""The tests run among many more packages than a user installs. This checks that the package does not lean on those."""

import ast
import sys
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

import lightning_decgan


def installed_with(name, found):
    """Add to `found` what `pip install NAME` brings along, without extras."""
    found.add(canonicalize_name(name))
    for requirement in map(Requirement, metadata.requires(name) or ()):
        is_needed = requirement.marker is None or requirement.marker.evaluate({"extra": ""})
        if is_needed and canonicalize_name(requirement.name) not in found:
            installed_with(requirement.name, found)
    return found


def imported_by(file):
    """The top-level names that a module imports unconditionally."""
    for statement in ast.parse(file.read_text()).body:
        if isinstance(statement, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in statement.names)
        elif isinstance(statement, ast.ImportFrom) and not statement.level:
            yield statement.module.partition(".")[0]


def test_every_module_can_be_imported_without_any_extra():
    required, owners = installed_with("lightning-decgan", set()), metadata.packages_distributions()
    imported = {name for file in Path(lightning_decgan.__file__).parent.rglob("*.py") for name in imported_by(file)}
    foreign = imported - {"lightning_decgan", *sys.stdlib_module_names}
    assert "torch" in foreign
    assert not {name for name in foreign if required.isdisjoint(map(canonicalize_name, owners[name]))}
