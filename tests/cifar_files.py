"""Writes images in the layout of CIFAR-10's Python batches."""

import pickle

NAMES = [*(f"data_batch_{number}" for number in range(1, 6)), "test_batch"]


def write_cifar(root, pixels, protocol=2):
    """Write uint8 `(6, n, 3072)`, with the ten labels in turn, and return the batches' folder."""
    (folder := root / "cifar-10-batches-py").mkdir(parents=True)
    for name, batch in zip(NAMES, pixels, strict=True):
        labels = [number % 10 for number in range(len(batch))]
        (folder / name).write_bytes(pickle.dumps({b"data": batch, b"labels": labels}, protocol))
    return folder
