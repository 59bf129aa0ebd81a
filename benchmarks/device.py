"""What does gossip add to a step on a GPU, and how much of its line does it use?

    python benchmarks/device.py                                # needs one GPU, and torchvision
    python benchmarks/device.py --models tiny --name trial     # a rehearsal, also on a CPU

Worker 0 trains in bfloat16. Worker 1 has the same model and keeps pace, but computes no gradients.

- On one machine, both are ordinary workers. They share the GPU, so it does the gossip of both.
- Otherwise they count as two machines, and `max_mbit` limits them. Messages of the real size pass both ways through the
  encrypted connection. Worker 1 is on the CPU and too slow to fill them, so worker 0 decodes its own in their place.
- On the "slow link", nothing is declared: an answer is held back until a link of that speed would have delivered it.

A step is the median over stretches of 16, by the GPU's clock. "Settled" is the first step after which a message holds
four fifths of what it holds at the end. Several cases start at a time, and take turns on the GPU.
"""

from __future__ import annotations

import itertools
import os
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch
from filelock import FileLock
from lightning.pytorch import Callback, LightningModule, Trainer
from support.device_models import MODELS
from support.harness import (
    Result,
    make_parser,
    make_trainer,
    markdown_table,
    measure_all,
    own_number,
    run_workers,
    write_report,
)
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.gossip.compression import auto
from lightning_decgan.gossip.tensors.device import DeviceEvent
from lightning_decgan.gossip.tensors.fragments import Fragments
from lightning_decgan.peers.protocols.swaps import Swaps
from lightning_decgan.peers.transport import mesh
from lightning_decgan.peers.transport.speed import Speed

FORMS: dict[str, dict[str, Any]] = {
    "no gossip": {},
    "one machine": {"is_local": True},
    "one machine, exact": {"is_local": True, "settings": {"compression": "exact"}},
    "1 Gbit/s": {"mbit": 1000},
    "100 Mbit/s": {"mbit": 100},
    "1 Gbit/s, decgan run": {"mbit": 1000, "is_open": True},
    "1 Gbit/s, sites": {"mbit": 1000, "settings": {"data": "own"}},
    "1 Gbit/s, slow link": {"mbit": 1000, "is_held_back": True},
    "100 Mbit/s, slow link": {"mbit": 100, "is_held_back": True},
}
FORMS_OF_THE_LARGEST = "no gossip", "1 Gbit/s"
STRETCH_STEPS, LATENCY_SECONDS, PATIENCE_SECONDS = 16, 0.0005, 1.0


class Timer(Callback):
    """Waits for this case's turn on the GPU, and records worker 0's steps. `progress` tells worker 1 of them."""

    def __init__(self, warm_steps: int, timed_steps: int, turn: FileLock, progress: np.ndarray) -> None:
        self._first, self._last = warm_steps, warm_steps + timed_steps
        self._turn, self._progress = turn, progress
        self._marks: list[tuple[DeviceEvent, int, int]] = []
        self._parts: list[float] = []
        self.found: Result = {}

    def on_train_start(self, trainer: Trainer, module: LightningModule) -> None:
        self._turn.acquire()
        self._progress[0] = 0

    def on_train_batch_start(self, trainer: Trainer, module: LightningModule, batch: object, step: int) -> None:
        self._progress[0] = step
        totals = getattr(trainer.strategy, "totals", None)
        if step >= self._first and (step - self._first) % STRETCH_STEPS == 0:
            self._marks.append((DeviceEvent(module.device), *((totals.bytes_sent, totals.swaps) if totals else (0, 0))))
        if totals:
            codecs = [
                link.auto for link in [*trainer.strategy.engine._parts.gossiper.exchange._links.values()] if link.auto
            ]
            self._parts.append(codecs[0].size.blocks / codecs[0].blocks.count if codecs else 0.0)
            self.found["bits"] = codecs[0].size.bits if codecs else 32
        if step == self._last:
            self._marks[-1][0].wait()
            self._summarize(module)

    def _summarize(self, module: LightningModule) -> None:
        events, sent_bytes, swaps = zip(*self._marks, strict=True)
        stretches = [later.seconds_since(earlier) for earlier, later in itertools.pairwise(events)]
        self.found["ms"] = 1e3 * statistics.median(stretches) / STRETCH_STEPS
        self.found["mbit"] = 8e-6 * (sent_bytes[-1] - sent_bytes[0]) / sum(stretches)
        self.found["swaps"] = (swaps[-1] - swaps[0]) / (self._last - self._first)
        self.found["gigabytes"] = torch.cuda.max_memory_allocated() / 1e9 if module.device.type == "cuda" else 0.0
        if self._parts:
            part = statistics.median(self._parts[self._first :])
            self.found["part"] = part or 1.0
            self.found["settled"] = next(step for step, each in enumerate(self._parts) if each >= 0.8 * part)

    def on_train_batch_end(self, trainer: Trainer, module: LightningModule, *more: Any) -> None:
        if more[-1] == self._last:
            DeviceEvent(module.device).wait()
            self._progress[0] += 1
            self._turn.release()
            self._ended = time.perf_counter()

    def on_fit_end(self, trainer: Trainer, module: LightningModule) -> None:
        self.found["mean_seconds"] = time.perf_counter() - self._ended


def keep_pace(module: LightningModule, progress: np.ndarray) -> None:
    """Make a module compute nothing, and end each step when worker 0 has ended it."""
    steps = itertools.count()

    def training_step(*_: object) -> torch.Tensor | None:
        step = next(steps)
        while progress[0] < 0:  # it is not this case's turn
            time.sleep(0.01)
        deadline = time.perf_counter() + PATIENCE_SECONDS  # worker 0 may be waiting for this one
        while progress[0] <= step and time.perf_counter() < deadline:
            time.sleep(0.0002)
        if module.automatic_optimization:
            return 0 * [*module.parameters()][-1].sum()
        for optimizer in module.optimizers():
            optimizer.step()
        return None

    module.training_step = training_step


def stand_for_a_machine(form: dict[str, Any]) -> None:
    """Make this worker a machine of its own, where worker 1 only sends and receives the messages."""
    mesh.machine_name = lambda: f"machine {own_number()}"
    decode, post, take, posted = auto.AutoCodec.decode, Swaps.post, Swaps.take, [0.0]

    def follow_worker_0(codec: auto.AutoCodec, number: int, sent: Any, received: Any, *_: Any) -> float:
        request = auto._read_header(received).request
        codec.their_interval = auto.Interval(request.interval_steps, request.interval_age)
        codec._first = (codec._first + codec.size.blocks) % codec.blocks.count
        codec._agree(request, request)
        return 0.0

    def post_on_the_link(swaps: Swaps, neighbor: int, head: Any, payload: torch.Tensor) -> Any:
        posted[0] = time.perf_counter() + LATENCY_SECONDS + payload.nbytes / (form["mbit"] * 1e6 / 8)
        return post(swaps, neighbor, head, payload)

    def take_from_the_link(swaps: Swaps, neighbor: int) -> Any:
        time.sleep(max(posted[0] - time.perf_counter(), 0))
        return take(swaps, neighbor)

    if own_number():
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
        Fragments.take = auto.AutoCodec._encode = lambda *_: None
        auto.AutoCodec.decode = follow_worker_0
        return
    auto.AutoCodec.decode = lambda codec, number, sent, _, *more: decode(codec, number, sent, sent, *more)
    if form.get("is_held_back"):
        Swaps.post, Swaps.take = post_on_the_link, take_from_the_link
        mesh.Mesh.measure = lambda *_: Speed(form["mbit"] * 1e6 / 8, LATENCY_SECONDS)


def train(case: Result, folder: Path) -> Result:
    """Train as one of a case's workers."""
    form, (make, warm_steps, timed_steps) = FORMS[case["form"]], MODELS[case["model"]]
    settings = {**form.get("settings", {})}
    if "mbit" in form:
        stand_for_a_machine(form)
        settings |= {"compression": "auto"} if form.get("is_held_back") else {"max_mbit": form["mbit"]}
        os.environ.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1", GROUP_RANK=str(own_number()))
    has_gpu = torch.cuda.is_available()
    more = {"accelerator": "cuda" if has_gpu else "cpu", "precision": "bf16-mixed", "use_distributed_sampler": False}
    if form.get("is_local") and has_gpu:
        settings["workers_per_device"], more["devices"] = 2, 1
    with torch.device("cuda" if has_gpu else "meta" if own_number() else "cpu"):
        module = make()
    progress = np.memmap(folder / "progress", np.int64, "r+")
    timer = Timer(warm_steps, timed_steps, FileLock(folder.parent / "turn"), progress)
    if own_number():
        module = module if has_gpu else _with_zeros(module)
        keep_pace(module, progress)
    strategy = DecentralizedGossipStrategy(world_timeout=900, **settings) if form else "auto"
    if not form:
        del os.environ["TORCHELASTIC_RUN_ID"]
    trainer = make_trainer(strategy, max_epochs=1, callbacks=[] if own_number() else [timer], **more)
    trainer.fit(module, DataLoader(range(warm_steps + timed_steps + 1), collate_fn=list))
    return timer.found


def _with_zeros(module: LightningModule) -> LightningModule:
    """Give memory to a module on the meta device. It gets worker 0's weights, so it need not draw its own."""
    module.to_empty(device="cpu")
    for tensor in module.state_dict().values():
        tensor.zero_()
    return module


def measure(case: Result, folder: Path) -> Result:
    """One row, as worker 0 has seen it."""
    form, own_folder = FORMS[case["form"]], Path(tempfile.mkdtemp(dir=folder))
    np.array([-1], np.int64).tofile(own_folder / "progress")
    opening = {"is_open": True, "min_workers": 2} if form.get("is_open") else {}
    return run_workers(2 if form else 1, train, case, own_folder, **opening, seconds=900)[0]


def table(results: list[Result]) -> str:
    """A row for each model and form, beside that model without gossip."""
    alone = {each["model"]: each for each in results if each["form"] == "no gossip"}
    rows = []
    for each in results:
        row = [each["model"], each["form"], f"{each['ms']:.1f}"]
        if FORMS[each["form"]] and each["model"] in alone:
            mbit, its_alone = FORMS[each["form"]].get("mbit"), alone[each["model"]]
            row += [
                f"{each['ms'] / its_alone['ms']:.3f}", f"{each['mbit'] / mbit:.2f}" if mbit else "",
                f"{each['part']:.0%}", str(each["bits"]), f"{each['swaps']:.2f}", str(each["settled"]),
                f"{each['gigabytes']:.2f}", f"{each['mean_seconds']:.1f}",
            ]  # fmt: skip
        else:
            row += [*[""] * 6, f"{each['gigabytes']:.2f}", ""]
        rows.append(row)
    heading = ["model", "form", "step (ms)", "ratio", "share of the line", "a message holds", "bits"]
    return markdown_table([*heading, "swaps a step", "settled", "GPU (GB)", "last mean (s)"], rows)


def main() -> None:
    """Measure, and write the table."""
    parser = make_parser(__doc__, "device")
    parser.add_argument("--models", nargs="*", default=["gpt", "dcgan", "resnet", "billion"], choices=MODELS)
    parser.add_argument("--forms", nargs="*", default=[*FORMS], choices=FORMS)
    parser.add_argument("--together", type=int, default=4, help="how many cases start at a time")
    options = parser.parse_args()
    cases = [{"model": model, "form": form} for model in options.models for form in options.forms]
    cases = [case for case in cases if case["model"] != "billion" or case["form"] in FORMS_OF_THE_LARGEST]
    with tempfile.TemporaryDirectory() as folder:
        results = measure_all(cases, lambda case: measure(case, Path(folder)), options, together=options.together)
    write_report(table(results), options)


if __name__ == "__main__":
    main()
