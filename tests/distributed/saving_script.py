"""Scripts for `decgan run` that die, leave or end. The one weight of their model counts the steps that it holds."""

import json
import os
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

import torch
from lightning.fabric import Fabric
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from torch.utils.data import DataLoader


class Counter(LightningModule):
    def __init__(self, owner=""):
        super().__init__()
        self.save_hyperparameters()
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def training_step(self, *_):
        return -self.weight.sum()

    def validation_step(self, *_):
        pass

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 1.0)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 1.0)]


class SwapsWeights(Callback):
    """Validates with other weights, as a callback for a moving average does."""

    def on_validation_start(self, trainer, module):
        module.weight.data.neg_()

    on_validation_end = on_validation_start


def fit(*callbacks, owner="", resume=None, **settings):
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0}
    trainer = Trainer(accelerator="cpu", max_epochs=3, callbacks=[*callbacks], **quiet, **settings)
    trainer.fit(Counter(owner), DataLoader(range(4)), DataLoader(range(3)), ckpt_path=resume)
    return trainer


def at(hook, step, action):
    return LambdaCallback(**{hook: lambda trainer, *_, **__: trainer.global_step == step and action()})


def leave():
    signal.raise_signal(signal.SIGTERM)


def dies_then_leaves():
    if not Path("died").exists():
        fit(at("on_train_batch_end", 10, lambda: (Path("died").touch(), os._exit(9))))
    found = {}
    fit(LambdaCallback(on_train_start=lambda _, module: found.update(restart=module.weight.item())))
    points = ("on_train_batch_end", 6), ("on_train_batch_end", 8), ("on_validation_batch_end", 8)
    for hook, step in (*points, ("on_train_epoch_end", 8), ("on_train_epoch_start", 8)):
        folder = f"{hook}-{step}"
        with suppress(SystemExit):
            fit(SwapsWeights(), ModelCheckpoint(folder, every_n_epochs=9), at(hook, step, leave))
        (file,) = Path(folder).iterdir()
        trainer = fit(SwapsWeights(), ModelCheckpoint(folder, every_n_epochs=9), resume="last")
        assert trainer.ckpt_path.endswith(file.name)
        weights = [torch.load(file)["state_dict"]["weight"].item(), trainer.lightning_module.weight.item()]
        found[folder] = [*weights, trainer.lr_scheduler_configs[0].scheduler.last_epoch]
    with suppress(SystemExit):
        fit(at("on_train_batch_end", 6, leave), enable_checkpointing=False, default_root_dir="nothing")
    Path("found.json").write_text(json.dumps(found))


def friends(owner):
    fabric, model = Fabric(accelerator="cpu"), Counter()
    fabric.launch()
    fabric.save("fabric.pt", {"model": model, "owner": owner})

    trainer = fit(ModelCheckpoint("ended", owner), owner=owner)
    trainer.save_checkpoint("final.ckpt")
    for path in ("final.ckpt", "best"):
        trainer.validate(dataloaders=DataLoader(range(3)), ckpt_path=path, verbose=False)

    def leave_in_turn():
        """Anna is signalled just before she waits for Ben, who does not come until she has saved."""
        while owner == "ben" and not [*Path("../anna/left").glob("*.ckpt")]:
            time.sleep(0.1)
        leave()

    fit(ModelCheckpoint("left", every_n_epochs=9), at("on_validation_start", 12, leave_in_turn), owner=owner)


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
