"""Marks are put wherever a program can keep samples and names, and all bytes that a site sends are searched."""

import faulthandler
import os
import time
import zlib
from pathlib import Path

import pytest
import torch
from lightning.fabric import Fabric
from lightning.pytorch import Callback, LightningDataModule, LightningModule
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint, WeightAveraging
from lightning.pytorch.loggers import CSVLogger
from support import harness
from torch import nn
from torch.utils.data import DataLoader
from torchmetrics import CatMetric, MetricCollection

from lightning_decgan import DecentralizedGossipStrategy, Node, fabric
from lightning_decgan.peers.transport.link import Link
from tests.distributed.logs import Lines
from tests.distributed.models import make_trainer
from tests.distributed.workers import begin_alone

pytestmark = pytest.mark.processes

MARKS, SENT = {}, bytearray()  # of this process


def name(place):
    text = f"patient{zlib.crc32(f'{place} {harness.own_number()}'.encode())}"
    MARKS[place] = text.encode()
    return text


def sample(place):
    values = torch.rand(16, generator=torch.Generator().manual_seed(zlib.crc32(name(place).encode())))
    MARKS[place] = values[-3:].numpy().tobytes()  # the end, which the first of two workers sends for a mean
    return values


def listen(folder):
    """Go to this site's folder, and record each message before it is compressed and encrypted."""
    faulthandler.dump_traceback_later(300, file=2)  # shows where a worker waits, should the run hang
    enqueue = Link._enqueue

    def record(link, message, lane):
        SENT.extend(message.head + message.body.tobytes())
        enqueue(link, message, lane)

    Link._enqueue = record
    (home := folder / name("path: project")).mkdir()
    os.chdir(home)
    return harness.own_number(), Lines()


def leaks():
    return sorted(place for place, mark in MARKS.items() if mark in SENT)


class Loader(DataLoader):
    def state_dict(self):
        return {"next": name("loader")}

    def load_state_dict(self, state):
        pass


class Records(LightningDataModule):
    def __init__(self, folder):
        super().__init__()
        self.save_hyperparameters(logger=False)
        self.samples = torch.rand(16, 16, generator=torch.Generator().manual_seed(0))  # they look alike

    def train_dataloader(self):
        return Loader(self.samples, 4)

    val_dataloader = train_dataloader

    def setup(self, stage):
        if self.is_compared:
            MARKS["compared text"], self.same_for_all = b"ward 7", ["ward 7"]

    def state_dict(self):
        return {"hardest": sample("DataModule")}


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer, self.norm = nn.Linear(16, 2), nn.BatchNorm1d(2)
        self.register_buffer("shown", sample("buffer"))
        self.register_buffer("mask", torch.full((3,), float(harness.own_number())))
        self.norm.register_buffer("last", sample("buffer in a layer of torch"))

    def forward(self, batch):
        return self.norm(self.layer(batch)).square().mean()

    def get_extra_state(self):
        return {"sample": sample("extra state"), "pixel": sample("storage of a number")[0]}

    def set_extra_state(self, state):
        assert state.keys() == {"sample", "pixel"}


class Remembers(LightningModule):
    def __init__(self, folder):
        super().__init__()
        self.save_hyperparameters()
        self.net, self.phase, self.losses, self.table = Network(), "first", {}, []
        self.metric, self.kept, self.metrics = CatMetric(), CatMetric(), MetricCollection([CatMetric()])
        self.kept.persistent(True)
        self.register_buffer("cache", torch.zeros(16), persistent=False)
        self.together, self.kinds = [], {}

    def on_train_epoch_start(self):
        self.cache.copy_(sample("edit in a hook"))
        self.cache[0] = self.current_epoch

    def training_step(self, batch, batch_idx):
        self.last_file, self.files = name("string"), (name("tuple"), 1)
        self.losses[name("dictionary key")] = self.global_step
        self.kinds[name("key of an undeclared dictionary")] = "seen"
        if self.global_step == 0:
            self.phase, self.table = "second", [1, 2]
            self.kept.update(sample("persistent metric"))
        self.log(name("logged name"), 1.0, on_epoch=True, sync_dist=True)
        return self.net(batch)

    def validation_step(self, batch, batch_idx):
        self.metric.update(sample("metric"))
        self.metrics.update(sample("metric in a collection"))
        is_last = self.together.count(2) >= 3  # it is not the best, so the best checkpoint has to be sent
        self.log("loss", 1.0 if is_last else -float(self.current_epoch), sync_dist=True)

    def on_validation_epoch_end(self):
        for metric in (self.metric, self.metrics):
            metric.compute()
            metric.reset()
        self.together.append(self.trainer.world_size)
        self.trainer.should_stop |= self.together.count(2) > 3
        if self.current_epoch:
            Path("../begun").touch()

    def on_save_checkpoint(self, checkpoint):
        checkpoint |= {"worst": [sample("checkpoint entry")], name("checkpoint key"): 1}

    def on_load_checkpoint(self, checkpoint):
        assert checkpoint["worst"]

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


class Collects(Callback):
    def __init__(self):
        self.metric = CatMetric()

    @property
    def state_key(self):
        return name("state key")

    def state_dict(self):
        return {"pool": [sample("callback")], "by file": {name("key in a callback"): 1}}

    def load_state_dict(self, state):
        assert state.keys() == {"pool", "by file"}

    def on_validation_end(self, trainer, module):
        self.metric.update(sample("metric in a callback"))
        self.metric.compute()
        self.metric.reset()
        if trainer.world_size == 2:
            trainer.strategy.broadcast(1 if trainer.global_rank else name("not the source of a broadcast"), src=1)


class Stops(EarlyStopping):
    def state_dict(self):
        return super().state_dict() | {"why": name("subclass of a callback")}


def with_a_trainer(folder, settings):
    site, lines = listen(folder)
    while site and not (folder / "begun").exists():  # the second joins a run that has begun
        time.sleep(0.1)
    model, records = Remembers(name("hyperparameter")), Records(name("hyperparameter of the data"))
    # Without own data, a folder outside the project would be one that both share, and no checkpoint would be sent.
    own_folder = (folder if "own" in settings else Path.cwd()) / name("path: checkpoints")
    records.is_compared = settings[0] == settings[1] is not None
    saver = ModelCheckpoint(own_folder, monitor="loss")
    # A joiner is refused if it would lack a dictionary's numbers, and only shared data lets them travel.
    own = ["together"] if settings == ("shared", "shared") else ["together", "losses"]
    declared = {"shared_attributes": ["net.mask", "table", "phase"], "own_attributes": own}
    strategy = DecentralizedGossipStrategy(data=settings[site], **declared)
    callbacks = [saver, Collects(), Stops("loss"), WeightAveraging(use_buffers=False)]
    logger = CSVLogger(".", version=name("path: version"))
    trainer = make_trainer(strategy, 1, max_epochs=-1, callbacks=callbacks, enable_checkpointing=True, logger=logger)
    trainer.fit(model, records)
    trainer.validate(model, records, ckpt_path="best", verbose=False)
    has_own_folders = Path(saver.best_model_path).parent == own_folder and name("path: version") in trainer.log_dir
    return {
        "leaks": leaks(), "marks": sorted(MARKS), "log": lines.text, "has own folders": has_own_folders,
        "arrived": (model.phase, model.table, model.net.mask.tolist()),
        "is own": torch.equal(model.net.shown, sample("buffer")),
        "hashes": [*strategy.connection.directory.own_status["data"][1]],
    }  # fmt: skip


def run(function, *arguments, is_open=True):
    found = harness.run_workers(2, function, *arguments, is_open=is_open, seconds=600)
    return found[0], found[1]


@pytest.mark.parametrize("settings", [("own", "own"), ("shared", "own")], ids=["both", "only the second"])
def test_with_own_data_no_mark_is_sent(tmp_path, settings):
    for setting, its in zip(settings, found := run(with_a_trainer, tmp_path, settings), strict=True):
        assert its["arrived"] == ("second", [1, 2], [0, 0, 0])
        assert (its["is own"], its["has own folders"], its["hashes"]) == (True, True, [])
        assert its["log"].count("net.shown") == its["log"].count("CatMetric keeps states") == 1
        if setting == "own":
            assert its["leaks"] == []
    assert "Collects.by file" in found[0]["log"]


def test_by_default_only_the_marks_that_ddp_would_send_are_found(tmp_path):
    of_buffers = {"buffer", "buffer in a layer of torch", "edit in a hook"}
    of_metrics = {"metric", "metric in a collection", "metric in a callback"}
    for its in run(with_a_trainer, tmp_path, (None, None)):
        assert {place for place in its["leaks"] if not place.startswith("path")} <= of_buffers | of_metrics
        assert "the machines have the same 16 samples" in its["log"]


def test_with_shared_data_every_mark_is_found(tmp_path):
    first, _ = run(with_a_trainer, tmp_path, ("shared", "shared"))
    assert first["leaks"] == first["marks"]


def in_a_loop(folder, front_end, data):
    _, lines = listen(folder)
    net = Network()
    optimizer = torch.optim.SGD(net.parameters(), 0.01)
    settings = {"data": data, "shared_attributes": ["mask"], "buffers": "average", "pace": "equal", "min_workers": 2}
    if front_end == "node":
        begin_alone()
        node = Node(net, [optimizer], **settings)
    else:
        os.environ["RANK"] = "0"  # as `decgan run` sets it
        node = fabric.DecentralizedGossipStrategy(**settings)
        (launcher := Fabric(strategy=node, accelerator="cpu", devices=1)).launch()
        _, optimizer = launcher.setup(net, optimizer)
    while node.progress < 20:
        net(torch.rand(4, 16)).backward()
        optimizer.step()
        if front_end == "node":
            node.step()
    (metric := CatMetric()).update(sample("metric"))
    metric.compute()
    node.close() if front_end == "node" else node.average()
    return leaks(), [*net.mask.tolist(), *net.norm.running_mean.tolist()], lines.text


@pytest.mark.parametrize("front_end", ["node", "fabric"])
def test_a_loop_sends_no_mark_either(tmp_path, front_end):
    (first, shared, _), (second, its_shared, _) = run(in_a_loop, tmp_path, front_end, "own")
    assert first == second == []
    assert shared == its_shared


class Fails(LightningModule):
    def __init__(self):
        super().__init__()
        self.net = Network()

    def training_step(self, batch, batch_idx):
        if self.global_rank == 0 and batch_idx:
            raise OSError(f"cannot read {name('error')}")
        return self.net(batch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


def fail_on_a_stream(folder):
    listen(folder)
    trainer = make_trainer(DecentralizedGossipStrategy(data="own", pace="equal"), 2, max_epochs=1)
    with pytest.raises(Exception, match=r"cannot read|OSError"):
        trainer.fit(Fails(), (torch.rand(4, 16) for _ in range(4)))
    return [place for place in leaks() if not place.startswith("path")], b"first_batch" in SENT  # it is one machine


def test_neither_the_text_of_an_error_nor_the_hash_of_a_batch_is_sent(tmp_path):
    assert run(fail_on_a_stream, tmp_path, is_open=False) == (([], False), ([], False))
