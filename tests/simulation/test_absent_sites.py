"""A GAN in a user's script replays the share of a site that has left."""

import time

import torch
from lightning.pytorch.callbacks import LambdaCallback
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.gan import DecentralizedGANModule
from lightning_decgan.strategy.evaluation.absent_sites import known_sites_of_table
from lightning_decgan.strategy.evaluation.scored_sites import Mark, pair_up
from tests.distributed.models import make_trainer
from tests.simulation.runners import simulated


@simulated
def test_a_site_is_replayed_while_it_is_absent_also_by_a_newcomer_and_after_a_resume(lab):
    machines, replayed, stopping = {name: lab.network.add() for name in ("anna", "ben", "cleo")}, {}, set()

    def start(name, samples, path=None):
        def after_batch(trainer, gan, *_):
            time.sleep(0.5)
            replayed[name] = trainer.world_size, sum(gan.class_replay.shares.values())
            trainer.should_stop |= name in stopping

        def script():
            gan = DecentralizedGANModule(torch.nn.Linear(2, 2), torch.nn.Linear(2, 1), latent_dim=2)
            callbacks = [LambdaCallback(on_train_batch_end=after_batch)]
            trainer = make_trainer(DecentralizedGossipStrategy(data="own"), 1, max_epochs=-1, callbacks=callbacks)
            trainer.fit(gan, DataLoader(torch.randn(samples, 2), 4), ckpt_path=path)
            trainer.save_checkpoint(lab.folder / f"{name}.ckpt")

        return lab.run(script, machines[name], machines["anna"])

    def until(name, workers, share):
        lab.until(lambda: replayed.get(name) == (workers, share), 60)

    start("anna", 120)
    until("anna", 1, 0)
    ben = start("ben", 40)
    until("anna", 2, 0)
    ben.kill()
    until("anna", 1, 40 / 160)
    start("cleo", 160)
    until("cleo", 2, 40 / 320)
    stopping.add("anna")
    lab.finish()
    stopping.clear()
    start("anna", 120, lab.folder / "anna.ckpt")
    lab.until(lambda: replayed["anna"][0] == 1 and replayed["anna"][1] == 200 / 320, 60)
    start("ben", 40)
    until("anna", 2, 160 / 320)


def test_the_table_of_an_earlier_release_names_the_same_sites():
    table = {"sites": [{"name": "anna", "weight": 120.0}, {"name": "ben", "weight": 40.0}]}
    known = known_sites_of_table({"decgan_sites": table})
    assert [amount for amount, *_ in known] == [120, 40]
    assert pair_up([Mark(*mark) for _, *mark in known], [Mark(44, ["digest"], "", ["ben"])]) == {0: 1}
