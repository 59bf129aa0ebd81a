"""The package's own callbacks on a machine that joins late."""

import json
from pathlib import Path

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.callbacks import ClassHistogram, RunSummary
from lightning_decgan.data import DigitsDataModule
from tests.distributed.models import make_trainer
from tests.simulation.climbers import Climber, Slope
from tests.simulation.runners import simulated


class Summarized(Climber):
    def train(self):
        self.summary = Path(f"{self.machine.address}.json")
        callbacks = [ClassHistogram(), RunSummary(self.summary)]
        trainer = make_trainer(DecentralizedGossipStrategy(), 1, max_steps=self.steps, callbacks=callbacks)
        self.module = Slope(self)
        trainer.fit(self.module, datamodule=DigitsDataModule())


@simulated
def test_the_summaries_of_both_machines_count_both(lab):
    first = Summarized(lab, steps=40).start()
    lab.wait(2)
    second = Summarized(lab, steps=40).start(first)
    lab.finish()
    for climber in (first, second):
        assert climber.worker.error is None
        summary = json.loads(climber.summary.read_text())
        assert (summary["workers"], summary["members"], len(summary["machines"])) == (2, [0, 1], 2)
        assert sum(machine["samples"] for machine in summary["machines"]) == summary["images_seen"]
