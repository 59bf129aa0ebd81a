"""How each library of `quality_rivals.py` is set up on one worker.

Each function connects to the other workers and yields `update(step)`, which is called after the backward pass, steps
the optimizer, and returns the number of the next step. Leaving the block ends the run as that library would.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import distributed, nn

from lightning_decgan import Node
from support.shaped_network import ShapedNetwork

Update = Callable[[int], int]
_PATIENCE_SECONDS = 300
_LIGHTHOUSE_PORT = 29_510
_MATCHMAKING_SECONDS = 5.0  # the manual's advice for a small run; a full group begins sooner
_REPORT_STEPS = 10  # hivemind.Optimizer signs and sends a report in each call, which would fill so thin a line


class Worker(NamedTuple):
    """One of `count` workers. The model's children are its fragments, and all workers can read the folder.

    `arrivals` has the time at which this worker came to each meeting. The clock stops at the one called "end".
    """

    number: int
    count: int
    model: nn.Module
    optimizer: torch.optim.Optimizer
    folder: Path
    arrivals: dict[str, float]

    def meet(self, topic: str, value: Any = None) -> Any:
        """Wait for all workers without using the network, and return the first worker's value."""
        self.arrivals[topic] = time.perf_counter()
        files = [self.folder / f"{topic}-{number}" for number in range(self.count)]
        unfinished = files[self.number].with_suffix(".tmp")
        unfinished.write_text(json.dumps(value))
        unfinished.replace(files[self.number])
        deadline = time.perf_counter() + _PATIENCE_SECONDS
        while not all(file.exists() for file in files):
            if time.perf_counter() > deadline:
                raise TimeoutError(f"not all workers came to {topic!r} within {_PATIENCE_SECONDS} s")
            time.sleep(0.02)
        return json.loads(files[0].read_text())

    def update(self, step: int) -> int:
        """Step the optimizer, and return the number of the next step."""
        self.optimizer.step()
        return step + 1


@contextmanager
def alone(worker: Worker) -> Iterator[Update]:
    """Train without other workers."""
    yield worker.update


@contextmanager
def gossip(worker: Worker) -> Iterator[Update]:
    """Train with this package's defaults; all workers begin together."""

    def update(step: int) -> int:
        worker.optimizer.step()
        node.step()
        return node.progress

    with Node(worker.model, [worker.optimizer], min_workers=worker.count, pace="own", lr_scale="auto") as node:
        yield update


@contextmanager
def all_reduce(worker: Worker) -> Iterator[Update]:
    """Average all gradients in one bucket over gloo, as DDP does; the ballast's gradients are zero."""
    parameters = list(worker.model.parameters())

    def update(step: int) -> int:
        gradients = [torch.zeros_like(each) if each.grad is None else each.grad for each in parameters]
        bucket = nn.utils.parameters_to_vector(gradients) / worker.count
        distributed.all_reduce(bucket)
        nn.utils.vector_to_parameters(bucket, gradients)
        return worker.update(step)

    distributed.init_process_group("gloo", timeout=timedelta(seconds=_PATIENCE_SECONDS))
    yield update
    worker.meet("end")
    distributed.destroy_process_group()


@contextmanager
def streaming_diloco(worker: Worker, every: int, outer_rate: float, momentum: float, alpha: float) -> Iterator[Update]:
    """Train with torchft. One fragment is sent in `every` steps, while training goes on.

    `outer_rate` and `momentum` are those of the outer Nesterov step, and `alpha` is the part of its own weights that a
    worker keeps when the result arrives.
    """
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    address, timeout = ShapedNetwork.address(worker.number), timedelta(seconds=_PATIENCE_SECONDS)
    fragments = list(worker.model.children())
    outer = [torch.optim.SGD(each.parameters(), outer_rate, momentum, nesterov=True) for each in fragments]
    with ExitStack() as stack:
        if worker.number == 0:
            stack.callback(LighthouseServer(f"{address}:{_LIGHTHOUSE_PORT}", min_replicas=worker.count).shutdown)
        worker.meet("lighthouse")
        store = distributed.TCPStore(address, 0, is_master=True, wait_for_workers=False)
        manager = Manager(
            ProcessGroupGloo(timeout), worker.model.load_state_dict, worker.model.state_dict, worker.count,
            use_async_quorum=False, init_sync=False, max_retries=0, timeout=timeout, rank=0, world_size=1,
            store_addr=address, store_port=store.port, hostname=address, replica_id=str(worker.number),
            lighthouse_addr=f"http://{ShapedNetwork.address(0)}:{_LIGHTHOUSE_PORT}",
            heartbeat_interval=timedelta(seconds=1),
        )  # fmt: skip
        stack.callback(manager.shutdown, wait=False)
        streaming = {"fragment_sync_delay": every - 1, "fragment_update_alpha": alpha, "use_bucketization": True}
        with DiLoCo(manager, fragments, worker.optimizer, outer, every * len(fragments), **streaming):
            yield worker.update
        worker.meet("end")


@contextmanager
def hivemind_optimizer(worker: Worker, every: int) -> Iterator[Update]:
    """Train with `hivemind.Optimizer`: local updates, and an average of the weights in 8 bits after `every` steps.

    In version 1.1.12 its next step waits for that average, although `delay_state_averaging` is set.
    """
    from hivemind import Optimizer
    from hivemind.compression import Uniform8BitQuantization

    def update(step: int) -> int:
        (worker.optimizer if (step + 1) % _REPORT_STEPS else optimizer).step()
        return step + 1

    with _swarm(worker) as dht:
        optimizer = Optimizer(
            dht=dht, run_id="benchmark", optimizer=worker.optimizer, use_local_updates=True, delay_state_averaging=True,
            batch_size_per_step=_REPORT_STEPS, target_batch_size=every * worker.count, next_chunk_timeout=60.0,
            matchmaking_time=_MATCHMAKING_SECONDS, state_averaging_compression=Uniform8BitQuantization(),
            averager_opts=_averager_settings(worker),
        )  # fmt: skip
        yield update
        optimizer.state_averager.step(wait_for_delayed_updates=True)
        worker.meet("last average")
        optimizer.state_averager.step(averaging_round=True, averaging_opts={"timeout": _PATIENCE_SECONDS})
        worker.meet("end")
        optimizer.shutdown()


@contextmanager
def hivemind_averager(worker: Worker, every: int, alpha: float) -> Iterator[Update]:
    """Train with the averager inside `hivemind.Optimizer`, so that training does go on during an average.

    The average arrives late, and a worker moves by `alpha` times the distance that it had from it.
    """
    from hivemind.compression import Uniform8BitQuantization
    from hivemind.optim.state_averager import TrainingStateAverager

    def update(step: int) -> int:
        worker.optimizer.step()
        if (step + 1) % every:
            averager.step()  # applies an average that has arrived
        else:
            averager.step(averaging_round=True, delay_averaging=True, averaging_opts={"timeout": _PATIENCE_SECONDS})
        return step + 1

    with _swarm(worker) as dht:
        averager = TrainingStateAverager(
            dht=dht, prefix="benchmark", optimizer=worker.optimizer, delta_rule_averaging=True, start=True,
            compression=Uniform8BitQuantization(), allreduce_timeout=_PATIENCE_SECONDS, **_averager_settings(worker),
            min_matchmaking_time=_MATCHMAKING_SECONDS, averaging_alpha=alpha,
        )  # fmt: skip
        yield update
        averager.step(wait_for_delayed_updates=True)
        worker.meet("end")
        averager.shutdown()


def _averager_settings(worker: Worker) -> dict[str, Any]:
    """Begin as soon as all workers are there, and cut the model into enough parts to keep the line busy."""
    sizes = {"target_group_size": worker.count, "min_group_size": worker.count, "part_size_bytes": 1 << 15}
    # Initializing the optimizer would give the ballast gradients.
    return sizes | {"initialize_optimizer": False}


@contextmanager
def _swarm(worker: Worker) -> Iterator[Any]:
    """Start a node of hivemind's DHT that knows only the workers: no relays, port mapping or public peers."""
    from hivemind import DHT

    def start(peers: list[str]) -> Any:
        return DHT(
            peers, start=True, host_maddrs=[f"/ip4/{ShapedNetwork.address(worker.number)}/tcp/0"],
            nat_port_map=False, auto_nat=False, use_relay=False, use_auto_relay=False, use_ipfs=False,
        )  # fmt: skip

    if worker.number == 0:
        dht = start([])
        worker.meet("swarm", [str(address) for address in dht.get_visible_maddrs()])
    else:
        dht = start(worker.meet("swarm"))
    try:
        yield dht
    finally:
        dht.shutdown()


def load(package: str) -> None:
    """Import a library before the clock starts, with its telemetry off."""
    os.environ.update(TORCHFT_USE_OTEL="false", OTEL_SDK_DISABLED="true")
    os.environ.setdefault("RUST_LOG", "error")
    multiprocessing.set_start_method("fork", force=True)  # hivemind's processes cannot start in another way
    __import__(package)
