"""The strategy's name is known without an import, and never breaks anybody's program. No test has Lightning yet."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator

import pytest

NAMES = [
    "decentralized_gossip",
    "decentralized_gossip_fork",
    "decentralized_gossip_notebook",
    "decentralized_gossip_spawn",
]


def python(code: str, autoload: str = "1") -> str:
    """The last line that a fresh interpreter prints."""
    found = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", textwrap.dedent(code)],
        env=os.environ | {"OMP_NUM_THREADS": "1", "TORCH_DEVICE_BACKEND_AUTOLOAD": autoload},
        capture_output=True, text=True, timeout=240,
    )  # fmt: skip
    assert found.returncode == 0, found.stderr
    return found.stdout.splitlines()[-1]


# For each program that it reads, this forks, and answers with the last line that the program prints or with its error.
FORKS_AFTER_TORCH = """
import contextlib, io, json, os, sys, traceback
import torch, torch._dynamo, torchmetrics  # most of the time that Lightning's import takes

for program in sys.stdin:
    if os.fork() == 0:
        with contextlib.redirect_stdout(io.StringIO()) as output:
            try:
                exec(json.loads(program), {})
            except BaseException:
                print(repr(traceback.format_exc()))
        print(output.getvalue().splitlines()[-1], flush=True)
        os._exit(0)
    if os.wait()[1]:
        print("the program has crashed", flush=True)
"""


@pytest.fixture(scope="module")
def after_torch() -> Iterator[Callable[[str], str]]:
    """Like `python`, but each program begins in a fork of an interpreter that has imported torch and no Lightning."""
    command, pipe = [sys.executable, "-W", "ignore", "-c", FORKS_AFTER_TORCH], subprocess.PIPE
    environment = os.environ | {"OMP_NUM_THREADS": "1", "TORCH_DEVICE_BACKEND_AUTOLOAD": "1"}
    with subprocess.Popen(command, env=environment, stdin=pipe, stdout=pipe, text=True) as process:

        def run(code: str) -> str:
            print(json.dumps(textwrap.dedent(code)), file=process.stdin, flush=True)
            return process.stdout.readline().strip()

        yield run


def test_trainer_and_fabric_know_the_name_without_an_import_and_torch_loads_next_to_nothing(after_torch) -> None:
    found = after_torch(
        """
        import sys, torch
        after_torch = sorted(name for name in sys.modules if name.startswith(("lightning_decgan", "lightning.")))
        from lightning.pytorch import Trainer
        before = "lightning_decgan.strategy.gossip_strategy" in sys.modules
        trainer = Trainer(strategy="decentralized_gossip", accelerator="cpu", devices=2, barebones=True)
        from lightning.fabric import Fabric
        fabric = Fabric(strategy="decentralized_gossip", accelerator="cpu", devices=2)
        print([after_torch, before, type(trainer.strategy).__name__, type(fabric.strategy).__module__])
        """
    )
    modules = [
        "lightning_decgan",
        "lightning_decgan.strategy",
        "lightning_decgan.strategy.autoload",
        "lightning_decgan.version",
        "lightning_decgan_autoload",
    ]
    assert found == str([modules, False, "DecentralizedGossipStrategy", "lightning_decgan.fabric"])


def test_importing_the_package_imports_neither_torch_nor_lightning() -> None:
    code = "import sys, lightning_decgan; print({'torch', 'lightning', 'numpy', 'matplotlib'} & set(sys.modules))"
    assert python(code) == "set()"


def test_without_autoloading_an_import_of_the_package_is_enough() -> None:
    found = python(
        """
        import lightning_decgan
        from lightning.pytorch.strategies import StrategyRegistry
        print(sorted(name for name in StrategyRegistry if name.startswith("decentralized")))
        """,
        autoload="0",
    )
    assert found == str(NAMES)


def test_the_fabric_of_pytorch_lightning_knows_the_name_too(after_torch) -> None:
    found = after_torch(
        """
        import lightning_fabric
        fabric = lightning_fabric.Fabric(strategy="decentralized_gossip", accelerator="cpu", devices=2)
        print(isinstance(fabric.strategy, lightning_fabric.strategies.Strategy))
        """
    )
    assert found == "True"


def test_two_lightnings_in_one_program_are_named(after_torch) -> None:
    found = after_torch(
        """
        import lightning.pytorch
        from lightning_decgan import DecentralizedGossipStrategy
        from pytorch_lightning import Trainer
        errors = []
        for strategy in ("decentralized_gossip", DecentralizedGossipStrategy()):
            try:
                Trainer(strategy=strategy, accelerator="cpu", devices=2)
            except (ImportError, ValueError) as error:
                errors.append("lightning.pytorch" in str(error) and "pytorch_lightning" in str(error))
        print(errors)
        """
    )
    assert found == "[True, True]"


def test_a_lightning_whose_registry_has_changed_can_still_be_imported(after_torch) -> None:
    found = after_torch(
        """
        import torch
        from lightning.fabric.strategies.registry import _StrategyRegistry
        _StrategyRegistry.register = lambda self, name, *_, **__: {}["gone"] if name.startswith("dec") else None
        from lightning.pytorch import Trainer
        print("imported")
        """
    )
    assert found == "imported"


def test_a_script_can_build_the_strategy_from_the_registry_with_ddps_options(after_torch) -> None:
    found = after_torch(
        """
        from lightning.fabric.strategies import STRATEGY_REGISTRY, Strategy
        from lightning.pytorch.strategies import DDPStrategy, StrategyRegistry
        found = []
        for registry, base in ((StrategyRegistry, DDPStrategy), (STRATEGY_REGISTRY, Strategy)):
            entry = registry["decentralized_gossip_spawn"]
            options = {"find_unused_parameters": True, "process_group_backend": "nccl", **entry["init_params"]}
            found += [issubclass(entry.get("strategy"), base), entry["strategy"](**options)._start_method]
        print(found)
        """
    )
    assert found == str([True, "spawn"] * 2)
