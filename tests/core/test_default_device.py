"""The package works whatever `torch.set_default_device` says, because it names the device of each tensor it makes."""

import ast
from pathlib import Path

from torch.utils._device import _device_constructors

PACKAGE = Path(__file__).parents[2] / "lightning_decgan"
NETWORKS = PACKAGE / "gan" / "networks"  # their weights belong on the default device, as those of torch's layers do
FACTORIES = {f"torch.{function.__name__}" for function in _device_constructors()}


def calls_without_device(source):
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Call) and ast.unparse(node.func) in FACTORIES:
            keywords = {keyword.arg for keyword in node.keywords}
            if keywords.isdisjoint({"device", "out", None}):  # None stands for `**arguments`
                yield node.lineno


def test_a_call_without_a_device_is_found():
    assert [*calls_without_device("torch.zeros(1, device='cpu')\ntorch.arange(3).to(device)")] == [2]


def test_each_new_tensor_names_its_device():
    files = (file for file in sorted(PACKAGE.rglob("*.py")) if not file.is_relative_to(NETWORKS))
    found = [f"{file.relative_to(PACKAGE)}:{line}" for file in files for line in calls_without_device(file.read_text())]
    assert not found, 'add device="cpu" or another device, or device=None where the default device is meant'
