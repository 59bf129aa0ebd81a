"""Starts a script for torchrun on simulated machines, as `decgan run` does."""

import json
import os
from functools import partial

import torch.distributed as dist

from lightning_decgan.torchrun import hooks, worker


def launch(script, rank, workers, options):
    os.environ.update(RANK=str(rank), WORLD_SIZE=str(workers), DECGAN_OPTIONS=json.dumps(options))
    hooks.install()
    dist.init_process_group("nccl")
    result = script(rank)
    worker.current.end()
    return result


def start(lab, script, workers=2, **options):
    machines = [lab.network.add(latency_seconds=0.02) for _ in range(workers)]
    options["min_workers"] = workers
    for rank, machine in enumerate(machines):
        lab.run(partial(launch, script, rank, workers, options), machine, join=machines[0])
    return [*lab.workers]
