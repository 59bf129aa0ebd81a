"""What gossip costs a device that runs behind its host: waits, times and memory."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch import Callback, LightningModule
from support import harness
from torch import nn
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGANModule, DecentralizedGossipStrategy, Node
from lightning_decgan.callbacks import GossipMonitor
from lightning_decgan.gan import DCGANDiscriminator, DCGANGenerator
from lightning_decgan.gossip import FlatVector
from lightning_decgan.gossip.compression import Auto
from lightning_decgan.gossip.compression.line import Size
from lightning_decgan.gossip.correction.correction import Correction
from lightning_decgan.gossip.events import EventLog
from lightning_decgan.gossip.exchange.budget import Budget
from lightning_decgan.gossip.model import memory
from lightning_decgan.gossip.optimizers.momentum import Momentum
from lightning_decgan.gossip.step import FinishedStep
from lightning_decgan.gossip.tensors import device
from lightning_decgan.gossip.tensors.fragments import Fragments, Span
from lightning_decgan.gossip.workers.weighting import Stopwatch
from lightning_decgan.peers.transport.speed import Speed
from lightning_decgan.utils.temporary import changed
from tests import standin
from tests.distributed.models import make_trainer
from tests.distributed.workers import run_cases, run_workers
from tests.standin import skipping

pytestmark = [pytest.mark.processes, standin.needs_compiler]

FORMS = {
    f"{name}, {pace} pace": settings | {"pace": pace}
    for name, settings in {
        "exact": {"compression": "exact"},
        "auto": {"compression": "auto"},
        "few bits": {"max_mbit": 1},
    }.items()
    for pace in ("equal", "own")
}


class Busy(LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(200, 100))

    def training_step(self, batch, batch_idx):
        standin.compute(0.03)
        return (self.weight - self.global_rank).square().sum()

    def transfer_batch_to_device(self, batch, *_):
        return batch  # the copy would wait for the device

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


class Waits(Callback):
    """Counts the waits of both threads between two steps in the middle of an epoch."""

    def __init__(self):
        self.counts = []

    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        if batch_idx >= 5:
            self.counts.append((standin.waits(), trainer.strategy.totals.swaps))

    def on_train_epoch_end(self, trainer, module):
        gossiper = trainer.strategy.engine._parts.gossiper
        gossiper.wait()
        self.of_gossip = [gossiper._thread.submit(standin.waits).result()]


def count_waits(settings):
    standin.load()
    standin.set_kernel_seconds(2e-5)
    waits, strategy = Waits(), DecentralizedGossipStrategy(**settings)
    make_trainer(strategy, 2, max_epochs=1, accelerator="standin", callbacks=[waits]).fit(Busy(), DataLoader(range(70)))
    standin.set_kernel_seconds(0)
    (first_waits, first_swaps), (last_waits, last_swaps) = waits.counts[0], waits.counts[-1]
    return {"training": last_waits - first_waits, "gossip": waits.of_gossip[0], "swaps": last_swaps - first_swaps}


def count_waits_of_two_players(settings):
    """Count the waits of a loop whose two optimizers step only in every second batch."""
    layers = nn.ModuleList([nn.Linear(50, 50, bias=False) for _ in range(2)]).to(standin.load())
    optimizers = [torch.optim.SGD(layer.parameters(), lr=0.1) for layer in layers]
    counts = []
    with Node(layers, optimizers, **settings) as node:
        for batch in range(20):
            counts.append(standin.waits())
            standin.compute(0.02)
            for layer, optimizer in zip(layers, optimizers, strict=True):
                layer.weight.grad = torch.ones_like(layer.weight)
                if batch % 2:
                    optimizer.step()
            node.step()
    return counts[-1] - counts[6]


@pytest.fixture(scope="module")
def waits():
    standin.build()
    cases = {name: (count_waits, settings) for name, settings in FORMS.items()}
    cases |= {name: (count_waits_of_two_players, {"compression": name}) for name in ("exact", "int8")}
    return run_cases(2, cases)


@pytest.mark.parametrize("compression", ["exact", "int8"])
def test_neither_a_second_optimizer_nor_a_batch_without_a_step_waits_for_the_device(waits, compression):
    assert waits[compression] == [0, 0]


@pytest.mark.parametrize("form", FORMS)
def test_no_thread_spins_for_the_device_in_a_step(waits, form):
    for found in waits[form]:
        assert found["swaps"] > 0
        assert (found["training"], found["gossip"]) == (0, 0)


def time_batches():
    where, found = standin.load(), []
    timer, stopwatch = device.BatchTimer(where), Stopwatch()
    for step in range(6):
        stopwatch.start(where)
        standin.compute(0.05)
        stopwatch.stop(1, step)
    for _ in range(6):  # the device is six batches behind
        timer.begin_batch()
        standin.compute(0.05)
        timer.end_batch()
    found += [timer.seconds]
    stopwatch.start(where)
    stopwatch.stop(1, None)
    return [*found, stopwatch.work.seconds]


def test_a_batch_takes_the_devices_time_and_not_the_hosts():
    standin.build()
    for seconds in run_workers(1, time_batches)[0]:
        assert seconds >= 0.0499


def read_beside_training():
    """Whether the earlier and the later batch were done when another thread had read, and how often it has spun."""
    where = standin.load()
    weight = torch.ones(3, device=where)
    standin.compute(0.05)
    earlier, reading = device.DeviceEvent(where), device.ReadingStreams().after_queued_work([where])
    standin.compute(20)
    later = device.DeviceEvent(where)

    def read():
        with reading:
            torch.ones_like(weight).cpu()
            return earlier.has_come, later.has_come, standin.waits()

    return ThreadPoolExecutor(1).submit(read).result()


def count_launches_of_the_correction(tensors=256, steps=8):
    where = standin.load()
    weights = nn.ParameterList(torch.ones(300) for _ in range(tensors)).to(where)
    optimizer, correction = torch.optim.AdamW(weights, fused=True), Correction()
    for weight in weights:
        weight.grad = torch.ones_like(weight)
    optimizer.step()
    correction.follow(vector := FlatVector(weights.named_parameters()))
    link = SimpleNamespace(neighbor=1, auto=None, is_pending=False, message_bytes=vector.size_bytes)
    correction._add(Span(0, 1), torch.ones(1, 256), torch.ones(1, 1))
    before = standin.kernels()
    for step in range(steps):
        correction.end_batch(0.5, {0, 1})
        optimizer.grad_scale = torch.ones((), device=where) if step % 2 else None
        (restore,) = correction.apply(optimizer)
        restore()
        offer = correction.offer(link, stake=1.0)
        if step == 1:  # the first steps make a mask for each tensor
            before = standin.kernels()
    assert offer.responses.cpu().isfinite().all()
    return (standin.kernels() - before) / (steps - 2) / tensors


def count_and_read():
    return count_launches_of_the_correction(), read_beside_training()


@pytest.fixture(scope="module")
def launches_and_read():
    standin.build()
    return run_workers(1, count_and_read)[0]


def test_the_correction_launches_far_fewer_operations_than_there_are_tensors(launches_and_read):
    assert launches_and_read[0] < 0.4


def test_a_joiners_copy_is_read_after_the_queued_batches_and_before_later_ones(launches_and_read):
    assert launches_and_read[1] == (True, False, 0)


def train_on_one_thread(settings):
    """As on MPS; a newcomer's copy is sent by a third thread."""
    where, layer, others = standin.load(), nn.Linear(100, 100), []
    device._ONE_THREAD_TYPES.add(standin.NAME)
    optimizer, save = torch.optim.Adam(layer.to(where).parameters()), torch.save

    def save_and_count(*arguments):
        save(*arguments)
        if threading.current_thread() is not threading.main_thread():
            others.append(standin.kernels())

    torch.save = save_and_count
    skipping.count_newcomer_as_slower()
    with Node(layer, [optimizer], min_workers=2, pace="own", **settings) as node:
        for _ in skipping.steps(node, 60):
            optimizer.zero_grad()
            layer.weight.square().sum().backward()
            optimizer.step()
            time.sleep(0.01)
            node.step()
        node.engine._parts.gossiper.wait()
        others.append(node.engine._parts.gossiper._thread.submit(standin.kernels).result())
    return others, node.engine.measurements.totals.swaps


@pytest.mark.parametrize("settings", [{"compression": "exact"}, {"max_mbit": 1}], ids=str)
def test_only_the_training_thread_touches_a_device_that_allows_no_other(settings):
    standin.build()
    first, second = harness.run_workers(2, train_on_one_thread, settings, is_open=True, seconds=300).values()
    assert (first[0], second[0]) == ([0, 0], [0])
    assert first[1] > 0


def swap_largest_fragment(mbit):
    """The most memory beside a model of 256 MB, when time is no limit."""
    vector = FlatVector([(str(n), torch.ones(1000, 1000, device=standin.load())) for n in range(64)])
    codec, budget = Auto().codec(vector, (0, 1), 0, 0), Budget(EventLog(0), 1, memory.most_fragment_bytes(256e6))
    budget.begin_exchange(FinishedStep(seconds=1.0))
    fragments, model_bytes = Fragments(vector), standin.used_bytes()
    budget.follow(codec, 1, Speed(mbit * 1e6 / 8, 0.0), 0)
    for number in range(2):
        standin.take_peak_bytes()
        size, message = codec.size, torch.zeros(codec.message_bytes, dtype=torch.uint8)
        fragments.take([codec.span])
        codec.encode(number, fragments, message)
        fragments.zero_()
        codec.decode(number, message, message, fragments)
        fragments.add_to_vector()
    return standin.take_peak_bytes() - model_bytes, standin.used_bytes() - model_bytes, size.blocks * 1024, size.bits


@pytest.mark.parametrize(("mbit", "bits"), [(55, 1), (1000, 4), (1e5, 32)])
def test_fragments_take_no_more_memory_on_the_device_than_is_stated(mbit, bits):
    standin.build()
    peak_bytes, kept_bytes, fragment_bytes, found_bits = run_workers(1, swap_largest_fragment, mbit)[0]
    assert (fragment_bytes, found_bits) == (128 << 20, bits)
    assert fragment_bytes <= peak_bytes <= memory.device_bytes(256_000_000, has_fragments=True)
    assert kept_bytes < 1e5


def count_an_exchange(tensors, dtype, bits):
    """The launches of each part of an exchange, with a forecast, and the waits of its codec."""
    where = standin.load()
    weights = nn.ParameterList(torch.randn(77_040 // tensors, 3, 1, 1) for _ in range(tensors)).to(where, dtype)
    weights.to(memory_format=torch.channels_last)
    optimizer, momentum = torch.optim.AdamW(weights, fused=True), Momentum()
    for _ in range(2):
        momentum.end_batch()
        for weight in weights:
            weight.grad = torch.ones_like(weight)
        momentum.see_step(optimizer)
        optimizer.step()
    vector = FlatVector(weights.named_parameters())
    codec, fragments, counts = Auto().codec(vector, (0, 1), 0, 0), Fragments(vector), {}
    size = Size(codec.blocks.count // 2, bits)
    wait = device.DeviceEvent.wait

    def count(name, function, *arguments):
        waits, before = [], standin.kernels()
        with changed(device.DeviceEvent, wait=lambda event: (waits.append(event), wait(event))):
            function(*arguments)
        counts[name] = standin.kernels() - before, len(waits)

    for number in range(2):  # the first makes tables
        codec.load_state_dict({"first": 1, "size": [*size], "wish": [size.bytes, size.blocks, 1.0]})
        message = torch.zeros(codec.message_bytes, dtype=torch.uint8)
        count("snapshot", fragments.take, [codec.span])
        count("forecast", fragments.take, [codec.span], {codec.span: partial(momentum.advance, 5)})
        count("encode", codec.encode, number, fragments, message)
        count("decode", codec.decode, number, message, message, fragments)
        count("increments", fragments.add_to_vector)
    return counts


def count_exchanges():
    kinds = (torch.float32, 1), (torch.bfloat16, 4)
    return [[count_an_exchange(tensors, *kind) for tensors in (12, 120)] for kind in kinds]


def test_an_exchange_waits_once_each_way_and_its_launches_do_not_grow_with_the_tensors():
    standin.build()
    for few, many in run_workers(1, count_exchanges)[0]:
        assert few == many
        assert [waits for _, waits in many.values()] == [0, 0, 1, 1, 0]


def swap_whole_snapshots(total_bytes=standin.TOTAL_BYTES):
    standin.TOTAL_BYTES = total_bytes
    layer = nn.Linear(1000, 1000, bias=False).to(standin.load())
    with Node(layer, [torch.optim.SGD(layer.parameters())]) as node:
        standin.take_peak_bytes()
        for _ in range(3):
            node.step()
        node.engine._parts.gossiper.wait()
        return standin.take_peak_bytes() / layer.weight.nbytes


def test_exact_swaps_take_two_more_models_on_the_device():
    standin.build()
    assert run_workers(2, swap_whole_snapshots) == [pytest.approx(3, abs=0.01)] * 2
    assert memory.device_bytes(4_000_000, has_fragments=False, exact_swaps=1) == 8_000_000


def test_on_a_device_with_little_memory_they_take_one():
    standin.build()
    assert run_workers(2, swap_whole_snapshots, 100_000_000) == [pytest.approx(2, abs=0.01)] * 2


def begin_on_a_small_device():
    layer = nn.Linear(1000, 1000, bias=False).to(standin.load())
    standin.TOTAL_BYTES = 18_000_000
    with pytest.raises(MemoryError) as refusal:
        Node(layer, [torch.optim.Adam(layer.parameters())], slow_momentum=True)
    return str(refusal.value)


def test_a_model_that_does_not_fit_is_refused_at_the_start_with_the_sum():
    standin.build()
    assert run_workers(2, begin_on_a_small_device)[0].startswith(
        "this worker needs at least 0.024 GB of memory on standin:0 (0.004 GB for weights + 0.004 GB for gradients"
        " + 0.008 GB for Adam's moments + 0.004 GB for slow momentum + 0.004 GB for gossip), and has 0.018 GB."
    )


def count_waits_of_a_gan():
    standin.load()
    waits, monitor = Waits(), GossipMonitor(every_n_steps=4)
    gan = DecentralizedGANModule(DCGANGenerator(width=4), DCGANDiscriminator(width=4))
    gan.on_train_batch_end = lambda *_: standin.compute(0.01)  # the device is at work when Lightning looks at the logs
    gan.transfer_batch_to_device = lambda batch, device, _: batch.to(device, non_blocking=True)
    strategy = DecentralizedGossipStrategy()
    trainer = make_trainer(strategy, 1, max_epochs=1, accelerator="standin", callbacks=[waits, monitor])
    trainer.fit(gan, DataLoader(torch.rand(8 * 4, 1, 8, 8) * 2 - 1, 4))
    return [count for count, _ in waits.counts]


def test_a_gan_does_not_wait_for_its_losses_in_every_step():
    (counts,) = run_workers(1, count_waits_of_a_gan)
    assert counts[2] == counts[0]  # batches 6 and 7, in which the monitor logs nothing
