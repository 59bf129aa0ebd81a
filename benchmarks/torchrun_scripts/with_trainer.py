"""A tiny GPT-2 learns the letters of Python's help texts with Hugging Face's Trainer. The arguments are seeds."""

import sys
from pydoc_data.topics import topics

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

STEPS, LENGTH = 300, 32

text = " ".join(" ".join(topics.values()).split()).encode("ascii", "ignore")
rows = [{"input_ids": row, "labels": row} for row in torch.tensor([*text]).unfold(0, LENGTH, LENGTH)]
held_back = rows[::40]
del rows[::40]
for seed in map(int, sys.argv[1:]):
    set_seed(seed)
    sizes = {"vocab_size": 128, "n_positions": LENGTH, "n_embd": 32, "n_layer": 1, "n_head": 2}
    model = GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))
    arguments = TrainingArguments(
        f"seed-{seed}", max_steps=STEPS, learning_rate=0.005, per_device_eval_batch_size=64, seed=seed, use_cpu=True
    )
    trainer = Trainer(model, arguments, train_dataset=rows, eval_dataset=held_back)
    trainer.train()
    loss = trainer.evaluate()["eval_loss"]
    if trainer.is_world_process_zero():
        print("\nscore", loss)
