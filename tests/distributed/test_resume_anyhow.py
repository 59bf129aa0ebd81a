"""A checkpoint resumes under any launcher, pace and compression, and is whole at every moment."""

import itertools
import logging
import sys
import threading
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.io import AsyncCheckpointIO, TorchCheckpointIO
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy, OuterNesterov
from lightning_decgan.peers.protocols.objects import pack, unpack
from lightning_decgan.strategy.checkpoints.format import MANIFEST_KEY, open_shard
from tests.distributed.lab import Lab, lab  # noqa: F401
from tests.distributed.models import make_trainer
from tests.distributed.workers import run_cases, run_workers

pytestmark = pytest.mark.processes

FORMS = {
    "plain": {},
    "auto": {"compression": "auto"},
    "int8": {"compression": "int8"},
    "sparse, outer": {"compression": "sparse", "outer": OuterNesterov(1.0, 0.0)},
    "buffers": {"buffers": "average"},
    "own pace": {"pace": "own", "compression": "auto"},
}


class Climber(LightningModule):
    """The workers' mean grows by `slope` in each step, whatever they exchange; the workers themselves move apart."""

    def __init__(self, slope=1.0):
        super().__init__()
        self.slope = slope
        self.weight = torch.nn.Parameter(torch.zeros(600, dtype=torch.float64))
        self.register_buffer("statistic", torch.ones(3))

    def training_step(self, batch, batch_idx):
        return -self.slope * self.weight.sum() * (0.9 + 0.2 * self.global_rank)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1.0)


def slope_of(form):
    """At their own pace workers skip steps by the clock, so only a mean that does not climb is known in advance."""
    return 0.0 if form == "own pace" else 1.0


def climb(folder, form, steps, resumed=None, slope=1.0, **settings):
    """The last step, by how much the mean has grown, and the lines about what starts afresh."""
    saver = ModelCheckpoint(folder, "last", every_n_train_steps=3, enable_version_counter=False)
    settings = {"callbacks": [saver, *settings.pop("callbacks", ())], "enable_checkpointing": True, **settings}
    module, trainer = Climber(slope), make_trainer(DecentralizedGossipStrategy(**form), 2, max_steps=steps, **settings)
    lines = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())
    logging.getLogger("lightning_decgan").addHandler(handler)
    before = torch.load(resumed)["state_dict"]["weight"].mean().item() if resumed else 0.0
    trainer.fit(module, DataLoader(range(8)), ckpt_path=resumed)
    logging.getLogger("lightning_decgan").removeHandler(handler)
    afresh = [line for line in lines if "starts afresh" in line]
    return trainer.global_step, module.weight.mean().item() - before, afresh


@pytest.fixture(scope="module")
def pairs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pairs")
    cases = {saved: (climb, folder / saved, FORMS[saved], 6) for saved in FORMS}
    for saved, resumed in itertools.permutations(FORMS, 2):
        file = folder / saved / "last.ckpt"
        cases[f"{saved} > {resumed}"] = climb, folder / "again", FORMS[resumed], 10, file, slope_of(resumed)
    return run_cases(2, cases)


@pytest.mark.parametrize(("saved", "resumed"), [*itertools.permutations(FORMS, 2)])
def test_a_run_goes_on_under_other_settings_and_keeps_its_mean(pairs, saved, resumed):
    (steps, mean, lines), (its_steps, its_mean, its_lines) = pairs[f"{saved} > {resumed}"]
    assert (steps, its_steps, its_mean) == (10, 10, mean)
    assert mean == pytest.approx(4 * slope_of(resumed), abs=1e-6)
    has_other_links = saved != "own pace" and (saved, resumed) != ("auto", "own pace")
    assert (len(lines), its_lines) == (has_other_links, [])


def test_a_run_goes_from_a_fixed_launcher_to_decgan_run_and_back(lab: Lab):  # noqa: F811
    last = lab.folder / "last.ckpt"
    run_workers(2, climb, lab.folder, {}, 6)
    place = "--address", "127.0.0.1", "--port", str(lab.port), "--workers", "2", "--restarts", "0", "-m"
    assert lab.start(*place, script=__name__, arguments=[lab.folder]).wait(200) == 0, lab.log(0).read_text()
    assert lab.log(0).read_text().count("written with another compression, so the exchange") == 1
    assert torch.load(last)["global_step"] == 12
    (steps, mean, _), _ = run_workers(2, climb, lab.folder, {}, 15, last)
    assert (steps, mean) == (15, pytest.approx(3))


class SlowDisk(TorchCheckpointIO):
    def save_checkpoint(self, *args, **kwargs):
        threading.Event().wait(0.3)
        super().save_checkpoint(*args, **kwargs)


class OpensTheCheckpoint(Callback):
    def __init__(self, path):
        self.path, self.opened = path, 0

    def on_train_batch_start(self, trainer, *_):
        threading.Event().wait(0.05)  # for the thread that removes older shards
        if self.path.exists():
            for entry in torch.load(self.path)[MANIFEST_KEY]["shards"]:
                self.opened += open_shard(self.path, entry)["worker"] == entry["worker"]


def save_in_the_background(folder):
    opens = OpensTheCheckpoint(folder / "last.ckpt")
    climb(folder, {}, 9, callbacks=[opens], plugins=[AsyncCheckpointIO(SlowDisk())])
    return opens.opened


def test_shards_stay_until_the_file_that_replaces_them_is_written(tmp_path):
    assert run_workers(2, save_in_the_background, tmp_path) == [12, 12]


def test_reading_a_message_leaves_what_the_user_has_allowed_to_be_loaded():
    with torch.serialization.safe_globals([type(Path())]):
        assert unpack(pack(Path("a"))) == Path("a")
        assert type(Path()) in torch.serialization.get_safe_globals()


if __name__ == "__main__":
    print(climb(sys.argv[1], {}, 12, f"{sys.argv[1]}/last.ckpt"))
