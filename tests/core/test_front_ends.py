"""Front ends do not reach through the engine. The import rules cannot see that, as it takes no import."""

import ast
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[2] / "lightning_decgan"
OUTSIDE = ("strategy", "fabric.py", "node.py", "torchrun", "callbacks", "baselines", "gan", "gan_trainer")
OF_THE_ENGINE = ("engine", "connection", "driver", "directory", "transfers", "measurements", "world", "collectives")


def trespasses(source):
    """Return the expressions that use the mesh, or a private member of an object that the engine offers."""
    found = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute):
            holder = ast.unparse(node.value).rpartition(".")[2].lstrip("_")
            if node.attr.lstrip("_") in ("mesh", "peers") or (holder in OF_THE_ENGINE and node.attr.startswith("_")):
                found.append(f"line {node.lineno}: {ast.unparse(node)}")
    return found


@pytest.mark.parametrize("part", OUTSIDE)
def test_only_the_engine_uses_its_private_parts_and_the_mesh(part):
    files = [PACKAGE / part] if part.endswith(".py") else sorted((PACKAGE / part).rglob("*.py"))
    assert files
    assert [(file.name, each) for file in files for each in trespasses(file.read_text(encoding="utf-8"))] == []


@pytest.mark.parametrize(
    "source", ["self._engine._parts.gossiper.settle()", "run.collectives.mesh", "connection._settings"]
)
def test_a_trespass_is_found(source):
    assert trespasses(source)
