"""`decgan run` takes a script as it is: with DDP or no strategy, with `devices` and `num_nodes`, with Hydra."""

import json
import subprocess
import sys
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from lightning.fabric import Fabric
from lightning.pytorch import Trainer
from lightning.pytorch.strategies import DDPStrategy, DeepSpeedStrategy, FSDPStrategy

from lightning_decgan.peers.rendezvous.elastic import ElasticLauncher
from lightning_decgan.strategy.startup import devices, takeover
from tests.distributed.lab import Lab, lab  # noqa: F401

SCRIPT = str(Path(__file__).with_name("unchanged_script.py"))


@pytest.fixture
def take_over(monkeypatch):
    monkeypatch.setattr(takeover, "_has_named_one", False)
    monkeypatch.setattr(devices, "_chosen", set())

    def call(strategy, devices="auto"):
        arguments = {"strategy": strategy, "devices": devices, "num_nodes": 2}
        takeover.take_over(arguments, SimpleNamespace)
        return arguments

    return call


@pytest.mark.parametrize("strategy", ["auto", "ddp", "ddp_spawn", "ddp_find_unused_parameters_true"])
@pytest.mark.parametrize(("devices", "own"), [(4, 1), ("4", 1), (1, 1), ([2, 3], [2]), ("2,3", [2]), (-1, -1)])
def test_ddp_and_no_strategy_become_gossip_on_one_device(take_over, strategy, devices, own):
    assert take_over(strategy, devices) == {"strategy": SimpleNamespace(), "devices": own, "num_nodes": 1}


@pytest.fixture
def four_gpus(monkeypatch, tmp_path):
    """A machine on which `decgan run` has started this process, as far as making a Trainer or Fabric shows it."""
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 4)
    monkeypatch.setattr(ElasticLauncher, "of_this_process", lambda: None)
    for name, value in {"DECGAN_INVITATIONS": str(tmp_path / "invitations"), "RANK": "0", "WORLD_SIZE": "4"}.items():
        monkeypatch.setenv(name, value)


@pytest.mark.usefixtures("four_gpus")
@pytest.mark.parametrize("front", [Trainer, Fabric])
@pytest.mark.parametrize(
    ("asked", "gpus"),
    [([2, 3], [2, 3, 2]), ("1,0", [1, 0, 1]), ("2,", [2, 2]), ([3, 7], [3, 3]), (2, [0, 1, 2, 3]), (1, [0, 1])],
)
def test_workers_take_the_gpus_that_a_script_lists_and_else_all(take_over, monkeypatch, front, asked, gpus):
    for place, gpu in enumerate(gpus):
        monkeypatch.setenv("LOCAL_RANK", str(place))
        made = front(strategy="decentralized_gossip", accelerator="cuda", devices=take_over("ddp", asked)["devices"])
        assert made.strategy.root_device == torch.device("cuda", gpu)


def test_an_object_of_ddp_hands_on_its_timeout_and_its_plugins(take_over):
    plugin, timeout = object(), timedelta(hours=2)
    gossip = take_over(DDPStrategy(timeout=timeout, checkpoint_io=plugin))["strategy"]
    assert (gossip.world_timeout, gossip._checkpoint_io) == (timeout, plugin)


@pytest.mark.parametrize("strategy", ["fsdp", "deepspeed_stage_2", FSDPStrategy, DeepSpeedStrategy])
def test_strategies_that_shard_the_model_are_refused_by_name(take_over, strategy, caplog):
    with pytest.raises(SystemExit, match="2"):
        take_over(strategy if isinstance(strategy, str) else object.__new__(strategy))
    assert f"cannot use the strategy {getattr(strategy, '__name__', strategy)}:" in caplog.text


def test_a_trainer_for_one_device_stays_alone_after_a_distributed_one_as_under_ddp(take_over):
    assert [take_over("auto", 1)["strategy"] for _ in range(2)] == [SimpleNamespace()] * 2
    take_over("ddp")
    assert take_over("auto", 1)["strategy"] == "auto"


def run(lab, front, *options):  # noqa: F811
    place = (
        ("--join", lab.invitation, "--wait", "60")
        if lab.machines
        else ("--address", "127.0.0.1", "--port", str(lab.port))
    )
    folder = f"hydra.run.dir={lab.folder}/${{now:%H-%M-%S-%f}}"
    return lab.start(*place, *options, script=SCRIPT, arguments=[f"+front={front}", folder])


def results(lab):  # noqa: F811
    assert [machine.wait(200) for machine in lab.machines] == [0] * len(lab.machines), lab.log(0).read_text()
    return [json.loads(file.read_text()) | {"folder": file.parent} for file in lab.folder.glob("*/*.json")]


@pytest.mark.processes
def test_the_workers_of_a_script_for_ddp_train_one_model_in_one_folder(lab: Lab):  # noqa: F811
    run(lab, "trainer", "--workers", "2")
    first, second = results(lab)
    assert (first["weights"], first["folder"]) == (second["weights"], second["folder"])
    assert lab.log(0).read_text().count("'decentralized_gossip' in the place of the script's 'DDPStrategy'") == 1


@pytest.mark.processes
@pytest.mark.parametrize("front", ["trainer", "fabric"])
def test_a_machine_that_joins_takes_the_runs_options_and_has_the_right_variables(lab: Lab, front):  # noqa: F811
    run(lab, front, "--pace", "equal", "--min-workers", "2", "--max-mbit", "5")
    lab.wait_until(lambda: "decgan run --join" in lab.log(0).read_text())  # or the second could take the run's port
    run(lab, front, "--max-mbit", "2")
    first, second = sorted(results(lab), key=lambda found: found["rank"])
    assert first["weights"] == second["weights"]
    assert [(found["pace"], found["max_mbit"]) for found in (first, second)] == [("equal", 5), ("equal", 2)]
    assert all(variables == ranks for found in (first, second) for variables, ranks in found["loaders"])
    assert second["loaders"][-1][0] == [1, 2]


LISTS_GPUS = """
import sys, torch, lightning as L
from pathlib import Path
from lightning.pytorch.accelerators import CPUAccelerator
from lightning.pytorch.demos.boring_classes import BoringModel

class Listed(CPUAccelerator):
    parse_devices = staticmethod(lambda devices: devices)
    get_parallel_devices = staticmethod(lambda devices: [torch.device("cpu", index) for index in devices])

trainer = L.Trainer(strategy="ddp", accelerator=Listed(), devices=[2, 3], max_steps=5, barebones=True)
trainer.fit(BoringModel())
Path(sys.argv[1], f"gpu-{trainer.strategy.root_device.index}-of-{trainer.world_size}").touch()
"""


@pytest.mark.processes
def test_workers_for_gpus_that_the_script_does_not_list_end_with_one_line(lab: Lab, monkeypatch):  # noqa: F811
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1,2,3")
    (script := lab.folder / "train.py").write_text(LISTS_GPUS)
    machine = lab.start("--address", "127.0.0.1", "--port", str(lab.port), script=str(script))
    assert machine.wait(300) == 0, lab.log(0).read_text()
    assert sorted(file.name for file in lab.folder.glob("gpu-*")) == ["gpu-2-of-2", "gpu-3-of-2"]
    assert lab.log(0).read_text().count("the script asks for the GPUs [2, 3]") == 1


@pytest.mark.processes
@pytest.mark.parametrize(
    ("source", "code", "words"), [("pass", 2, "without connecting to the others"), ("1 / 0", 1, "exit code 1\n")]
)
def test_a_script_that_never_connects_or_fails_at_once_is_an_error_and_is_not_tried_again(
    tmp_path, source, code, words
):
    (tmp_path / "train.py").write_text(f"print('begun')\n{source}")
    command = [sys.executable, "-m", "lightning_decgan.cli.main", "run", "--address", "127.0.0.1", "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stdout.count("begun")) == (code, 1)
    assert words in done.stderr
