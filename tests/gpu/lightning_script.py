"""An ordinary Lightning script for one GPU, with the habits that its arguments name: `python lightning_script.py fp16`.

Two workers train a small classifier, and each writes what came of it to `worker-RANK.json`. Without a GPU they use the
CPU, and leave out what only a GPU has.
"""

import hashlib
import json
import os
import sys
from pathlib import Path

import torch
from lightning.pytorch import LightningModule, Trainer, callbacks, seed_everything
from lightning.pytorch.loggers import CSVLogger
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import AUROC, Accuracy

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.peers.transport import place

CLASSES, BATCH_SIZE, TRAINING_IMAGES, EPOCHS = 4, 32, 3584, 4


def count_each_process_as_a_machine():
    """Make `max_mbit` and compression apply on the loopback."""
    original = place.machine_name
    for name, module in [*sys.modules.items()]:
        if name.startswith("lightning_decgan") and vars(module).get("machine_name") is original:
            module.machine_name = lambda: f"machine-{os.getpid()}"


class Recurrent(nn.Module):
    """Reads an image row by row."""

    def __init__(self):
        super().__init__()
        self.lstm = nn.LSTM(24, 128, num_layers=2, batch_first=True, bidirectional=True)
        self.head = nn.Linear(256, CLASSES)

    def forward(self, images):
        outputs, _ = self.lstm(images.transpose(1, 2).flatten(2))
        return self.head(outputs[:, 0])


class Adapted(nn.Module):
    """A frozen GPT-2 in bfloat16, with LoRA and gradient checkpointing, between two trained layers."""

    def __init__(self):
        import peft
        import transformers

        super().__init__()
        config = transformers.GPT2Config(n_embd=64, n_layer=2, n_head=2, vocab_size=100, use_cache=False)
        gpt = transformers.GPT2Model(config).to(torch.bfloat16)
        gpt.gradient_checkpointing_enable()
        self.gpt = peft.get_peft_model(gpt, peft.LoraConfig(target_modules=["c_attn"], fan_in_fan_out=True))
        self.embedding, self.head = nn.Linear(192, 64), nn.Linear(64, CLASSES)

    def forward(self, images):
        tokens = 4 * self.embedding(images.flatten(1))[:, None].repeat(1, 2, 1).bfloat16()
        return self.head(self.gpt(inputs_embeds=tokens).last_hidden_state[:, -1].float())


def make_network(habits):
    if "lstm" in habits:
        return Recurrent()
    if "lora" in habits:
        return Adapted()
    features = nn.Conv2d(3, 16, 3, padding=1), nn.BatchNorm2d(16), nn.ReLU(), nn.Flatten()
    network = nn.Sequential(*features, nn.Linear(1024, 512), nn.ReLU(), nn.Linear(512, CLASSES))
    if "compiled_graphs" in habits:
        network.compile(mode="reduce-overhead")
    return network


class Classifier(LightningModule):
    def __init__(self, habits):
        super().__init__()
        self.habits = habits
        self.accuracy = Accuracy("multiclass", num_classes=CLASSES)
        self.auroc = AUROC("multiclass", num_classes=CLASSES)
        self.network = make_network(habits)

    def training_step(self, batch, batch_idx):
        if "captured_graph" in self.habits and self.on_gpu and self.global_step == 20:  # while gossip is under way
            torch.cuda.synchronize()
            features = torch.randn(BATCH_SIZE, 1024, device=self.device, requires_grad=True)
            self.network[4] = torch.cuda.make_graphed_callables(self.network[4], (features,))
        if "wrong_index" in self.habits and self.global_rank == 1 and self.global_step == 50:
            torch.zeros(2, device=self.device)[torch.tensor([5], device=self.device)].item()
        images, labels = batch
        loss = functional.cross_entropy(self.network(images), labels)
        self.log("loss", loss)
        return loss

    def validation_step(self, batch, batch_idx):
        images, labels = batch
        logits = self.network(images).float()
        self.accuracy(logits, labels)
        self.auroc(logits, labels)
        self.log_dict({"accuracy": self.accuracy, "auroc": self.auroc})

    def configure_optimizers(self):
        optimizer = self.make_optimizer([parameter for parameter in self.parameters() if parameter.requires_grad])
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 300)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}

    def make_optimizer(self, parameters):
        if "capturable" in self.habits:
            rate = torch.tensor(2e-3, device=self.device)
            return torch.optim.AdamW(parameters, rate, capturable=self.on_gpu, foreach=self.on_gpu)
        if "sgd" in self.habits:
            return torch.optim.SGD(parameters, 0.03, momentum=0.9)
        if "muon" in self.habits:
            return torch.optim.Muon([parameter for parameter in parameters if parameter.ndim == 2], 1e-2)
        return torch.optim.AdamW(parameters, 2e-3, fused="fused" in self.habits or None)


def make_loaders(habits, device):
    """Return the loaders for training and validation. An image's class is the brightest of four of its pixels."""
    images = torch.randn(4096, 3, 8, 8, device="cpu", generator=torch.Generator().manual_seed(0))
    labels = images.mean(1)[:, :2, :2].flatten(1).argmax(1)
    options = {"batch_size": BATCH_SIZE, "drop_last": True}
    if "loader_processes" in habits:
        options |= {"num_workers": 2, "pin_memory": device == "cuda", "persistent_workers": True}
    if "default_device" in habits:
        options["generator"] = torch.Generator(device)
    training = TensorDataset(images[:TRAINING_IMAGES], labels[:TRAINING_IMAGES])
    validation = TensorDataset(images[TRAINING_IMAGES:], labels[TRAINING_IMAGES:])
    return DataLoader(training, shuffle=True, **options), DataLoader(validation, **options)


def make_trainer(habits, device, epochs):
    settings = {"workers_per_device": 2, "max_mbit": 100}
    if "sites" in habits:
        settings["data"] = "own"
    if "group" in habits:
        settings["group_devices"] = True
    chosen = [callbacks.ModelCheckpoint("checkpoints", monitor="accuracy", mode="max", save_last=True)]
    if "ema" in habits:
        chosen.append(callbacks.EMAWeightAveraging(decay=0.9))
    if "swa" in habits:
        chosen.append(callbacks.StochasticWeightAveraging(1e-3, swa_epoch_start=2, annealing_epochs=1))
    precision = "32"
    if "fp16" in habits and device == "cuda":
        precision = "16-mixed"
    if "bf16" in habits:
        precision = "bf16-true"
    return Trainer(
        accelerator=device,
        devices=1,
        strategy=DecentralizedGossipStrategy(**settings),
        precision=precision,
        max_epochs=epochs,
        callbacks=chosen,
        logger=CSVLogger("."),
        log_every_n_steps=5,
        gradient_clip_val=1.0 if "clipping" in habits else None,
        accumulate_grad_batches=2 if "accumulation" in habits else 1,
        deterministic="deterministic" in habits or None,
        enable_progress_bar=False,
        enable_model_summary=False,
    )


def fit(habits, device, epochs, checkpoint=None):
    module, trainer = Classifier(habits), make_trainer(habits, device, epochs)
    trained = torch.compile(module) if "compile" in habits else module
    trainer.fit(trained, *make_loaders(habits, device), ckpt_path=checkpoint)
    return module, trainer


def main(habits):
    device = "cuda" if torch.cuda.is_available() else "cpu"
    if "default_device" in habits:
        torch.set_default_device(device)
    if "group" not in habits:
        count_each_process_as_a_machine()
    seed_everything(0, verbose=False)
    checkpoint = None
    if "resume" in habits:
        fit(habits, device, EPOCHS // 2)
        checkpoint = "checkpoints/last.ckpt"
    module, trainer = fit(habits, device, EPOCHS, checkpoint)
    weights = torch.cat([parameter.detach().cpu().float().flatten() for parameter in module.parameters()])
    result = {
        "accuracy": float(trainer.callback_metrics["accuracy"]),
        "weights": hashlib.sha256(weights.numpy()).hexdigest(),
        "bytes_sent": trainer.strategy.totals.bytes_sent,
    }
    Path(f"worker-{trainer.global_rank}.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main(sys.argv[1:])
