"""Makes a model of a checkpoint of `decgan train`.

A checkpoint carries the options of its model and data as YAML text, so that it can be moved to another machine and
sampled there. That text names classes, which run code: only those of this package and of torch.optim are made, unless
the user says that the file can be trusted. Nothing is unpickled.
"""

from __future__ import annotations

import copy
import os
import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
import yaml  # type: ignore[import-untyped]
from omegaconf import OmegaConf
from torch import Tensor, nn
from torch.nn.utils import parametrize

from lightning_decgan.compat.hydra_api import instantiate
from lightning_decgan.data import ImageDataModule
from lightning_decgan.data.base import names_of_classes
from lightning_decgan.data.class_table import ClassTable
from lightning_decgan.gan import DecentralizedGANModule, ProjectedDiscriminator
from lightning_decgan.gan.calls import accept_flat_latents
from lightning_decgan.gan.sampling import in_proportion, taking_turns
from lightning_decgan.gan_trainer.runs.embedded import (
    CLASSES_KEY,
    KEY,
    SITE_KEY,
    SPLIT_KEY,
    TABLE_KEY,
    VERSION_KEY,
    read_checkpoint,
)
from lightning_decgan.gan_trainer.runs.folder import SMALL_GENERATOR, find_checkpoint
from lightning_decgan.gan_trainer.runs.image_record import ImageRecord
from lightning_decgan.gan_trainer.runs.migration import releases_with_number
from lightning_decgan.strategy.checkpoints import format as shards
from lightning_decgan.utils.errors import UsageError, one_line
from lightning_decgan.utils.files import import_from_here
from lightning_decgan.version import __version__


@dataclass(frozen=True)
class TrainedModel:
    """A model made of a checkpoint.

    Attributes:
        model: with the checkpoint's weights (the consensus), in eval mode, on the CPU.
        config: `{"model": ..., "data": ...}` as it was trained.
        path: of the checkpoint.
        shards: of a decentralized run: how to find each worker's own state, by rank; else empty.
        split: `ImageDataModule.split_digest` of the data that it was trained on; None where nobody knows.
        class_names: what the data calls its classes; numbered where it does not say.
        site: which of the sites in the model's `class_table` has written the checkpoint.
        images: what the checkpoint remembers of a folder's images.
    """

    model: DecentralizedGANModule
    config: dict[str, Any]
    path: Path
    shards: list[dict[str, Any]] = field(default_factory=list)
    split: str | None = None
    class_names: list[str] = field(default_factory=list)
    site: str | None = None
    images: ImageRecord | None = None

    @property
    def classes(self) -> list[int]:
        """The label that the model is given for each of `class_names`. Slots that no site has trained are left out."""
        table = self.model.class_table
        return [*(range(self.model.num_classes or 0) if table is None else table.shares())]

    def labels_of_site(self, site: str, samples: int) -> Tensor:
        """The classes of one site in turn; raises a UsageError if there is no such site."""
        return torch.tensor(self.table("--site", site).draw(samples, site), device="cpu")

    def table(self, flag: str, site: str | None = None) -> ClassTable:
        """The table of classes, which this flag needs; raises a UsageError if there is none, or it lacks the site."""
        if self.model.class_table is None:
            raise UsageError(
                f"{flag} needs a GAN with classes of decgan run train FOLDER, found another in {self.path}"
            )
        try:
            self.model.class_table.trained(site)
        except ValueError as error:
            raise UsageError(f"--{error}") from error
        return self.model.class_table

    def labels_like(self, data: ImageDataModule, part: str, samples: int) -> Tensor | None:
        """Classes that are mixed as in a part of the data, for scores; None: all in turn."""
        table, names = self.model.class_table, names_of_classes(data)
        if table is None:
            has_labels = self.model.num_classes is not None and data.groups is None  # groups are of one size
            return taking_turns(in_proportion(data.labels(part), samples)) if has_labels else None
        if names and not any(site.groups for site in table.trained(self.site)):
            return torch.tensor([*map(self.label, names)], device="cpu")[in_proportion(data.labels(part), samples)]
        return torch.tensor(table.draw(samples, self.site), device="cpu")

    def label(self, name: str | None) -> int | None:
        """The number of a class, from its name or that number; None stays None: all classes in turn.

        Raises:
            UsageError: if there is no such class.
        """
        if name is None:
            return None
        if self.model.num_classes is None:
            raise UsageError(f"--class needs a conditional GAN, found one without classes in {self.path}")
        # An umlaut is one character or, in the names of folders that a Mac has packed, two.
        typed, *names = (unicodedata.normalize("NFC", each) for each in (name, *self.class_names))
        if typed in names:
            return self.classes[names.index(typed)]
        if name.isdecimal() and int(name) < len(self.classes):
            return self.classes[int(name)]
        raise UsageError(f"--class must be one of {', '.join(self.class_names)}, found {name}")

    def without_training(self) -> dict[str, Any]:
        """A checkpoint with the averaged generator alone, in half precision: a small file to give away."""
        generator = {f"generator.{name}": value for name, value in _averaged(self.model).state_dict().items()}
        half = {name: value.half() if value.is_floating_point() else value for name, value in generator.items()}
        options = copy.deepcopy(self.config)
        data = {name: value for name, value in options["data"].items() if name != "root"}
        options["data"] = {name: value for name, value in data.items() if not os.path.isabs(str(value))}
        if isinstance(self.model.discriminator, ProjectedDiscriminator):
            options["model"]["discriminator"].pop("weights", None)  # a file on this machine, which only training reads
        text = yaml.safe_dump(options, sort_keys=False)
        about: dict[str, Any] = {
            KEY: text,
            VERSION_KEY: __version__,
            CLASSES_KEY: self.class_names,
            SPLIT_KEY: self.split,
        }
        if self.model.class_table is not None:
            about |= {TABLE_KEY: self.model.class_table.state_dict(), SITE_KEY: self.site}
        return {**about, "state_dict": half}

    def worker_models(self) -> Iterator[tuple[int, DecentralizedGANModule]]:
        """Each worker's number and the model with its own weights: one and the same model, loaded anew.

        Raises:
            UsageError: if the checkpoint has no shards, or one of them is missing, altered or of other networks.
        """
        if not self.shards:
            raise UsageError(
                "--per-worker needs a checkpoint of several decentralized workers (of a fixed number, at equal pace:"
                f" other runs save one model), found {self.path}"
            )
        return (self._load_worker(int(entry.get("worker", rank)), entry) for rank, entry in enumerate(self.shards))

    def _load_worker(self, worker: int, entry: dict[str, Any]) -> tuple[int, DecentralizedGANModule]:
        try:
            own = shards.open_shard(self.path, entry)["checkpoint"]["state_dict"]
            self.model.load_state_dict({**self.model.state_dict(), **own})  # it lacks what is the same in all workers
        except (OSError, LookupError, TypeError, RuntimeError) as error:
            raise UsageError(f"worker {worker} of {self.path} cannot be read: {one_line(error)}") from error
        return worker, self.model


def load_trained(run: str | Path, *, trust_targets: bool = False) -> TrainedModel:
    """Makes the model of a run of `decgan train`.

    Args:
        run: its folder, for the last checkpoint, or a `.ckpt` file.
        trust_targets: make classes of any package that the checkpoint names.

    Raises:
        UsageError: if there is no such file, it is no such checkpoint, it has been altered, it names classes that are
            not trusted, or its weights do not fit its options.

    Example:
        >>> load_trained("/nowhere")
        Traceback (most recent call last):
        lightning_decgan.utils.errors.UsageError: /nowhere must be a run's folder or a checkpoint, found no /nowhere
    """
    path = find_checkpoint(Path(run))
    content, config = read_checkpoint(path, trust_targets)
    if trust_targets:
        import_from_here()
    try:
        manifest = shards.verify(path, content) or {"shards": []}
        model = instantiate(OmegaConf.create(config["model"]))
        weights = content["state_dict"]
        if all(name.startswith("generator.") for name in weights):  # of `TrainedModel.without_training`
            model.generator.load_state_dict({name.removeprefix("generator."): value for name, value in weights.items()})
            model.ema_generator = None  # the file has the average in its place
        else:
            model.load_state_dict(weights)
        names = content.get(CLASSES_KEY) or [f"class {label}" for label in range(model.num_classes or 0)]
        if TABLE_KEY in content:
            table = model.class_table = ClassTable.from_state(content[TABLE_KEY])
            names = [table.names[slot] for slot in table.shares()]
        split, site = content.get(SPLIT_KEY), content.get(SITE_KEY)
        images = ImageRecord.read(content)
        return TrainedModel(model.eval(), config, path, list(manifest["shards"]), split, names, site, images)
    except Exception as error:  # what a file says may be refused in any way
        raise UsageError(f"no model can be made of {path}: {one_line(error)}{version_advice(content)}") from error


def version_advice(checkpoint: Mapping[str, Any]) -> str:
    """The end of an error message that names the version which saved a checkpoint; "" if that is this one or unknown.

    Example:
        >>> version_advice({"decgan_version": "9.0.0"})
        '; install lightning_decgan 9.0.0, which saved it'
        >>> version_advice({"decgan_version": "0.1.0"})
        '; install lightning_decgan 0.2.0 or 0.3.0, whichever saved it'
        >>> version_advice({"decgan_version": __version__}), version_advice({})
        ('', '')
    """
    saved_by = checkpoint.get(VERSION_KEY, __version__)
    if saved_by == __version__:
        return ""
    releases = releases_with_number(str(saved_by))
    return f"; install lightning_decgan {' or '.join(releases)}, {'whichever' if releases[1:] else 'which'} saved it"


def load_generator(run: str | Path = SMALL_GENERATOR, *, trust_targets: bool = False) -> nn.Module:
    """Load the averaged generator of a run of `decgan train`, in evaluation mode.

    Args:
        run: the run's folder, a checkpoint, or a `.ckpt` of `decgan export`; by default a small generator of clothes.
        trust_targets: allow classes of any package that the checkpoint names.

    Returns:
        A module that maps latents and, if it has ``num_classes``, classes to images in [-1, 1]. ``class_names`` names
        the classes. After `decgan run train FOLDER`, ``class_shares`` gives the sites' proportions, in which it draws
        if it is called without classes.

    Raises:
        UsageError: the run cannot be loaded.

    Example:
        >>> generator = load_generator()
        >>> generator(torch.randn(2, generator.latent_dim), torch.tensor([5, 8])).shape  # a sandal and a bag
        torch.Size([2, 1, 28, 28])
        >>> generator.class_names[8]
        'bag'
    """
    trained = load_trained(run, trust_targets=trust_targets)
    return generator_of(trained.model, trained.class_names)


def generator_of(model: DecentralizedGANModule, class_names: Sequence[str] = ()) -> nn.Module:
    """A copy of a model's averaged generator for use without the model."""
    generator = copy.deepcopy(_averaged(model)).eval().requires_grad_(False)
    for layer in list(generator.modules()):
        for name in list(getattr(layer, "parametrizations", ())):
            parametrize.remove_parametrizations(layer, name)
    for name in ("latent_dim", "num_classes"):  # networks of one's own may lack these, or have properties
        if getattr(generator, name, "") != getattr(model, name):
            setattr(generator, name, getattr(model, name))
    if not hasattr(generator, "class_names"):
        vars(generator)["class_names"] = [*class_names][: model.num_classes or 0]
    accept_flat_latents(generator)
    return generator if model.class_table is None else TrainedClasses(generator, model.class_table).eval()


class TrainedClasses(nn.Module):
    """A generator whose classes are those that sites have trained, numbered from 0, without the unused slots."""

    slots: Tensor
    class_shares: Tensor

    def __init__(self, generator: Any, table: ClassTable) -> None:
        super().__init__()
        shares = table.shares()
        self.generator, self.latent_dim, self.num_classes = generator, generator.latent_dim, len(shares)
        self.class_names = [table.names[slot] for slot in shares]
        self.register_buffer("slots", torch.tensor([*shares], device=None))
        self.register_buffer("class_shares", torch.tensor([*shares.values()], device=None))

    def forward(self, latent: Tensor, labels: Tensor | None = None) -> Tensor:
        """Images of these classes; without any, of classes that are drawn at random by their shares."""
        if labels is None:
            labels = self.class_shares.multinomial(len(latent), replacement=True)
        return self.generator(latent, self.slots[labels])


def _averaged(model: DecentralizedGANModule) -> nn.Module:
    return model.generator if model.ema_generator is None else model.ema_generator
