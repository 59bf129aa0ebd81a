"""A classifier of scikit-learn's digits, trained with Accelerate at a constant rate. The arguments are seeds."""

import sys

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

EPOCHS, TRAINED = 15, 1280

accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
digits = load_digits()
images, labels = torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target)
for seed in map(int, sys.argv[1:]):
    set_seed(seed)
    model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
    loader = DataLoader(TensorDataset(images[:TRAINED], labels[:TRAINED]), 16, shuffle=True)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), 0.003), loader)
    for _ in range(EPOCHS):
        for inputs, targets in loader:
            with accelerator.accumulate(model):
                accelerator.backward(cross_entropy(model(inputs), targets))
                optimizer.step()
                optimizer.zero_grad()
    accelerator.wait_for_everyone()
    outputs = accelerator.unwrap_model(model)(images[TRAINED:])
    accelerator.print("score", cross_entropy(outputs, labels[TRAINED:]).item())
    accelerator.free_memory()
accelerator.end_training()
