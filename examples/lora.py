"""Fine-tune a language model from the hub on a text file, with LoRA. It needs `pip install peft`.

decgan run examples/lora.py book.txt
"""

import argparse
from pathlib import Path

import torch
from lightning.pytorch import LightningModule, Trainer, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from peft import LoraConfig, get_peft_model
from torch import Tensor
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer


class FineTuner(LightningModule):
    """A frozen language model with an adapter of rank 8 in its attention layers."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self.model = get_peft_model(AutoModelForCausalLM.from_pretrained(name), LoraConfig(r=8, lora_alpha=16))
        self.model.train()

    def training_step(self, tokens: Tensor, batch_idx: int) -> Tensor:
        return self.model(input_ids=tokens, labels=tokens).loss

    def validation_step(self, tokens: Tensor, batch_idx: int) -> None:
        self.log("val_loss", self.model(input_ids=tokens, labels=tokens).loss, prog_bar=True, sync_dist=True)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=1e-3)


def read_passages(file: Path, name: str, length: int) -> Tensor:
    """Return the file's tokens in rows of `length`."""
    tokens = AutoTokenizer.from_pretrained(name).encode(file.read_text(encoding="utf-8"), verbose=False)
    return torch.tensor(tokens).unfold(0, length, length)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("text", type=Path, help="a UTF-8 file, of which the last twentieth is held out")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name on the hub, or a folder")
    parser.add_argument("--steps", type=int, default=1000)
    parser.add_argument("--validate-every", type=int, default=100, help="steps")
    parser.add_argument("--batch-size", type=int, default=8)
    parser.add_argument("--length", type=int, default=128, help="tokens in a passage")
    options = parser.parse_args()

    seed_everything(0)
    passages = read_passages(options.text, options.model, options.length)
    held_out = len(passages) // 20
    if not held_out:
        parser.error(f"{options.text} has {len(passages)} passages of {options.length} tokens, and needs at least 20")
    training = DataLoader(passages[:-held_out], options.batch_size, shuffle=True)
    validation = DataLoader(passages[-held_out:], options.batch_size)

    module = FineTuner(options.model)
    trainer = Trainer(
        strategy="ddp",  # `decgan run` replaces it by gossip
        max_steps=options.steps,
        val_check_interval=options.validate_every,
        check_val_every_n_epoch=None,
        callbacks=[ModelCheckpoint("outputs/lora", monitor="val_loss", save_last=True)],
        default_root_dir="outputs",
    )
    trainer.fit(module, training, validation, ckpt_path="last")
    if trainer.local_rank == 0:
        module.model.save_pretrained("outputs/adapter")
        print(f"The adapter is in outputs/adapter. Last validation loss: {trainer.callback_metrics['val_loss']:.3f}")


if __name__ == "__main__":
    main()
