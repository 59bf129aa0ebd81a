"""The strategy and its options come from a YAML file, through LightningCLI. It needs `jsonargparse[signatures]`.

python examples/lightning_cli.py fit --config examples/lightning_cli.yaml
python examples/lightning_cli.py fit --config examples/lightning_cli.yaml --trainer.strategy.timeout 120
"""

import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.cli import LightningCLI
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from lightning_decgan.data import DigitsDataModule


class Classifier(LightningModule):
    """A network with one hidden layer."""

    def __init__(self, width: int = 64) -> None:
        super().__init__()
        self.network = nn.Sequential(nn.Flatten(), nn.Linear(8 * 8, width), nn.ReLU(), nn.Linear(width, 10))

    def training_step(self, batch: tuple[Tensor, Tensor], batch_idx: int) -> Tensor:
        images, labels = batch
        return cross_entropy(self.network(images), labels)

    def validation_step(self, batch: tuple[Tensor, Tensor], batch_idx: int) -> None:
        images, labels = batch
        self.log("accuracy", (self.network(images).argmax(1) == labels).float().mean(), sync_dist=True)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters(), lr=3e-3)


if __name__ == "__main__":
    trainer = LightningCLI(Classifier, DigitsDataModule).trainer
    trainer.print(f"Accuracy of the average of all workers: {trainer.callback_metrics['accuracy']:.3f}")
