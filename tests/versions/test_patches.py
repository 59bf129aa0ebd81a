"""The code that the package patches is the code that was read when the patch was written.

After an upgrade, read what has changed, mend the patch if need be, and run `python -m tests.versions.test_patches`.
"""

import ast
import hashlib
import importlib
import inspect
import json
import textwrap
from pathlib import Path

import pytest

from lightning_decgan.compat.patches import PATCHES, patch

FILE = Path(__file__).with_name("patched.json")
INSTALLED = [target for target in PATCHES if not target.startswith("deepspeed")]


def digest(target):
    """Hash a function's code; for another attribute, the lines of its owner that use it."""
    module, _, path = target.partition(":")
    *classes, name = path.split(".")
    owner = importlib.import_module(module)
    owner = getattr(owner, *classes) if classes else owner
    is_renamed = classes and owner.__module__ == "torch"  # inspect would look for it in the wrong file
    source = textwrap.dedent(inspect.getsource(importlib.import_module(module) if is_renamed else owner))
    function = None if classes else inspect.unwrap(getattr(owner, name))
    if inspect.isfunction(function) and function.__name__ == name:  # a package may have it from one of its modules
        source = inspect.getsource(function)
    # The source is searched, because another test may have patched the object itself.
    functions = [
        node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.FunctionDef) and node.name == name
    ]
    lines = source.splitlines()
    code = [line for node in functions for line in lines[node.lineno - 1 : node.end_lineno]]
    code = code or [line for line in lines if name in line or name == "__init__"]  # a patch may add that
    assert code, f"{target} is gone"
    return hashlib.sha256("\n".join(code).encode()).hexdigest()[:12]


def test_no_patched_code_has_changed():
    assert {target: digest(target) for target in INSTALLED} == json.loads(FILE.read_text())


def test_a_patch_that_is_not_listed_is_refused():
    with pytest.raises(AssertionError, match="PATCHES lacks"):
        patch(json, dumps=str)


if __name__ == "__main__":
    FILE.write_text(json.dumps({target: digest(target) for target in INSTALLED}, indent=2) + "\n")
