"""Runs of `decgan run` with faults that a seed draws, and what must hold in spite of them.

    python -m tests.simulation.storm 0 1000    # prints the seeds from 0 to 999 that fail
    python -m tests.simulation.storm 17        # prints the faults and all terminals of one seed
    python -m tests.simulation.storm 0 100 --devices 2 3    # machines have two and three workers in turn, on one uplink
    python -m tests.simulation.storm 0 100 --devices 2 3 --groups    # and the workers of a machine train as one
    python -m tests.simulation.storm 0 100 --crashes    # workers die together, and are started again (`crashes.py`)

Two to four machines of different speeds train with a plain loop, or for every fourth seed with a Trainer. Meanwhile
machines sleep, freeze, join, fail, die, leave, stop the run and change their speed, and the network splits. Then:

1. Nobody hangs, and no worker ends with an error that it was not given.
2. Both ends of a swap apply it with opposite amounts, or neither does, unless their connection has broken.
3. No worker's weights are set back in silence, and a part that has trained more never gives way.
4. The final weights hold as much training as the best ones before the last mean, and as the run has steps, or a
   terminal has said why not.
5. Workers that end together have the same weights and steps, and those that could find each other again have done so.
6. The members of a group have the same weights in each batch. If one ends early, so do the others, and nobody else.
"""

import argparse
import itertools
import json
import math
import sys
from collections import defaultdict
from datetime import timedelta

import torch

from lightning_decgan.gossip.exchange.asynchronous import AsynchronousExchange
from lightning_decgan.peers import RunEnded
from lightning_decgan.peers.errors import GroupBroken
from tests.simulation.climbers import Climber
from tests.simulation.crashes import Crashes
from tests.simulation.runners import play

STEPS, STEP_SECONDS = 64, 0.5  # of the fastest kind of machine
SLOWER = (1, 1, 1, 1.5, 2, 4)
STORMY_SECONDS, LONGEST_SECONDS, HEALING_SECONDS = 12.0, 16.0, 12.0
TIMEOUT = timedelta(seconds=4)  # shorter than the default, so that a run can be short too
FAULTS = ("sleep", "sleep", "freeze", "split", "split", "dead path", "reset", "join", "join", "speed", "end")
ENDS = ("kill", "power off", "fail", "leave", "stop")
LAG_STEPS = 6  # by how many steps two workers' weights may differ without a fault


class Storm:
    def __init__(self, lab, has_trainer, devices, has_groups):
        self.lab, self.draw = lab, lab.random
        self._devices, self._has_groups = itertools.cycle(devices), has_groups
        is_large = self.draw.random() < 0.15  # messages then carry rounded numbers, and a copy takes seconds
        self._program = {"size": 16_384 if is_large else 8, "epoch_samples": has_trainer * self.draw.choice([30, 1000])}
        self._mbit = 0.5 if is_large else 20.0
        self.climbers, self.calm_until, self.calm_from = [], math.inf, 0.0
        self._halves = defaultdict(list)
        self._struck = set()  # the machines on which a fault has ended or frozen a process
        self._watch_swaps()

    def run(self):
        for _ in range(self.draw.choice([2, 2, 2, 3, 3, 4])):
            self._join()
        self.lab.until(lambda: all(climber.batches for climber in self.climbers))
        for _ in range(self.draw.randint(1, 4)):
            self.lab.kernel.later(self.draw.uniform(0, STORMY_SECONDS), self._fault)
        self.lab.finish(180.0)

    # ---- faults ----

    def _join(self):
        first = self.climbers[0] if self.climbers else None
        seconds = STEP_SECONDS * self.draw.choice(SLOWER)
        is_behind_router = first is not None and self.draw.random() < 0.3
        machine = self.lab.network.add(mbit=self._mbit, is_behind_router=is_behind_router)
        program = self._program | {"settings": {"timeout": TIMEOUT, "group_devices": self._has_groups}}
        climbers = [Climber(self.lab, STEPS, seconds, **program) for _ in range(next(self._devices))]
        workers = self.lab.run_several([each.train for each in climbers], machine, first and first.machine)
        for climber, worker in zip(climbers, workers, strict=True):
            climber.machine, climber.worker = machine, worker
            self.lab.note(f"** {worker.name} starts: steps of {seconds} s, {machine}")
        self.climbers += climbers

    def _fault(self):
        lab, draw = self.lab, self.draw
        living = [climber for climber in self.climbers if climber.worker.is_alive]
        if len(living) < 2:
            return
        what, seconds = draw.choice(FAULTS), draw.uniform(1, LONGEST_SECONDS)
        what = draw.choice(ENDS) if what == "end" else what
        side = draw.sample(living, {"split": draw.randrange(1, len(living)), "dead path": 2}.get(what, 1))
        climber, machines = side[0], [each.machine for each in side]
        lab.note(f"** {what}: {[each.worker.name for each in side]}, {seconds:.1f} s")
        self.calm_until = min(self.calm_until, lab.kernel.now)
        self.calm_from = max(self.calm_from, lab.kernel.now + seconds)
        self._struck |= {climber.machine} if what in ("freeze", "kill", "fail", "leave") else set()
        if what in ("kill", "power off", "fail", "leave", "stop"):
            self._end(what, climber, living)
        match what:
            case "sleep":
                asleep = seconds * draw.uniform(0.5, 1.0)
                lab.suspend(climber.machine, asleep, seconds - asleep, stops_clock=draw.random() < 0.5)
            case "freeze":
                climber.worker.freeze(seconds)
            case "split":
                lab.network.cut(machines, seconds)
            case "dead path":
                lab.network.cut(machines[:1], seconds, machines[1:])
            case "reset":
                lab.network.reset(climber.machine)
            case "join":
                self._join()
            case "speed":
                climber.seconds = STEP_SECONDS * draw.choice(SLOWER)

    def _end(self, what, climber, living):
        match what:
            case "kill":
                climber.worker.kill()
            case "power off":
                self.lab.network.cut([climber.machine], math.inf)
                for each in living:
                    if each.machine is climber.machine:
                        each.worker.kill()
            case "fail" | "leave":
                climber.error = MemoryError() if what == "fail" else SystemExit()
            case "stop":
                climber.wants_to_stop = True

    # ---- what must hold ----

    def _watch_swaps(self):
        complete, halves = AsynchronousExchange._complete, self._halves

        def total(exchange, tally):
            return 0.0 if tally.is_empty else sum(float(values.sum()) for _, values in exchange.increments.parts)

        def complete_and_note(exchange, link, arrived, mass, tally):
            before = total(exchange, tally)
            complete(exchange, link, arrived, mass, tally)
            ends = (exchange.neighborhood.worker, *link.sent), (link.neighbor, *arrived.head)
            halves[frozenset(map(json.dumps, ends))].append(mass * (total(exchange, tally) - before))

        AsynchronousExchange._complete = complete_and_note

    def check(self):
        for climber in self.climbers:
            error = climber.worker.error
            could_not_join = not climber.batches and isinstance(error, SystemExit | TimeoutError)
            is_expected = error in (None, climber.error) or isinstance(error, RunEnded) or could_not_join
            assert is_expected or (isinstance(error, GroupBroken) and climber.machine in self._struck), repr(error)
            self._check_progress(climber)
        self._check_groups()
        self._check_swaps()
        self._check_end([climber for climber in self.climbers if climber.worker.has_succeeded])

    def _check_groups(self):
        for one, other in itertools.combinations(self.climbers if self._has_groups else (), 2):
            if one.machine is other.machine:
                for own, theirs in zip(one.batches, other.batches, strict=False):
                    assert (own.step, own.height) == (theirs.step, theirs.height), f"{own} is not {theirs}"

    def _check_swaps(self):
        for halves in self._halves.values():
            assert len(halves) == 1 or abs(sum(halves)) < 1e-6, f"a swap has moved the mean: {halves}"
        unpaired = sum(len(halves) == 1 for halves in self._halves.values())
        partings = sum(len(worker.said("worker_l") + worker.said("evicted")) for worker in self.lab.workers)
        breaks = sum(socket.has_failed for socket in self.lab.network.sockets)
        assert unpaired <= partings + breaks, f"{unpaired} swaps were applied at one end only"

    def _check_progress(self, climber):
        name = climber.worker.name
        shared = max((batch.height for batch in climber.batches if batch.time < self.calm_until), default=0.0)
        for before, after in itertools.pairwise(batch for batch in climber.batches if not batch.is_stale):
            if after.height < before.height - LAG_STEPS:
                fall = f"{name} fell from {before.height:.0f} to {after.height:.0f} at {after.time:.1f} s"
                assert climber.worker.said("dropped"), f"{fall} in silence"
                # A step of N workers is worth up to √N steps of one, so slower workers may prevail together.
                worth = (after.height - shared) * math.sqrt(len(self.climbers) - 1)
                assert worth > before.height - shared - LAG_STEPS, f"{fall}, for one that had trained less"

    def _check_end(self, finished):
        for climber in finished:
            name, last = climber.worker.name, climber.batches[-1:]
            is_told = any(climber.worker.said(words) for words in ("set_back", "lost all others", "dropped"))
            assert not last or climber.height > last[0].height - LAG_STEPS, f"the last mean has set {name} back"
            # While a worker is silent and not yet evicted, the others' steps are scaled as if it still took part.
            is_whole = not last or climber.height > 0.85 * climber.node.engine.steps - LAG_STEPS
            assert is_whole or is_told, f"{name} ends with {climber.height:.0f} steps of training"
        for one, other in itertools.combinations([climber for climber in finished if climber.batches], 2):
            names = f"{one.worker.name} and {other.worker.name}"
            had_time = min(one.batches[-1].time, other.batches[-1].time) > self.calm_from + HEALING_SECONDS
            could_meet = had_time and self.climbers[0] in finished
            is_told = any(each.worker.said(words) for each in (one, other) for words in ("worker_lost", "may differ"))
            if could_meet or not is_told:
                assert torch.equal(one.module.weight, other.module.weight), f"{names} end with different weights"
                assert one.node.engine.steps == other.node.engine.steps, f"{names} end at different steps"


def storm(lab, seed, devices=(1,), has_groups=False, has_crashes=False):
    """Run and check one storm, and return all that the workers have recorded."""
    if has_crashes:
        run = Crashes(lab, has_trainer=seed % 2 == 1, devices=devices, has_groups=has_groups)
    else:
        run = Storm(lab, has_trainer=seed % 4 == 3, devices=devices, has_groups=has_groups)
    run.run()
    run.check()
    return lab.story, [climber.batches for climber in run.climbers]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("end", type=int, nargs="?", help="the seed after the last")
    parser.add_argument("--devices", type=int, nargs="+", default=[1], help="the workers of each machine, in turn")
    parser.add_argument("--groups", action="store_true", help="whether the workers of a machine train as one")
    parser.add_argument("--crashes", action="store_true", help="whether workers die together and are started again")
    first, end, *options = vars(parser.parse_args()).values()
    torch.set_num_threads(1)
    seeds, failures = range(first, end or first + 1), 0
    for seed in seeds:
        _, error, story = play(storm, seed, *options, seed=seed)
        failures += bool(error)
        if end is None:
            print(story, error, sep="\n")
        elif error:
            print(f"seed {seed}: {error.splitlines()[-1]}", flush=True)
        elif seed % 100 == 99:
            print(f"at seed {seed}", flush=True)
    print(f"{len(seeds) - failures} passed, {failures} failed")
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
