"""One worker's optimizer, with the package's factor on its learning rate."""

import pytest
import torch

from lightning_decgan.gossip.optimizers.lr_scale import LearningRateScale
from lightning_decgan.gossip.optimizers.optimizers import Optimizers

needs_decoupled_adam = pytest.mark.skipif(torch.__version__ < "2.7", reason="this torch's Adam cannot decouple")
RATE = 0.01


class Worker:
    """One of some workers, with a weight of 1 whose gradient is always 1. By default it has the full factor."""

    def __init__(self, make, setting="auto", workers=4, pace_factor=1.0):
        self.module = torch.nn.ParameterList([torch.ones(1, dtype=torch.float64)])
        self.optimizer = make(self.module.parameters())
        self.watch = Optimizers(self.module, lambda: [self.optimizer], LearningRateScale(setting, lambda: True))
        self.watch.is_training, self.watch.scale.workers, self.watch.pace_factor = True, workers, pace_factor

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
