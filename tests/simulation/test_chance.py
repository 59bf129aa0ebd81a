"""Workers that the script seeds alike toss the same coins, whichever batches they miss."""

import random
import time
from collections import defaultdict

import numpy as np
import torch
from lightning.pytorch import seed_everything
from torch import nn
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGANModule, DecentralizedGossipStrategy
from tests.distributed.models import make_trainer
from tests.simulation.runners import simulated

EPOCHS = 4


def toss():
    return random.random(), np.random.rand(), torch.rand(1).item()


def run(lab):
    """Train with a group of two, which a slower machine joins. Return what each worker drew, by kind and moment."""
    lab.separate_random_numbers()
    drawn = defaultdict(lambda: defaultdict(list))

    def program(step_seconds):
        def note(kind, *moment, value=None):
            drawn[kind][moment].append(value or toss())

        class Tossing(DecentralizedGANModule):
            def sample_latent(self, n):
                latent = torch.randn(n, 2)
                if torch.is_grad_enabled():
                    note("latent", self.global_step, value=latent[0, 0].item())
                return latent

            def training_step(self, batch, batch_idx):
                time.sleep(step_seconds)
                super().training_step(batch, batch_idx)
                note("batch", self.current_epoch, batch_idx)

            def on_train_epoch_start(self):
                note("start", self.current_epoch)

            def on_validation_epoch_end(self):
                note("validation", self.current_epoch)

            def on_train_epoch_end(self):
                note("end", self.current_epoch)

        seed_everything(0, verbose=False)
        gan = Tossing(nn.Linear(2, 2), nn.Linear(2, 1), latent_dim=2)
        trainer = make_trainer(DecentralizedGossipStrategy(pace="own"), 1, max_epochs=EPOCHS)
        trainer.fit(gan, DataLoader(torch.rand(80, 2), 2), DataLoader(torch.rand(6, 2), 2))
        return [event.kind for event in trainer.strategy.events]

    group = lab.run_several([lambda: program(0.2)] * 2, variables={"DECGAN_OPTIONS": '{"group_devices": true}'})
    lab.wait(5)
    late = lab.run(lambda: program(0.6), join=group[0].machine, variables={"RANK": "2"})
    lab.finish(300)
    assert all(each.has_succeeded for each in (*group, late))
    assert {"joined", "behind"} <= {*late.result}
    notices = sum("have the same seed" in line for each in (*group, late) for line in each.log)
    return {
        kind: [values for values in moments.values() if len(values) == 3] for kind, moments in drawn.items()
    }, notices


@simulated
def test_coins_fall_alike_and_latents_differ(lab):
    drawn, notices = run(lab)
    assert {len({*latents}) for latents in drawn.pop("latent")} == {3}
    assert drawn.keys() == {"batch", "start", "validation", "end"}
    for kind, moments in drawn.items():
        assert {len({*tosses}) for tosses in moments} == {1}, kind
        assert len({tosses[0] for tosses in moments}) == len(moments) > 1, "each moment has new numbers"
    assert notices == 1, "a training step of the user's may draw more than the latents"
