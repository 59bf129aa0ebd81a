"""A Hydra script that was written for DDP on two machines of four GPUs; it names nothing of this package."""

import argparse
import json
import os
from pathlib import Path

import hydra
import lightning as L
import torch
import torch.distributed as dist
from hydra.core.hydra_config import HydraConfig
from lightning.pytorch.strategies import DDPStrategy


class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer, self.loaders = torch.nn.Linear(4, 1), []

    def train_dataloader(self):
        variables = [int(os.environ[name]) for name in ("RANK", "WORLD_SIZE")]
        self.loaders.append([variables, [dist.get_rank(), dist.get_world_size()]])
        return torch.utils.data.DataLoader(torch.randn(400, 4), batch_size=2)

    def training_step(self, batch, _):
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


@hydra.main(version_base="1.3")
def main(config):
    model, folder, where = Model(), HydraConfig.get().runtime.output_dir, {"devices": 4, "num_nodes": 2}
    if config.front == "trainer":
        front = L.Trainer(strategy=DDPStrategy(), max_steps=30, default_root_dir=folder, logger=False, **where)
        front.fit(model)
    else:
        front = L.Fabric(strategy="ddp", **where)
        front.launch()
        _, optimizer = front.setup(model, model.configure_optimizers())
        for batch in front.setup_dataloaders(model.train_dataloader()):
            optimizer.zero_grad()
            front.backward(model.training_step(batch, 0))
            optimizer.step()
        front.save(f"{folder}/last.ckpt", {"model": model})
    settings = front.strategy.settings
    found = {"weights": model.layer.weight.tolist(), "loaders": model.loaders, "rank": front.global_rank}
    found |= {"pace": settings.pace, "max_mbit": settings.max_mbit}
    Path(folder, f"{os.getpid()}.json").write_text(json.dumps(found))


if __name__ == "__main__":
    if hydra.__version__.startswith("1.3."):  # it needs this from Python 3.14 on
        argparse.ArgumentParser._check_help = lambda *_: None
    main()
