"""Pictures of what a generator makes while it trains: a PNG grid in a folder, and the same image in the logger."""

from __future__ import annotations

import io
import math
import random
import unicodedata
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image, ImageDraw, ImageFont
from torch import Tensor

from lightning_decgan.callbacks.batches import Every, training_batches
from lightning_decgan.compat.lightning_api import Callback, LightningModule, Trainer
from lightning_decgan.data.base import ImageDataModule, names_of_classes
from lightning_decgan.gan import DecentralizedGANModule
from lightning_decgan.gan.batches import real_samples
from lightning_decgan.gan.sampling import evaluating, seeded
from lightning_decgan.utils.checks import check_integer
from lightning_decgan.utils.files import write_bytes_atomically
from lightning_decgan.utils.random_state import restored_random_state

VISIBLE_SIDE_PIXELS = 48
"""Images smaller than this are enlarged by a whole factor until they are at least this big."""

GAP_PIXELS, GAP_VALUE = 2, 96

MOST_NAMED_ROWS = 20
"""Classes that have a row of their own."""

_MOST_NAME_LETTERS = 80  # a longer name would widen every row of a picture

REAL, LEGEND = "real.png", "legend.txt"
"""Beside the grids: the sheet of real images, and the names for which pictures have numbers."""

type Sampler = Callable[[LightningModule, int], Tensor]
"""`sample(pl_module, n) -> (n, C, H, W)` with values in [-1, 1]."""


def image_grid(images: Tensor, columns: int = 8) -> Tensor:
    """Lays images out in rows; small ones are enlarged with nearest neighbours so that their pixels are seen.

    Args:
        images: (n, C, H, W) with values in [-1, 1]; values outside are clamped. C is 1 (grey) or 3 (RGB).
        columns: images in a row.

    Returns:
        (C, height, width) of dtype uint8 on the CPU.

    Raises:
        ValueError: if `images` has another shape or no image.

    Example:
        >>> image_grid(torch.zeros(6, 1, 8, 8), columns=3).shape  # 8 pixels become 48; gaps of 2
        torch.Size([1, 102, 152])
    """
    if images.ndim != 4 or images.shape[1] not in (1, 3) or 0 in images.shape:
        raise ValueError(f"images must have the shape (n, 1 or 3, height, width), found {tuple(images.shape)}")
    pixels = images.detach().float().cpu().clamp(-1, 1).add_(1).mul_(127.5).round_().to(torch.uint8)
    factor = math.ceil(VISIBLE_SIDE_PIXELS / max(images.shape[2:]))
    pixels = pixels.repeat_interleave(factor, dim=2).repeat_interleave(factor, dim=3)
    count, channels, height, width = pixels.shape
    columns = min(columns, count)
    rows = math.ceil(count / columns)
    shape = (rows * columns, channels, height + GAP_PIXELS, width + GAP_PIXELS)
    cells = torch.full(shape, GAP_VALUE, dtype=torch.uint8, device="cpu")  # whatever the default device is
    cells[:count, :, GAP_PIXELS:, GAP_PIXELS:] = pixels
    grid = cells.unflatten(0, (rows, columns)).permute(2, 0, 3, 1, 4).flatten(3, 4).flatten(1, 2)
    return torch.nn.functional.pad(grid, (0, GAP_PIXELS, 0, GAP_PIXELS), value=GAP_VALUE)


def save_png(image: Tensor, path: str | Path) -> Path:
    """Writes a (1 or 3, H, W) uint8 image as PNG, whole or not at all, and makes its folder.

    Example:
        >>> import tempfile
        >>> path = save_png(image_grid(torch.zeros(1, 3, 48, 48)), Path(tempfile.mkdtemp()) / "grid.png")
        >>> Image.open(path).size
        (52, 52)
    """
    buffer = io.BytesIO()
    to_pil(image).save(buffer, format="PNG")
    return write_bytes_atomically(path, buffer.getvalue())


def to_pil(image: Tensor) -> Image.Image:
    """A (1 or 3, H, W) uint8 image for Pillow."""
    array = image.permute(1, 2, 0).contiguous().numpy()
    return Image.fromarray(array[:, :, 0] if len(image) == 1 else array)


def _font_file() -> str:
    from matplotlib import get_data_path  # whose font has more alphabets than Pillow's own

    return str(Path(get_data_path(), "fonts/ttf/DejaVuSans.ttf"))


def row_names(names: Sequence[str]) -> tuple[list[str], list[str]]:
    """Names for a picture, and a line of a legend for each that became a number.

    The font lacks some scripts, and those that run from right to left need a library that not every machine has.
    A very long name becomes a number too.

    Example:
        >>> row_names(["кошка", "犬"])
        (['кошка', '#1'], ['in pictures, #1 is 犬'])
    """
    from matplotlib.ft2font import FT2Font

    glyphs = FT2Font(_font_file()).get_charmap()
    shown, legend = [unicodedata.normalize("NFC", name) for name in names], []
    for number, name in enumerate(shown):
        is_unwritable = any(ord(each) not in glyphs or unicodedata.bidirectional(each) in ("R", "AL") for each in name)
        if is_unwritable or len(name) > _MOST_NAME_LETTERS:
            shown[number] = f"#{number}"
            legend.append(f"in pictures, #{number} is {name}")
    return shown, legend


def with_row_names(grid: Tensor, names: Sequence[str]) -> Tensor:
    """Writes a name at the left of each row of a grid, as `row_names` has it.

    Example:
        >>> with_row_names(image_grid(torch.zeros(4, 1, 48, 48), columns=2), ["cat", "dog"]).shape[1]
        102
    """
    font, names = ImageFont.truetype(_font_file(), 13), row_names(names)[0]
    width, height = math.ceil(max(map(font.getlength, names))) + 8, grid.shape[1]
    strip = Image.new("L", (width, height), GAP_VALUE)
    for row, name in enumerate(names):
        place = (4, GAP_PIXELS / 2 + (row + 0.5) * (height - GAP_PIXELS) / len(names))
        ImageDraw.Draw(strip).text(place, name, fill=255, font=font, anchor="lm")
    return torch.cat([torch.from_numpy(np.array(strip)).expand(len(grid), -1, -1), grid], dim=2)


def real_grid(data: ImageDataModule, names: Sequence[str], samples: int, columns: int, seed: int) -> Tensor:
    """A grid of training images; with names, a row for each class. Places for which there is no image stay empty."""
    images = data.train_dataset
    order = np.random.default_rng(seed).permutation(len(images))

    def image(index: int) -> Tensor:
        item = images[index]
        return real_samples(item, must_be_images=False) if isinstance(item, Mapping) else item[0]

    if not names:
        return image_grid(torch.stack([image(index) for index in order[:samples].tolist()]), columns)
    columns, labels = min(columns, math.ceil(samples / len(names))), data.labels("train").numpy()[order]
    cells = torch.full((len(names), columns, *image(0).shape), GAP_VALUE / 127.5 - 1, device="cpu")
    for label in range(len(names)):
        for column, index in enumerate(order[labels == label][:columns].tolist()):
            cells[label, column] = image(index)
    return with_row_names(image_grid(cells.flatten(0, 1), columns), names)


@contextmanager
def undisturbed(module: LightningModule, seed: int) -> Iterator[None]:
    """Eval mode, no gradients, and random numbers of `seed`; afterwards everything is as it was."""
    with restored_random_state(module.device), torch.no_grad(), seeded(seed, module.device), evaluating(module):
        random.seed(seed)
        np.random.seed(seed % 2**32)  # truncated latents come from SciPy, which draws from NumPy
        yield


@contextmanager
def validated(module: LightningModule, callbacks: Sequence[Any]) -> Iterator[None]:
    """The moving average that was validated, if one of these callbacks, a `WeightAveraging`, has taken it back."""
    averages = [each for each in callbacks if hasattr(each, "_swap_models") and each._average_model is not None]
    for average in averages:
        average._swap_models(module)
    try:
        yield
    finally:
        for average in averages:
            average._swap_models(module)


def check_sampler(caller: str, pl_module: LightningModule, sample: Sampler | None) -> None:
    """Raises unless there is something to draw images from.

    Example:
        >>> check_sampler("SampleGrid", LightningModule(), None)
        Traceback (most recent call last):
        TypeError: SampleGrid needs a module with a method sample(n), found LightningModule without one; give \
SampleGrid(sample=...) a function sample(pl_module, n) -> images in [-1, 1]
    """
    if sample is None and not callable(getattr(pl_module, "sample", None)):
        raise TypeError(
            f"{caller} needs a module with a method sample(n), found {type(pl_module).__name__} without one; "
            f"give {caller}(sample=...) a function sample(pl_module, n) -> images in [-1, 1]"
        )


def conditions_of(pl_module: LightningModule, batch: Any) -> Tensor | None:
    """What `draw` needs to make images like those of a batch: its labels, or the generator's inputs; else None."""
    if not isinstance(pl_module, DecentralizedGANModule):
        return None
    if _translates(pl_module):
        return pl_module.generator_input(batch)
    return None if pl_module.num_classes is None else pl_module.real_labels(batch)


def _translates(module: LightningModule) -> bool:
    """Whether the module is a GAN whose generator takes an input, and which has no way to sample without one."""
    return isinstance(module, DecentralizedGANModule) and module._takes_input and not _has_own_sampling(module)


def _has_own_sampling(gan: DecentralizedGANModule) -> bool:
    own = (getattr(getattr(gan, name), "__func__", None) for name in ("sample", "render"))
    return [*own] != [DecentralizedGANModule.sample, DecentralizedGANModule.render]


def draw(pl_module: LightningModule, n: int, sample: Sampler | None, labels: Tensor | None = None) -> Tensor:
    """Images from the function given, otherwise from the module's own method, with these labels or inputs if any."""
    if sample is not None:
        return sample(pl_module, n)
    module: Any = pl_module
    if labels is None:
        return module.sample(n)
    return module.translate(labels) if _translates(module) else module.sample(n, labels=labels)


class SampleGrid(Callback):
    """Draws a grid of generated images at every validation, always from the same latents or inputs.

    A validation's grid shows the consensus, as in `step-000400-consensus.png`, and a grid between batches shows worker
    0's own model. TensorBoard has them under `samples/`. A conditional GAN with at most 20 named classes gets a row for
    each. `real.png` shows the images of an `ImageDataModule` as the networks get them. FSDP is not supported.

    Args:
        every_n_steps: also draw after this many training batches, which delays worker 0; 0: never.
        samples: images in a grid.
        columns: images in a row.
        seed: of the latent points.
        sample: `sample(pl_module, n) -> (n, C, H, W)` with values in [-1, 1]; default: `pl_module.sample(n)`.
        dirpath: folder of the pictures; default: `samples` in the logger's folder or the Trainer's default_root_dir.
    """

    own_attributes = ("_conditions", "_has_seen_batch")

    def __init__(
        self,
        every_n_steps: int = 0,
        samples: int = 64,
        columns: int = 8,
        seed: int = 0,
        sample: Sampler | None = None,
        dirpath: str | Path | None = None,
    ) -> None:
        super().__init__()
        self.every_n_steps = check_integer("every_n_steps", every_n_steps, 0)
        self.samples = check_integer("samples", samples, 1)
        self.columns = check_integer("columns", columns, 1)
        self.seed = check_integer("seed", seed, 0)
        self.sample = sample
        self.dirpath = self._folder = None if dirpath is None else Path(dirpath)
        self.last_path: Path | None = None
        self._every = Every(self.every_n_steps)
        self._conditions: Tensor | None = None  # of the first batch, if the generator needs more than a class
        self._has_seen_batch = False

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Checks that there is something to draw from, and settles the folder (rank 0 tells it to everybody)."""
        check_sampler("SampleGrid", pl_module, self.sample)
        self._folder, self._every = self.dirpath, Every(self.every_n_steps)
        self._conditions, self._has_seen_batch = None, False
        if self.dirpath is None:
            # Both are broadcasts: all ranks must come by here, so it cannot wait for the first grid.
            folder, logger = Path(trainer.log_dir or trainer.default_root_dir), trainer.logger
            if logger is not None and getattr(logger, "log_dir", None) is None:  # it has one folder for all runs
                folder = folder / str(logger.name) / str(logger.version)
            self._folder = Path(trainer.strategy.broadcast(str(folder)), "samples")  # of this run; the next has another

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Draws training images that are picked at random; a row for each class, if there are few."""
        data = trainer.datamodule  # type: ignore[attr-defined]
        if not trainer.is_global_zero or not isinstance(data, ImageDataModule) or self._folder is None:
            return
        names = names_of_classes(data)
        if not 1 < len(names) <= MOST_NAMED_ROWS:
            names = ()
        try:
            with undisturbed(pl_module, self.seed):  # a data set may augment with random numbers
                grid = real_grid(data, names, self.samples, self.columns, self.seed)
        except (AttributeError, LookupError, TypeError, ValueError) as error:  # a subclass may keep anything
            warnings.warn(f"no sheet of real images can be made of {type(data).__name__}: {error}", stacklevel=2)
        else:
            save_png(grid, self._folder / REAL)
        if legend := row_names(names)[1]:
            write_bytes_atomically(self._folder / LEGEND, "".join(f"{line}\n" for line in legend).encode())

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *arguments: Any) -> None:
        """Draws the worker's own model each `every_n_steps` batches."""
        if self.every_n_steps and arguments:
            self._keep_conditions(pl_module, batch=arguments[1])
        if self.every_n_steps and self._every.has_passed(training_batches(trainer)):
            self._draw(trainer, pl_module)

    def on_validation_batch_end(
        self,
        trainer: Trainer,
        pl_module: LightningModule,
        outputs: Any,
        batch: Any,
        batch_idx: int,
        dataloader_idx: int = 0,
    ) -> None:
        """Keeps the generator's inputs of the first batch, if it takes any."""
        self._keep_conditions(pl_module, batch)

    def _keep_conditions(self, gan: LightningModule, batch: Any) -> None:
        if self._has_seen_batch or self.sample is not None or not isinstance(gan, DecentralizedGANModule):
            return
        self._has_seen_batch = True
        if _has_own_sampling(gan) or not (gan._takes_input or gan._has_own_labels):
            return
        with undisturbed(gan, self.seed):  # an input may be made at random, as a mask is
            found = conditions_of(gan, batch)
        if found is not None and (gan._takes_input or found.ndim > 1):
            self._conditions = found[: self.samples].to("cpu", copy=True)

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Draws the model that was validated; in Lightning's sanity check: the model before training."""
        is_consensus = getattr(trainer.strategy, "evaluate", "local") != "local"
        with validated(pl_module, trainer.callbacks):  # type: ignore[attr-defined]  # set by one of Trainer's parts
            self._draw(trainer, pl_module, is_consensus)

    def _draw(self, trainer: Trainer, pl_module: LightningModule, is_consensus: bool = False) -> None:
        if not trainer.is_global_zero:
            return
        worker = getattr(trainer.strategy, "worker", None)  # None: all workers have the same model
        shown = "consensus" if is_consensus else "model" if worker is None else f"worker-{worker}"
        names = _named_classes(pl_module, trainer.datamodule) if self.sample is None else {}  # type: ignore[attr-defined]
        with undisturbed(pl_module, self.seed):
            if self._conditions is not None:
                grid = image_grid(draw(pl_module, len(self._conditions), None, self._conditions), self.columns)
            elif 0 < len(names) <= MOST_NAMED_ROWS:
                columns = min(self.columns, math.ceil(self.samples / len(names)))
                labels = torch.tensor([*names] * columns, device="cpu") if pl_module.class_table is not None else None
                images = draw(pl_module, columns * len(names), None, labels).unflatten(0, (columns, -1)).transpose(0, 1)
                grid = with_row_names(image_grid(images.flatten(0, 1), columns), [*names.values()])
            else:
                grid = image_grid(draw(pl_module, self.samples, self.sample), self.columns)
        step = training_batches(trainer)
        assert self._folder is not None
        self.last_path = save_png(grid, self._folder / f"step-{step:06d}-{shown}.png")
        for logger in trainer.loggers:
            _log_image(logger, f"samples/{shown}", grid, step)


def _named_classes(module: LightningModule, data: Any) -> dict[int, str]:
    """The classes of a GAN and their names; none unless all have a name."""
    if not isinstance(module, DecentralizedGANModule):
        return {}
    if (table := module.class_table) is not None:
        has_groups = any(site.groups for site in table.trained())
        return {} if has_groups else {slot: table.names[slot] for slot in table.shares()}
    names = names_of_classes(data)
    return dict(enumerate(names)) if module.num_classes == len(names) else {}


def _log_image(logger: Any, name: str, image: Tensor, step: int) -> None:
    """Sends a picture to those loggers that take some."""
    experiment: Any = getattr(logger, "experiment", None)
    if hasattr(experiment, "add_image"):  # TensorBoard
        experiment.add_image(name, image, step)
    elif hasattr(logger, "log_image"):  # W&B
        logger.log_image(name, [to_pil(image)], step)
    elif hasattr(experiment, "log_image") and hasattr(logger, "run_id"):  # MLflow
        experiment.log_image(logger.run_id, to_pil(image), key=name, step=step)
    elif hasattr(experiment, "log_image"):  # Comet
        experiment.log_image(to_pil(image), name=name, step=step)
