"""One worker's optimizer, with the package's factor on its learning rate."""

from dataclasses import replace

import pytest
import torch

from lightning_decgan.gossip.optimizers.optimizers import Optimizers
from lightning_decgan.gossip.step import Step

needs_decoupled_adam = pytest.mark.skipif(torch.__version__ < "2.7", reason="this torch's Adam cannot decouple")
RATE = 0.01
LATE_STEP = 256  # the factor has risen by then, and this step looks for tables with rare rows


class Worker:
    """One of some workers, with a weight of 1 whose gradient is always 1. By default it has the full factor."""

    def __init__(self, make, setting="auto", workers=4, pace_factor=1.0, **more):
        self.module = torch.nn.ParameterList([torch.ones(1, dtype=torch.float64)])
        self.optimizer = make(self.module.parameters())
        self.watch = Optimizers(self.module, lambda: [self.optimizer], setting, should_log=lambda: True, **more)
        self.watch.begin_batch(Step(number=LATE_STEP, workers=workers, pace_factor=pace_factor))

    def begin_batch(self, **changes):
        """Begin a batch whose step differs from the last one in these fields."""
        self.watch.begin_batch(replace(self.watch.step, **changes))
        return self

    def step(self, closure=None):
        """By how many times the rate the weight falls."""
        before, self.module[0].grad = self.module[0].item(), torch.ones_like(self.module[0])
        self.optimizer.step(closure)
        return round((before - self.module[0].item()) / RATE, 9)


@pytest.fixture
def worker():
    made = []
    yield lambda *args, **kwargs: made.append(Worker(*args, **kwargs)) or made[-1]
    for each in made:
        each.watch.close()


def adam(parameters, kind=torch.optim.Adam, **settings):
    return kind(parameters, lr=RATE, eps=0.0, **settings)
