"""Compares the run that is resumed with today's folder and options: it adapts, tells what follows, or refuses.

Every refusal ends with a command that works.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from omegaconf import DictConfig, OmegaConf, open_dict
from torch.nn import Module

from lightning_decgan.data import ImageDataModule
from lightning_decgan.data.base import names_of_classes
from lightning_decgan.data.folder.left_out import listed
from lightning_decgan.gan.networks.r3gan import halve_as_in
from lightning_decgan.gan_trainer.options.advice import Advice, resume_command
from lightning_decgan.gan_trainer.options.presets import TRANSLATE
from lightning_decgan.gan_trainer.options.recipe import AUGMENTED_PASSES, images_a_step
from lightning_decgan.gan_trainer.options.stored_run import stored_options, trained_steps
from lightning_decgan.gan_trainer.runs.embedded import CLASSES_KEY, SPLIT_KEY, TABLE_KEY
from lightning_decgan.gan_trainer.runs.image_record import ImageRecord, contents_of, match_classes
from lightning_decgan.gan_trainer.runs.migration import has_other_split, stored_classes, upgrade
from lightning_decgan.gan_trainer.runs.trained import version_advice
from lightning_decgan.launch.description import Launch
from lightning_decgan.launch.journal import Note
from lightning_decgan.strategy.checkpoints.format import CheckpointError, lacks_shards, shard_path, verify
from lightning_decgan.utils.damage import is_damaged_file
from lightning_decgan.utils.errors import UsageError, one_line

_MORE_STEPS = {"steps": "+2000"}


class Changes:
    """What differs between a configuration with a `ckpt_path` and the run that has saved that checkpoint.

    The methods are called in the order in which they stand here. `settle` calls those up to `follow_length`, which may
    change the configuration, and `make_run` calls the others.

    Attributes:
        lines: what was found and what follows, for the user.
        has_other_images: whether scores mean something else than they did.
        earlier_split: the digest of the split that the run has had before, if it was another.
    """

    def __init__(self, config: DictConfig, typed: Mapping[str, str]) -> None:
        self._config, self._path = config, str(config.ckpt_path)
        if not Path(self._path).is_file():
            raise UsageError(f"ckpt_path must be a checkpoint to go on from, found no {self._path}")
        self._advice = Advice.of(typed, self._path, config.data)
        self._steps = trained_steps(self._path)
        self._content = torch.load(self._path, map_location="cpu", weights_only=True, mmap=True)
        self._record = ImageRecord.read(self._content)
        self._options = stored_options(self._path)
        with open_dict(config):
            self.lines = upgrade(config, self._content)
        self.has_other_images, self.earlier_split = False, ""

    def check_length(self) -> None:
        """Refuse a run that would end before it begins."""
        # A worker that has died in the last validation is started again with all steps done.
        is_again = Launch.read().journal.has(Note.RUN_FOLDER, os.environ.get("LOCAL_RANK", "0"))
        if self._steps >= self._config.steps and not is_again:
            raise UsageError(
                f"steps must be more than the {self._steps} done before, found {self._config.steps}; to train longer:"
                f" {self._advice.again(_MORE_STEPS)}"
            )

    def check_folder(self) -> None:
        """Refuse a folder of images that is gone, and look for it nearby. Forget how its classes were ordered."""
        if (root := self._advice.root) is None:
            return
        if "data.class_order" not in self._advice.typed:  # they may have been renamed once more
            with open_dict(self._config):
                self._config.data.pop("class_order", None)
        if os.path.exists(os.path.expanduser(root)):
            return
        missing = f"data.root must be the run's images, found no {root}"
        if moved := next(self._folders_with_the_files(Path(root)), None):
            raise UsageError(f"{missing}; they seem to be in {moved}: {self._advice.again({'data.root': moved})}")
        raise UsageError(f"{missing}; say where they are now: {self._advice.again({'data.root': 'FOLDER'})}")

    def _folders_with_the_files(self, root: Path) -> Iterator[Path]:
        names = self._record.files if self._record else self._content.get(CLASSES_KEY)
        for parent in (Path.cwd(), root.parent) if names else ():
            with suppress(OSError):
                yield from (each for each in sorted(parent.iterdir()) if all((each / name).exists() for name in names))

    def follow_classes(self, data: Any) -> list[int] | None:
        """Return the `class_order` that gives the classes of this data their old numbers, if they have others now."""
        now = names_of_classes(data)
        before = stored_classes(self._content, now if contents_of(data) else ())
        if not before or self._config.get("num_classes") is None or getattr(data, "download", False):
            return None
        if not now and contents_of(data) is None:  # a DataModule may learn its classes when it is set up
            return None
        if TABLE_KEY in self._content:
            self._tell_new_classes(before, now)
            return None
        if len(before) != len(now):
            command = self._advice.new_run({"init_from": self._path, **self._count_if_typed(now)}, ["num_classes"])
            raise UsageError(
                f"the run has {len(before)} classes ({listed(before)}), found {len(now)} ({listed(now) or 'none'});"
                f" to begin a new run with its weights: {command}"
            )
        if contents_of(data) is None or self._advice.root is None:  # a subclass may not take `class_order`
            self._check_numbers(before, now)
            return None
        if "data.class_order" in self._advice.typed:
            return None
        found = match_classes(before, self._record, data)
        if None in found:
            raise self._unclear_classes(before, now, found)
        order = [number for number in found if number is not None]
        if renamed := [f"{old} is now {now[new]}" for old, new in zip(before, order, strict=True) if old != now[new]]:
            self.lines.append(f"classes: {listed(renamed)}; each keeps what it has learned")
        return None if order == sorted(order) else order

    def _count_if_typed(self, names: Sequence[str]) -> dict[str, int]:
        """Return the new number of classes for a command that does not count them by itself."""
        is_recipe = self._advice.has_recipe or (self._advice.root and not self._advice.earlier)
        return {"num_classes": len(names)} if names and not is_recipe else {}

    def _tell_new_classes(self, before: Sequence[str], now: Sequence[str]) -> None:
        new, gone = [name for name in now if name not in before], [name for name in before if name not in now]
        if new and gone:
            self.lines.append(
                f"sites share classes by name, so {listed(new)} begins untrained, and {listed(gone)} stays as it is; if"
                " you have renamed it, give it its old name to go on with it"
            )

    def _check_numbers(self, before: Sequence[str], now: Sequence[str]) -> None:
        """Refuse classes that have changed places, in data whose order cannot be set."""
        if moved := [name for name, other in zip(before, now, strict=True) if name != other and name in now]:
            raise UsageError(
                f"class {moved[0]} has another number than when {self._path} was saved: let the classes be"
                f" {listed(before)} again, found {listed(now)}; or to begin a new run with its weights:"
                f" {self._advice.new_run({'init_from': self._path})}"
            )

    def _unclear_classes(self, before: Sequence[str], now: Sequence[str], found: Sequence[int | None]) -> UsageError:
        free = iter(number for number in range(len(now)) if number not in found)
        guess = [next(free) if number is None else number for number in found]
        pairs = [f"{before[old]} is now {now[guess[old]]}" for old, number in enumerate(found) if number is None]
        order = f"[{','.join(map(str, guess))}]"
        return UsageError(
            "neither names nor files tell which class is which. data.class_order says it: for each of the run's classes"
            f" ({listed(before)}), its number among today's ({listed(now)}), from 0. If {listed(pairs)}:"
            f" {self._advice.again({'data.class_order': order})}"
        )

    def follow_length(self, data: Any) -> None:
        """Augment a run that has become long enough for it, unless the user has decided that."""
        if (now := ImageRecord.of(data)) is None:
            return
        config, advice, images_before = self._config, self._advice, (self._record or now).count
        is_decided = not {"model.augment", "~model.augment"}.isdisjoint({*advice.earlier, *advice.typed})
        passes = _passes(config, now.count)
        if is_decided or OmegaConf.select(config, "model.augment", default="") is not None or passes < AUGMENTED_PASSES:
            return
        if self._options and _passes(self._options, images_before) >= AUGMENTED_PASSES:
            return  # the run was that long from its start
        reason = f"the run now sees each image {math.floor(passes)} times"
        if advice.has_recipe and self._options:
            with open_dict(config):
                config.model.augment = TRANSLATE
            self.lines.append(f"{reason}, so it shifts them at random: model.augment={TRANSLATE}; null turns that off")
        else:
            self.lines.append(
                f"{reason}: model.augment={TRANSLATE} keeps the discriminator from learning them by heart"
            )

    def check_networks(self, model: Module) -> None:
        """Refuse a checkpoint that these networks or these workers cannot go on from."""
        if not getattr(model, "strict_loading", True):
            return
        older = version_advice(self._content)
        halve_as_in(self._content["state_dict"], model)
        found = {name: tuple(value.shape) for name, value in self._content["state_dict"].items()}
        mine = {name: tuple(value.shape) for name, value in model.state_dict().items()}
        if other := [name for name in mine.keys() | found.keys() if mine.get(name) != found.get(name)]:
            name = min(other)
            raise UsageError(
                f"{self._path} is of other networks than this run's: {name} is {found.get(name, 'missing')} there and"
                f" {mine.get(name, 'missing')} here{older.replace('; install', '; if you changed nothing, install')};"
                f" {self._way_to_other_networks()}"
            )
        try:
            manifest = verify(self._path, self._content) or {}
        except CheckpointError as error:  # of an older version, or altered
            raise UsageError(f"{one_line(error)}{older}") from error
        if manifest.get("workers") == self._config.workers and (problem := self._fault_of_shards(manifest)):
            raise UsageError(
                f"{self._path} cannot be resumed: {problem}, or start from the average with another number of workers:"
                f" {self._advice.again({'workers': self._config.workers - 1 or 2})}"
            )

    def _fault_of_shards(self, manifest: Mapping[str, Any]) -> str:
        """Return what is wrong with the workers' own states, and the cure; "" if they are whole."""
        if lacks_shards(self._path, manifest):
            return "the hidden folder beside it is missing, which has the state of each worker; copy it as well"
        for entry in manifest["shards"]:
            if is_damaged_file(file := shard_path(self._path, entry)):
                return f"its shard {file} is damaged or cut short; copy it again"
        return ""

    def _way_to_other_networks(self) -> str:
        advice = self._advice
        if "resume" in advice.typed:
            return f"a run keeps its networks and their image size, so begin a new one: {advice.new_run()}"
        if self._options:
            return f"to go on with that run's options: {resume_command(self._path, _MORE_STEPS)}"
        shaping = [key for key in advice.typed if key.partition(".")[0] in ("model", "image_size", "channels")]
        return f"to begin a new run with its networks: {advice.new_run({'init_from': self._path}, shaping)}"

    def follow_images(self, make_data: Callable[[], Any]) -> None:
        """Find out whether the images or their split have changed, on a copy of the data that is set up here."""
        self.earlier_split = (self._content.get(SPLIT_KEY) or "").partition(" after ")[2]
        try:
            if not isinstance(data := make_data(), ImageDataModule):
                return
            data.setup("fit")
        except Exception:  # it is yet to be fetched, or needs its Trainer; bad input is refused later
            return
        split, before, now = data.split_digest(), self._record, ImageRecord.of(data)
        last_split = (self._content.get(SPLIT_KEY) or split).partition(" after ")[0]
        is_split_anew = last_split != split or has_other_split(self._config.data, self._content)
        if is_split_anew:
            self.earlier_split = self._content.get(SPLIT_KEY, "")
        self.has_other_images = is_split_anew or bool(before and now and before.digest != now.digest)
        if self.has_other_images:
            counts = f" ({before.count:,} then, {now.count:,} now)" if before and now else ""
            doubt = ", and some validation images may have been trained on" if is_split_anew else ""
            self.lines.append(
                f"the images, their names or their split have changed{counts}: scores and best.ckpt begin anew{doubt}"
            )
        if before and now and before.is_grey and not now.is_grey and data.channels == 1:
            self.lines.append(
                f"the new images are made grey, as the networks are; for colours: {self._advice.new_run()}"
            )


def _passes(options: DictConfig, images: int) -> float:
    """Return how often a run with these options sees each image."""
    return float(options.steps * images_a_step(options.data.get("batch_size", 1), options.workers) / images)
