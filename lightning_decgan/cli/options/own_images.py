"""`decgan train data=FOLDER`: looks at the images, and gives Hydra the recipe that `recipe.py` chooses for them."""

from __future__ import annotations

import os
import shlex
import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hydra.core.config_store import ConfigStore
from hydra.core.override_parser.overrides_parser import OverridesParser
from omegaconf import OmegaConf

from lightning_decgan.cli.arguments import UsageError, as_usage_error, usable_cores
from lightning_decgan.cli.options.conf_folder import config_dir
from lightning_decgan.cli.options.joining import ALL_LAYERS, SHARED, RunOffer
from lightning_decgan.cli.options.recipe import Folder, choose, size_for
from lightning_decgan.cli.options.words import asks_for_sweep, nearest, own_folders
from lightning_decgan.cli.run_folder.runs import holds_run, leaves, path_option
from lightning_decgan.launch.invitation import is_open_run
from lightning_decgan.utils.checks import check_integer

if TYPE_CHECKING:
    from lightning_decgan.cli.options.pretrained import Pretrained
    from lightning_decgan.data.folder.contents import Contents

RECIPE = "own_images"
PATCHES = "model.discriminator.patches"
LEAST_IMAGES, LEAST_IMAGES_A_CLASS = 64, 20
_MOST_CLASSIFIED_IMAGES = 15_000  # with more, training the classifier for the scores would delay the run
_SCORED_IMAGES = 1000  # a score on fewer real images cannot tell which checkpoint is the best
_DECIDING = "image_size", "workers", "batch_size", "steps"  # the recipe's other options depend on these
_TUNED = "model.augment", "model.generator.width", "model.discriminator.width"
SPARE_SLOTS = 96
"""Under `decgan run` the networks have room for at least so many classes of machines that join."""


def with_recipe(words: Sequence[str], offer: RunOffer | None = None) -> tuple[list[str], str]:
    """Puts a recipe in the place of `data=FOLDER`.

    Args:
        words: of the command line.
        offer: of the run that this machine joins.

    Returns:
        The words for Hydra, and what to tell the user: what was found and what was chosen.

    Raises:
        UsageError: if `data` is neither a folder with enough images nor a data set.
    """
    typed = dict(word.lstrip("+").partition("=")[::2] for word in words)
    value = typed.get("data", "")
    known = sorted(path.stem for path in (config_dir() / "data").glob("*.yaml"))
    root = Path(os.path.expanduser(value)).absolute()  # Path's own minds ~photos, where no user has that name
    folders = own_folders(words).values()
    is_own_option = any(Path(folder, "data", f"{value}.yaml").is_file() for folder in folders)
    if not value or "resume" in typed or is_own_option or ((folders or "," in value) and not root.exists()):
        return list(words), ""
    if value in known:
        hint = f"data={value} comes with the package; the folder is data=./{value}"
        return list(words), hint if root.is_dir() else ""
    if not root.exists():
        raise UsageError(
            f"data must be a folder of images or one of {', '.join(known)}, found {value}{nearest(value, known)}"
        )
    if holds_run(root):
        raise UsageError(f"data must be a folder of images, found a run; to go on: {shlex.quote(f'resume={value}')}")
    if "experiment" in typed:
        raise UsageError(
            f"data={value} brings a recipe of its own, found experiment={typed['experiment']} as well; to combine them:"
            f" data=image_folder {shlex.quote(f'data.root={value}')}"
        )
    if offer is not None:  # it is read as the run needs it
        typed |= {name: str(offer.options[name]) for name in ("image_size", "channels") if name in offer.options}
    pretrained = None
    if offer is None and typed.get("init_from", "null") != "null":
        from lightning_decgan.cli.options.pretrained import Pretrained

        path = typed["init_from"].strip("'\"")
        pretrained = Pretrained.read(path.partition(",")[0] if asks_for_sweep(words) else path)
    required = _required_by(pretrained)
    given = {name: _shown(option) for name, option in required.items()} | typed
    folder, lines = look_at(root, given, offer.classes if offer else ())
    options = _choose_here(folder, given) | required
    if typed.get("ckpt_path", "null") != "null":
        stored = _stored_in(typed["ckpt_path"].strip("'\""), folder)
        options = {name: stored.get(name, option) for name, option in options.items()}
    if pretrained and pretrained.has_classes:
        options["num_classes"] = options["num_classes"] or 2
    elif pretrained and folder.classes:
        lines.append("the classes are not used, because the networks of init_from have none")
    groups = "${num_classes}" if folder.classes is None else None
    if is_open_run():
        options |= _for_sites(folder, options["num_classes"], given, offer)
    wanted = typed.get("num_classes", options["num_classes"])
    if wanted not in (None, "null") or "class_slots" in options:
        options.pop(PATCHES, None)  # judges of patches that know the classes teach little but their colours
    if groups and wanted not in (None, "null"):
        lines.append(f"{wanted} groups of similar images take the place of classes")
    values = OmegaConf.create({"data": {"root": path_option(root), "labels": groups is None, "groups": groups}})
    for player in ("generator", "discriminator") if "class_slots" in options else ():
        OmegaConf.update(values, f"model.{player}.num_classes", "${class_slots}", force_add=True)
    callbacks = (offer.callbacks or "no_scores") if offer else "default"
    if typed.get("callbacks", callbacks) == "default" and folder.images > _MOST_CLASSIFIED_IMAGES:
        options["callbacks.fidelity.features.most_images"] = _MOST_CLASSIFIED_IMAGES
    if typed.get("callbacks", callbacks) == "default":
        OmegaConf.update(values, "callbacks.fidelity.min_real_images", _SCORED_IMAGES, force_add=True)
        if not any(word.lstrip("+").startswith("callbacks.fidelity") and "_target_" in word for word in words):
            OmegaConf.update(values, ALL_LAYERS, True, force_add=True)  # the user's own features would refuse it
    if is_open_run() and typed.get("callbacks", callbacks) != "no_scores":
        values.data.name = "images"  # scores are named after the data, and other sites see those names
    overrides = [{"override /data": "image_folder"}, {"override /callbacks": callbacks}]
    for name, option in options.items():
        if not (config_dir() / name).is_dir():
            OmegaConf.update(values, name, option, force_add=True)
        elif name not in typed:
            overrides.append({f"override /{name}": option})
    node = OmegaConf.merge({"defaults": overrides}, values)
    ConfigStore.instance().store(RECIPE, node, "experiment", "_global_")
    of_the_run = (*SHARED, "loss", "lr_schedule") if offer else ()
    of_the_checkpoint = (*required, "model.generator.width", "model.discriminator.width") if pretrained else ()
    chosen = [
        f"{name}={_shown(option)}"
        for name, option in options.items()
        if name not in (*typed, *of_the_checkpoint) and name.split(".")[0] not in of_the_run
    ]
    lines += textwrap.wrap(f"chosen, and yours to set: {' '.join(chosen)}", 100, subsequent_indent="  ")
    return [f"experiment={RECIPE}" if word.startswith("data=") else word for word in words], "\n".join(lines)


def _shown(option: Any) -> str:
    """Return an option's value as one types it."""
    return "null" if option is None else str(option).replace(" ", "").replace("'", "")


def _required_by(pretrained: Pretrained | None) -> dict[str, Any]:
    """Return the options that follow from the networks with which the run begins."""
    if pretrained is None:
        return {}
    options: dict[str, Any] = {**pretrained.shape, "model": pretrained.similar_model}
    if not pretrained.has_classes:
        options["num_classes"] = None
    return options


def _stored_in(checkpoint: str, folder: Folder) -> dict[str, Any]:
    """Return the tuned options as a checkpoint has them, since an earlier release may have chosen others."""
    from lightning_decgan.cli.options.embedded import read_checkpoint

    try:
        stored = dict(leaves(read_checkpoint(Path(os.path.expanduser(checkpoint)), trust_targets=True)[1]))
    except UsageError:  # a file that cannot be resumed is refused later, with the reason
        return {}
    # These are plain values, so nothing that the checkpoint names is called.
    found = {name: stored[name] for name in _TUNED if name in stored} | {PATCHES: bool(stored.get(PATCHES))}
    if (rate := stored.get("model.generator_lr")) is not None and rate == stored.get("model.discriminator_lr"):
        found["lr"] = rate
    if folder.classes is None and "data.groups" in stored:
        found["num_classes"] = stored["data.groups"]
    return found


def _choose_here(folder: Folder, typed: Mapping[str, str]) -> dict[str, Any]:
    """Return the options for this machine that go with the typed ones."""
    import torch

    gpus = 0 if typed.get("trainer") == "cpu" else torch.cuda.device_count() or int(torch.backends.mps.is_available())
    given = {name: int(typed[name]) for name in _DECIDING if typed.get(name, "").isdecimal()}
    if typed.get("strategy") == "single" or is_open_run():  # `decgan run` starts the others
        given["workers"] = 1
    share = os.environ.get("OMP_NUM_THREADS", "") if is_open_run() else ""  # of the cores
    cores = int(share) if share.isdecimal() else usable_cores()
    options = choose(folder, cores, gpus, model=typed.get("model", ""), **given)
    if typed.get("loss", options["loss"]) != options["loss"]:  # the penalty's settings belong to the chosen loss
        return {name: option for name, option in options.items() if not name.startswith("model.penalty")}
    return options


def _for_sites(folder: Folder, classes: int | None, typed: Mapping[str, str], offer: RunOffer | None) -> dict[str, Any]:
    """The options about classes for a run that machines with other pictures can join."""
    if offer is None:
        wanted = typed.get("num_classes", str(classes or 1))
        return {"class_slots": int(wanted) + max(int(wanted), SPARE_SLOTS)} if wanted.isdecimal() else {}
    if "class_slots" not in offer.options:
        return {"num_classes": offer.options.get("num_classes")}
    may_be_same = folder.classes is None and folder.images == offer.images
    return {"num_classes": offer.groups} if may_be_same and offer.groups else {}


def look_at(root: Path, typed: Mapping[str, str], run_classes: Sequence[str] = ()) -> tuple[Folder, list[str]]:
    """What is in a folder, read as the typed options say, also in words for the user."""
    from lightning_decgan.data.base import check_channels
    from lightning_decgan.data.folder.contents import Contents
    from lightning_decgan.data.folder.sources import open_source
    from lightning_decgan.data.folder.survey import glance

    given = {name: int(typed[name]) for name in ("image_size", "channels") if typed.get(name, "").isdecimal()}
    known = ("labels", "value_range", "background", "encoding", "ignore_case")
    choices = {name: _value(typed[f"data.{name}"]) for name in known if f"data.{name}" in typed}
    with as_usage_error(ValueError, OSError, prefix="data: "):
        source = open_source(root)
        # The pixels are kept while all files are looked at, so that they are read once: guess how they are wanted.
        side_pixels, is_colour = glance(source)
        image_size = check_integer("image_size", given.get("image_size", size_for(side_pixels)), 8, 1024)
        contents = Contents(source, image_size, check_channels(given.get("channels", 3 if is_colour else 1)), **choices)
    if len(contents) < LEAST_IMAGES:
        reasons = "".join(f"; {line}" for line in contents.describe() if line.startswith("left out"))
        raise UsageError(
            f"data must have at least {LEAST_IMAGES} images, better thousands, found {len(contents)} in {root}{reasons}"
        )
    classes, lines = _classes(contents, is_asked_for="labels" in choices)
    names = [*(contents.class_names or ())]
    is_wanted = is_open_run() and choices.get("labels")
    if classes is None and names and (is_wanted or not {*names}.isdisjoint(run_classes)):
        # A single class, or classes of few images, are worth keeping where other sites have more.
        classes, lines = len(names), [*contents.describe(), *[f"1 class: {names[0]}"] * (len(names) == 1)]
    return Folder(len(contents), contents.side_pixels, contents.is_grey, classes), lines


def _value(text: str) -> Any:
    """A value of the command line as Hydra will read it; of a sweep, the first."""
    (override,) = OverridesParser.create().parse_overrides([f"value={text}"])
    return next(override.sweep_iterator()) if override.is_sweep_override() else override.value()


def _classes(contents: Contents, is_asked_for: bool) -> tuple[int | None, list[str]]:
    """How many classes the GAN gets, and all lines about the folder."""
    import numpy as np

    from lightning_decgan.callbacks.sample_grid import MOST_NAMED_ROWS, row_names

    names = contents.class_names or ()
    if len(names) < 2:
        return None, contents.describe()
    if len(contents) < len(names) * LEAST_IMAGES_A_CLASS and not is_asked_for and not contents.table:
        first, *others = contents.describe(with_classes=False)
        few = f"{len(names):,} classes would have {len(contents) / len(names):.0f} images each on average"
        return None, [first, f"no classes: {few}; to keep them: data.labels=true", *others]
    sizes = zip(names, np.bincount(contents.labels).tolist(), strict=True)
    small = [
        f"class {name} has only {count} images: the GAN will learn little of it"
        for name, count in sizes
        if count < LEAST_IMAGES_A_CLASS
    ]
    more = [f"and so have {len(small) - 5} more classes"] * (len(small) > 5)
    legend = row_names(names)[1] if len(names) <= MOST_NAMED_ROWS else []
    return len(names), [*contents.describe(), *small[:5], *more, *legend]
