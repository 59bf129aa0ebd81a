"""Runs in which several workers die at once, and `decgan run` starts them again. `storm.py --crashes` plays them.

A seed draws up to three crashes: of some machines, of all, or of all that train while a newcomer copies their state.
Rank 0 saves to its own machine's disk. Then:

1. The run goes on to its last step, and all machines that were in time end with the same weights.
2. In every batch, weights that count hold about as much training as the step says.
3. A run that begins again does so on one machine, and from the newest checkpoint of any.
"""

import dataclasses
import itertools
import math
import re
from datetime import timedelta
from pathlib import Path

import torch

from lightning_decgan.launch.exits import BAD_INPUT
from lightning_decgan.launch.journal import Journal, Note
from lightning_decgan.peers import RunEnded
from lightning_decgan.peers.errors import GroupBroken
from tests.simulation.climbers import Climber

STEPS, STEP_SECONDS, SAVE_EVERY = 72, 0.5, 20
TIMEOUT = timedelta(seconds=4)
CRASHES = ("some", "all", "all", "source")
GRACE_SECONDS = 30
MOST_TIMEOUTS = 2  # a command that finds nobody runs out of restarts
LAG_STEPS, LOOK_SECONDS = 6, 0.2


def run_of(climber):
    return climber.node.engine._parts.peers.mesh.members.own.run if climber.batches else climber


class Command:
    """One `decgan run`, which starts its workers again as `cli/agent/supervisor.py` does."""

    def __init__(self, lab, climbers, machine, join):
        self.lab, self.machine, self.current, self.all = lab, machine, dict(enumerate(climbers)), [*climbers]
        workers = lab.run_several([each.train for each in climbers], machine, join)
        for climber, worker in zip(climbers, workers, strict=True):
            climber.machine, climber.worker = machine, worker
        self.journal = Journal(Path(workers[0].environment["DECGAN_INVITATIONS"]).parent)
        self._starting, self._failed_at = set(), {}

    @property
    def living(self):
        return [climber for climber in self.current.values() if climber.worker.is_alive]

    @property
    def has_ended(self):
        return not (self.living or self._starting)

    def look(self):
        now = self.lab.kernel.now
        for place, climber in self.current.items():
            worker, group = climber.worker, self.journal.group(place)
            is_final = worker.has_succeeded or getattr(worker.error, "code", None) == BAD_INPUT
            is_final |= sum(isinstance(each.worker.error, TimeoutError) for each in self.all) >= MOST_TIMEOUTS
            has_failed = not (worker.is_alive or is_final or place in self._starting)
            if has_failed and now - self._failed_at.setdefault(worker, now) > GRACE_SECONDS:
                for member in group:  # the rest of a group is killed if it does not end by itself
                    self.current[member].worker.kill()
            is_waiting = any(each in self._starting or self.current[each].worker.is_alive for each in group)
            if not (is_final or is_waiting or self.journal.has(Note.OVER) or self.journal.has(Note.GIVEN_UP)):
                for member in group:
                    others = [*self._starting, *(at for at, each in self.current.items() if each.worker.is_alive)]
                    self._starting.add(member)
                    seconds = self.lab.random.uniform(1, 8)  # Python starts, and imports torch
                    self.lab.kernel.later(seconds, self._start, member, member <= min(others, default=member))

    def _start(self, place, may_begin):
        before = self.current[place]
        climber = self.current[place] = dataclasses.replace(before, batches=[], saves=[], node=None)
        climber.machine = self.machine
        climber.worker = self.lab.restart(before.worker, climber.train, may_begin)
        self.lab.note(f"** {climber.worker.name} replaces {before.worker.name}")
        self.all.append(climber)
        self._starting.remove(place)


class Crashes:
    def __init__(self, lab, has_trainer, devices, has_groups):
        self.lab, self.draw, self.commands = lab, lab.random, []
        self._devices, self._has_groups = itertools.cycle(devices), has_groups
        is_large = self.draw.random() < 0.4  # a copy then takes seconds
        self._program = {"size": 16_384 if is_large else 8, "epoch_samples": has_trainer * self.draw.choice([30, 1000])}
        self._mbit = 0.5 if is_large else 20.0

    @property
    def climbers(self):
        return [climber for command in self.commands for climber in command.all]

    def run(self):
        for _ in range(self.draw.choice([1, 2, 2, 3, 3, 4])):
            self.join()
        self.wait(lambda: all(each.batches for each in self.climbers) and any(each.saves for each in self.climbers))
        for _ in range(self.draw.randint(1, 3)):
            until = self.lab.kernel.now + self.draw.uniform(0, 12)
            self.wait(lambda until=until: self.lab.kernel.now > until)
            if max(batch.step for each in self.climbers for batch in each.batches) < STEPS - 12:
                self.crash(self.draw.choice(CRASHES))
        self.finish()

    def join(self, seconds=None):
        first = self.commands[0].machine if self.commands else None
        machine = self.lab.network.add(mbit=self._mbit, is_behind_router=bool(first) and self.draw.random() < 0.3)
        seconds = seconds or STEP_SECONDS * self.draw.choice((1, 1, 1, 1.5, 2))
        settings = {"timeout": TIMEOUT, "group_devices": self._has_groups}
        climbers = [
            Climber(self.lab, STEPS, seconds, save_every=SAVE_EVERY, settings=settings, **self._program)
            for _ in range(next(self._devices))
        ]
        self.commands.append(Command(self.lab, climbers, machine, first))
        self.lab.note(f"** {[each.worker.name for each in climbers]} start: steps of {seconds} s, {machine}")

    def wait(self, condition, seconds=250.0):
        """Let time pass until a condition holds or all commands have ended."""
        deadline = self.lab.kernel.now + seconds
        while not condition():
            if self.lab.kernel.now > deadline:
                self.lab.until(bool, 0.0)  # this fails, and says where the workers wait
            self.lab.wait(LOOK_SECONDS)
            for command in self.commands:
                command.look()
            if all(command.has_ended for command in self.commands):
                return

    def finish(self):
        self.wait(bool)

    def crash(self, what):
        victims = [*self.commands]
        if what == "some":
            victims = self.draw.sample(victims, math.ceil(len(victims) / 2))
        if what == "source":
            self.wait(lambda: any(each.batches for each in self.commands[0].living))
            self.join()
            newcomer, until = self.commands[-1].all[0], self.lab.kernel.now + self.draw.uniform(0, 4)
            self.wait(lambda: self.lab.kernel.now > until or newcomer.batches)
        self.lab.note(f"** crash of {what}")
        for climber in (climber for command in victims for climber in command.living):
            self.lab.kernel.later(self.draw.choice([0, 0, 0.3, 1.5]), climber.worker.kill)
        until = self.lab.kernel.now + 2
        self.wait(lambda: self.lab.kernel.now > until)

    # ---- what must hold ----

    def check(self):
        for climber in self.climbers:
            error, name = climber.worker.error, climber.worker.name
            is_expected = error is None or isinstance(error, RunEnded | GroupBroken | SystemExit | TimeoutError)
            assert is_expected, f"{name}: {error!r}"
        self._check_steps()
        self._check_beginnings()
        finished = [climber for climber in self.climbers if climber.worker.has_succeeded]
        assert finished, "the run has not gone on to its end"
        for climber in finished:
            assert climber.height > 0.85 * STEPS - LAG_STEPS, f"{climber.worker.name} ends with {climber.height:.0f}"
        for one, other in itertools.combinations(finished, 2):
            if run_of(one) == run_of(other):  # machines that come back after the end repeat the last steps
                assert torch.equal(one.module.weight, other.module.weight), "workers end with different weights"

    def _check_steps(self):
        """A dead worker takes its last few steps with it, so the weights may fall behind the step, but never leap."""
        most_missing = 0.0
        for batch in sorted(batch for climber in self.climbers for batch in climber.batches if not batch.is_stale):
            missing = batch.step - batch.height
            assert missing < most_missing + LAG_STEPS, f"the weights lack {missing:.0f} steps in {batch}"
            most_missing = max(most_missing, missing)

    def _check_beginnings(self):
        """The run never goes back behind a checkpoint that it has saved. After its end, nobody is left to say so.

        A newcomer that is left alone goes on from its copy: it cannot know whether a dead machine will come back.
        A worker that has loaded no checkpoint finds that out in its first batch, and ends there.
        """
        batches = []
        for climber in self.climbers:
            if climber.worker.said("It ends here rather than begin again"):
                assert len(climber.batches) <= 1
                assert not climber.saves
            else:
                batches += climber.batches
        lines = (line for climber in self.climbers for line in climber.worker.said("goes back from step"))
        copies = [int(re.search(r"to step (\d+)", line)[1]) for line in lines]
        for saved_at, step in (saved for climber in self.climbers for saved in climber.saves if saved[1] < STEPS):
            later = min((batch.step for batch in batches if batch.time > saved_at + 3), default=step)
            assert later >= min([step, *copies]) - LAG_STEPS, f"the run has gone back behind its step {step}"
