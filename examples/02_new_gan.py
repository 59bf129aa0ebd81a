"""A GAN from scratch: four workers learn to draw digits.

    python examples/02_new_gan.py
    decgan run examples/02_new_gan.py    # on several machines, see docs/machines.md

`--workers` and `--machines` only matter without `decgan run`.
"""

import argparse

from lightning.pytorch import Trainer

from lightning_decgan import DecentralizedGANModule
from lightning_decgan.callbacks import GossipMonitor, SampleGrid
from lightning_decgan.data import DigitsDataModule
from lightning_decgan.gan import DCGANDiscriminator, DCGANGenerator


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--epochs", type=int, default=40)
    parser.add_argument("--machines", type=int, default=1)
    parser.add_argument("--workers", type=int, default=4, help="on each machine")
    options = parser.parse_args()
    gan = DecentralizedGANModule(
        DCGANGenerator(image_size=8, width=16),
        DCGANDiscriminator(image_size=8, width=16),
        penalty="r1",
        penalty_weight=1.0,
        generator_lr=1e-3,
        discriminator_lr=1e-3,
        ema_decay=0.99,
    )
    trainer = Trainer(
        strategy="decentralized_gossip",
        accelerator="cpu",
        num_nodes=options.machines,
        devices=options.workers,
        max_epochs=options.epochs,
        check_val_every_n_epoch=options.epochs,
        log_every_n_steps=10,
        default_root_dir="outputs",
        callbacks=[SampleGrid(dirpath="outputs/samples"), GossipMonitor()],
    )
    trainer.fit(gan, datamodule=DigitsDataModule(batch_size=32))
    workers = f"{trainer.world_size} worker{'s' * (trainer.world_size > 1)}"
    trainer.print(f"The average of {workers} drew the pictures in outputs/samples")


if __name__ == "__main__":
    main()
