"""What each worker trains on: a table of images by class and worker, in the log and for the run's summary."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from typing import Any

from lightning_decgan.callbacks.batches import gather_rows
from lightning_decgan.compat.lightning_api import Callback, LightningModule, Trainer, rank_zero_info
from lightning_decgan.data import ImageDataModule

MOST_COLUMNS = 20
"""Classes of which a table still shows every count."""


class ClassHistogram(Callback):
    """Logs the class histogram of each worker's training images when `fit` starts.

    Attributes:
        facts: `name`, `partition`, `alpha`, `partition_seed`, `class_names` and `class_histogram_per_worker` (N rows of
            counts) of the data; None before `fit`.

    Raises:
        ValueError: if the workers' labels or partitions differ, so that their shards would overlap.
    """

    def __init__(self) -> None:
        super().__init__()
        self.facts: dict[str, Any] | None = None

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Gathers, checks and logs."""
        self.facts = None  # of an earlier fit
        datamodule: Any = trainer.datamodule  # type: ignore[attr-defined]  # set by one of Trainer's parts
        if not isinstance(datamodule, ImageDataModule):
            if trainer.is_global_zero:
                found = "no DataModule" if datamodule is None else type(datamodule).__name__
                warnings.warn(f"ClassHistogram needs an ImageDataModule to show anything, found {found}", stacklevel=2)
            return
        classes = datamodule.num_classes or 1
        # A site with data of its own sends 0, because the digest is one of its file names and labels.
        has_own_data = getattr(getattr(trainer.strategy, "settings", None), "data", None) == "own"
        digests, sizes = gather_rows(
            trainer, [0 if has_own_data else datamodule.partition_digest(), classes]
        ).T.tolist()
        others = [worker for worker, digest in enumerate(digests) if digests[0] and digest not in (0, digests[0])]
        if others and datamodule.partition != "iid":
            raise ValueError(
                f"workers {others} have other training labels, or another partition, alpha or seed, than worker 0 "
                f"(partition={datamodule.partition!r}): their shards would overlap. Give all workers the same files "
                f"and settings, or partition='iid'"
            )
        # In this hook a joining worker's `world_size` is that of the run's start, which may not exceed its rank.
        row = datamodule.class_histograms(len(digests))[trainer.global_rank]
        widest = int(max(sizes))
        table = gather_rows(trainer, row + [0] * (widest - classes)).long().tolist()
        self.facts = {
            "name": datamodule.name,
            "partition": datamodule.partition,
            "alpha": datamodule.alpha if datamodule.partition == "dirichlet" else None,
            "partition_seed": None if datamodule.partition == "iid" else datamodule.partition_seed,
            "class_names": None if datamodule.class_names is None else list(datamodule.class_names),
            "class_histogram_per_worker": table,
        }
        title = f"{datamodule.name}, partition={datamodule.partition}: training images of each worker"
        names = list(datamodule.class_names or ())
        names += [f"class {number}" for number in range(len(names), widest)] if names else []  # of other workers
        rank_zero_info("\n".join([title, *histogram_table(table, names)]))


def histogram_table(rows: Sequence[Sequence[int]], class_names: Sequence[str]) -> list[str]:
    """Class histograms as lines of text; with more than 20 classes each shows its largest only.

    Example:
        >>> for line in histogram_table([[12, 0, 3], [0, 15, 0]], ["coat", "bag", "shirt"]):
        ...     print(line)
        worker  images  coat  bag  shirt
             0      15    12    .      3
             1      15     .   15      .
    """
    cells = [["worker", "images"]] + [[str(worker), str(sum(row))] for worker, row in enumerate(rows)]
    if len(class_names) > MOST_COLUMNS:
        cells[0] += ["classes", "largest class"]
        for line, row in zip(cells[1:], rows, strict=True):
            largest = max(range(len(row)), key=row.__getitem__)
            line += [str(sum(count > 0 for count in row)), f"{class_names[largest]} ({row[largest]})"]
    elif class_names:
        cells[0] += class_names
        for line, row in zip(cells[1:], rows, strict=True):
            line += [str(count) if count else "." for count in row]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return ["  ".join(cell.rjust(width) for cell, width in zip(line, widths, strict=True)) for line in cells]
