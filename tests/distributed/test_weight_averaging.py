"""Lightning's callbacks that average weights copy the module before the workers get the first one's weights."""

import os

import pytest
import torch
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import EMAWeightAveraging, StochasticWeightAveraging
from lightning.pytorch.demos.boring_classes import BoringModel

from tests.distributed.workers import run_cases

pytestmark = pytest.mark.processes

# Both begin after the validation at step 64: until then their copies keep the weights that the module was made with.
CALLBACKS = {
    "SWA": lambda: StochasticWeightAveraging(1e-3, swa_epoch_start=3),
    "EMA": lambda: EMAWeightAveraging(update_starting_at_step=70),
}


class Model(BoringModel):
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1e-3)


def train(name):
    torch.manual_seed(int(os.environ["RANK"]))
    trainer = Trainer(
        strategy="decentralized_gossip", accelerator="cpu", devices=2, callbacks=[CALLBACKS[name]()], max_epochs=3,
        limit_val_batches=1, logger=False, enable_checkpointing=False, enable_progress_bar=False,
    )  # fmt: skip
    trainer.fit(Model())
    return [(event.step, event.detail) for event in trainer.strategy.events if event.kind == "apart"]


@pytest.fixture(scope="module")
def found():
    return run_cases(2, {name: (train, name) for name in CALLBACKS})


@pytest.mark.parametrize("name", CALLBACKS)
def test_workers_with_different_seeds_are_not_said_to_stay_apart(found, name):
    assert found[name] == [[], []]
