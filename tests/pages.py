"""Runs the Python code of a page of the documents."""

import re
import subprocess
import sys
from pathlib import Path

from PIL import Image


def python_code(page):
    blocks = re.findall(r"^```python\n(.*?)^```", page.read_text(), flags=re.MULTILINE | re.DOTALL)
    return "\n".join(block for block in blocks if "import ray" not in block and "from ray" not in block)  # a guest


TRAINS_TWO_BATCHES = """
import lightning.pytorch as pl

def fit_briefly(trainer, module, *loaders, fit=pl.Trainer.fit, **data):
    before = [weight.detach().clone() for weight in module.parameters()]
    trainer.fit_loop.max_epochs, trainer.limit_train_batches, trainer.limit_val_batches = 1, 2, 1
    fit(trainer, module, *loaders, **data)
    if not all(now.equal(then) for now, then in zip(module.parameters(), before)):
        print("the weights have changed")

pl.Trainer.fit = fit_briefly
"""


def run_page(page):
    """Run a page as a script in the current folder, and assert that it trains if it calls `fit`."""
    if "photos" in python_code(page):
        Path("photos").mkdir()
        for number in range(300):
            Image.new("RGB", (64, 64), (number % 256, number // 2, 0)).save(f"photos/{number}.png")
    Path("page.py").write_text(TRAINS_TWO_BATCHES + python_code(page))
    ended = subprocess.run([sys.executable, "page.py"], capture_output=True, text=True, timeout=600)
    assert ended.returncode == 0, ended.stderr
    assert ("the weights have changed" in ended.stdout) == (".fit(" in python_code(page))
