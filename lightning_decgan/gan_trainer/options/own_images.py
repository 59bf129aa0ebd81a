"""`decgan train data=FOLDER`: looks at the images, and gives Hydra the recipe that `recipe.py` chooses for them."""

from __future__ import annotations

import os
import shlex
import textwrap
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from omegaconf import OmegaConf

from lightning_decgan.cli.arguments import usable_cores
from lightning_decgan.cli.conf_folder import config_dir, options_of
from lightning_decgan.compat.hydra_api import store_config
from lightning_decgan.gan_trainer.options.advice import resume_command
from lightning_decgan.gan_trainer.options.folder_facts import look_at
from lightning_decgan.gan_trainer.options.joining import ALL_LAYERS, SHARED, RunOffer
from lightning_decgan.gan_trainer.options.parse import CommandLine
from lightning_decgan.gan_trainer.options.presets import ADAM
from lightning_decgan.gan_trainer.options.recipe import (
    MOST_GROUPS,
    Folder,
    choose,
    default_model,
    implied_optim,
    model_without_download,
    size_for,
)
from lightning_decgan.gan_trainer.options.spelling import nearest
from lightning_decgan.gan_trainer.options.stored_run import optim_option, similar_model, stored_recipe
from lightning_decgan.gan_trainer.runs.folder import holds_run, leaves, path_option
from lightning_decgan.launch.invitation import is_open_run
from lightning_decgan.utils.errors import UsageError, one_line

if TYPE_CHECKING:
    from lightning_decgan.gan_trainer.options.pretrained import Pretrained

RECIPE = "own_images"
SPARE_SLOTS = 96
"""Under `decgan run`, the networks have room for at least so many classes of other machines."""

_MOST_CLASSIFIED_IMAGES = 15_000  # with more, training the classifier for the scores would delay the run
_SCORED_IMAGES = 1000  # a score on fewer real images cannot tell which checkpoint is the best
_DECIDING = "image_size", "workers", "batch_size", "steps"  # the recipe's other options depend on these


@dataclass
class _Fixed:
    """What is fixed before a recipe is chosen.

    Attributes:
        typed: the options of the command line.
        offer: of the run that this machine joins.
        pretrained: the networks of `init_from`.
        stored: the recipe of `ckpt_path`.
    """

    typed: dict[str, str]
    offer: RunOffer | None = None
    pretrained: Pretrained | None = None
    stored: dict[str, Any] = field(default_factory=dict)

    @property
    def required(self) -> dict[str, Any]:
        """The options that follow from the networks of `init_from`."""
        if self.pretrained is None:
            return {}
        options: dict[str, Any] = {**self.pretrained.shape, "model": similar_model(self.pretrained.networks)}
        if not self.pretrained.has_classes:
            options["num_classes"] = None
        return options

    @property
    def given(self) -> dict[str, str]:
        """The typed options, and as if typed, those of other runs on which the rest of a recipe depends."""
        has_own_defaults = "--config-path" in self.typed  # they replace the package's, and so name the optimizer
        others: dict[str, Any] = {"optim": ADAM} if has_own_defaults else implied_optim(self.typed)
        others |= {name: self.stored[name] for name in ("model", "optim") if name in self.stored} | self.required
        of_the_run = {}
        if self.offer is not None:  # the images are read as the run needs them
            offered = dict(leaves(self.offer.options))
            of_the_run = {name: str(offered[name]) for name in ("image_size", "channels") if name in offered}
            others["optim"] = optim_option(offered.get("optim._target_"))
            if isinstance(networks := self.offer.options.get("model"), Mapping):
                others["model"] = similar_model(networks)
        return {name: _shown(option) for name, option in others.items()} | self.typed | of_the_run

    @property
    def may_add_classes(self) -> bool:
        """Whether the networks are new and this package's, and so can take classes that the recipe does not need."""
        has_own_class = any(name.endswith(("generator._target_", "discriminator._target_")) for name in self.typed)
        has_own_file = "--config-path" in self.typed or self.typed.get("model", "dcgan") not in options_of("model")
        return not (self.pretrained or has_own_class or has_own_file)

    @property
    def callbacks(self) -> str:
        """The option of the group `callbacks` that the run will have."""
        return self.typed.get("callbacks", (self.offer.callbacks or "no_scores") if self.offer else "default")


def register_recipe(line: CommandLine, offer: RunOffer | None = None) -> tuple[bool, list[str]]:
    """If `data` names a folder, give Hydra a recipe for it as the experiment `RECIPE`.

    Args:
        line: the parsed command line.
        offer: of the run that this machine joins.

    Returns:
        Whether there is a recipe, and lines for the user: what was found and what was chosen.

    Raises:
        UsageError: if `data` is neither a folder with enough images nor a data set.
    """
    root, hint = _find_folder(line)
    if root is None:
        return False, hint
    fixed = _read_fixed(line, offer)
    folder, found = look_at(root, fixed.given, line, offer.classes if offer else ())
    folder, dropped = _without_unwanted_classes(folder, fixed)
    model, fallback = _choose_model(folder, fixed)
    options = _choose_options(folder, model, fixed)
    _register(root, folder, options, fixed)
    return True, [*found, *dropped, *fallback, *_describe(folder, options, fixed)]


def _find_folder(line: CommandLine) -> tuple[Path | None, list[str]]:
    """Return the folder that `data` names; or None if it names something else, perhaps with a hint for the user."""
    typed, known = line.typed, options_of("data")
    value = typed.get("data", "")
    root = Path(os.path.expanduser(value)).absolute()  # Path's own minds ~photos, where no user has that name
    folders = [folder for flag, folder in line.config_flags.items() if flag != "--config-name"]
    is_own_option = any(Path(folder, "data", f"{value}.yaml").is_file() for folder in folders)
    if not value or "resume" in typed or is_own_option or ((folders or "," in value) and not root.exists()):
        return None, []
    if value in known:
        return None, [f"data={value} comes with the package; the folder is data=./{value}"] if root.is_dir() else []
    if not root.exists():
        raise UsageError(
            f"data must be a folder of images or one of {', '.join(known)}, found {value}{nearest(value, known)}"
        )
    if holds_run(root):
        command = resume_command(value, {"steps": "+2000"})
        raise UsageError(f"data must be a folder of images, found a run; to go on: {command}")
    if "experiment" in typed:
        raise UsageError(
            f"data={value} brings a recipe of its own, found experiment={typed['experiment']} as well; to combine them:"
            f" data=image_folder {shlex.quote(f'data.root={value}')}"
        )
    return root, []


def _read_fixed(line: CommandLine, offer: RunOffer | None) -> _Fixed:
    """Read the checkpoints that the typed options name."""
    from lightning_decgan.gan_trainer.options.pretrained import Pretrained

    fixed = _Fixed(line.typed, offer)
    if offer is None and (run := line.value("init_from")):
        fixed.pretrained = Pretrained.read(str(run))
    if checkpoint := line.path("ckpt_path"):
        fixed.stored = stored_recipe(checkpoint)
    return fixed


def _without_unwanted_classes(folder: Folder, fixed: _Fixed) -> tuple[Folder, list[str]]:
    """Say so if the networks cannot use a folder's classes. In a run that has none, the folder counts as without."""
    offer = fixed.offer
    if folder.classes and fixed.pretrained and not fixed.pretrained.has_classes:
        return folder, ["the classes are not used, because the networks of init_from have none"]
    if folder.classes and offer and not offer.classes and "class_slots" not in offer.options:
        advice = f"to use them, begin the run with class_slots={SPARE_SLOTS + max(folder.classes, MOST_GROUPS)}"
        return replace(folder, classes=None), [f"the classes are not used, because the run has none: {advice}"]
    return folder, []


def _choose_model(folder: Folder, fixed: _Fixed) -> tuple[str, list[str]]:
    """Return the option of the group `model`, with a line for the user if the best one cannot be had."""
    given = fixed.given
    if "model" in given:
        return given["model"], []
    image_size = _numbers_in(given).get("image_size") or size_for(folder.side_pixels)
    gpus = _count_gpus(given)
    model = default_model(folder, gpus, image_size, given)
    # A file that the user names is refused later if it is wrong.
    if model != "projected" or "model.discriminator.weights" in given:
        return model, []
    if not (cause := _why_no_resnet()):
        return model, []
    model = model_without_download(gpus)
    return model, [
        f"the ResNet of model=projected cannot be downloaded, so model={model} trains, which draws less well;"
        f" model.discriminator.weights=FILE gives it a copy. The cause: {cause}"
    ]


def _why_no_resnet() -> str:
    """Download the pretrained ResNet unless this machine has it. Returns why that has failed, or ""."""
    import torch

    from lightning_decgan.gan.networks.pretrained import feature_maps

    try:
        feature_maps(torch.zeros(1, 3, 32, 32, device="cpu"), None)
    except ValueError as error:
        return one_line(error.__cause__ or error)
    return ""


def _count_gpus(given: Mapping[str, str]) -> int:
    import torch

    return 0 if given.get("trainer") == "cpu" else torch.cuda.device_count() or int(torch.backends.mps.is_available())


def _numbers_in(given: Mapping[str, str]) -> dict[str, int]:
    return {name: int(given[name]) for name in _DECIDING if given.get(name, "").isdecimal()}


def _choose_options(folder: Folder, model: str, fixed: _Fixed) -> dict[str, Any]:
    """Return the options for this machine that go with what is fixed."""
    given = fixed.given
    numbers = _numbers_in(given)
    if given.get("strategy") == "single" or is_open_run():  # `decgan run` starts the others
        numbers["workers"] = 1
    share = os.environ.get("OMP_NUM_THREADS", "") if is_open_run() else ""  # of the cores
    cores = int(share) if share.isdecimal() else usable_cores()
    options = choose(folder, cores, _count_gpus(given), model=model, optim=given.get("optim", ""), **numbers)
    if given.get("loss", options["loss"]) != options["loss"]:  # the penalty's settings belong to the chosen loss
        options = {name: option for name, option in options.items() if not name.startswith("model.penalty")}
    if fixed.callbacks in ("no_scores", "none", "early_stopping") or "steps" in given:
        options.pop("patience", None)
    options |= fixed.required
    stored = {name: option for name, option in fixed.stored.items() if name != "num_classes" or not folder.classes}
    stored["steps"] = max(stored.get("steps", 0), options["steps"])  # a short trial goes on to the recipe's length
    options = {name: stored.get(name, option) for name, option in options.items()}
    if fixed.pretrained and fixed.pretrained.has_classes:
        options["num_classes"] = options["num_classes"] or 2
    if fixed.callbacks == "default" and folder.images > _MOST_CLASSIFIED_IMAGES:
        options["callbacks.fidelity.features.most_images"] = _MOST_CLASSIFIED_IMAGES
    return options | _for_sites(folder, options["num_classes"], fixed)


def _for_sites(folder: Folder, classes: int | None, fixed: _Fixed) -> dict[str, Any]:
    """Return the options about classes for a run that machines with other pictures can join."""
    typed, offer = fixed.typed, fixed.offer
    if offer is not None:
        if "class_slots" not in offer.options:
            return {"num_classes": offer.options.get("num_classes")}
        may_be_same = folder.classes is None and folder.images == offer.images
        return {"num_classes": offer.groups} if may_be_same and offer.groups else {}
    if slots := typed.get("class_slots", fixed.stored.get("class_slots")):
        return {} if slots == "null" else {"class_slots": slots}
    # Only a site with classes of its own can be replayed when it has left. Without labels or groups, it is one class.
    wanted = typed.get("num_classes", str(classes or (1 if fixed.may_add_classes else None)))
    if is_open_run() and wanted.isdecimal() and not fixed.stored:
        return {"class_slots": int(wanted) + max(int(wanted), SPARE_SLOTS)}
    return {}


def _register(root: Path, folder: Folder, options: dict[str, Any], fixed: _Fixed) -> None:
    """Make the options an experiment that Hydra knows."""
    groups = "${num_classes}" if folder.classes is None else None
    values = OmegaConf.create({"data": {"root": path_option(root), "labels": groups is None, "groups": groups}})
    unshown: dict[str, Any] = {}
    if "class_slots" in options:
        unshown |= {f"model.{player}.num_classes": "${class_slots}" for player in ("generator", "discriminator")}
    if fixed.callbacks == "default":
        unshown["callbacks.fidelity.min_real_images"] = _SCORED_IMAGES
        own_scores = (f"{name}={text}" for name, text in fixed.typed.items() if name.startswith("callbacks.fidelity"))
        if not any("_target_" in word for word in own_scores):  # the user's own features would refuse it
            unshown[ALL_LAYERS] = True
    if is_open_run() and fixed.callbacks != "no_scores":
        unshown["data.name"] = "images"  # scores are named after the data, and other sites see those names
    defaults = [{"override /data": "image_folder"}]
    for name, option in ({"callbacks": fixed.callbacks} | unshown | options).items():
        if not (config_dir() / name).is_dir():
            OmegaConf.update(values, name, option, force_add=True)
        elif name not in fixed.typed:
            defaults.append({f"override /{name}": option})
    store_config(RECIPE, OmegaConf.merge({"defaults": defaults}, values), group="experiment", package="_global_")


def _describe(folder: Folder, options: Mapping[str, Any], fixed: _Fixed) -> list[str]:
    """Return the lines that tell the user what was chosen."""
    lines = []
    classes = fixed.typed.get("num_classes", _shown(options["num_classes"]))
    if folder.classes is None and classes != "null":
        lines.append(f"{classes} groups of similar images take the place of classes")
    lines += _describe_required(folder, fixed)
    decided = {*fixed.typed, *fixed.required}
    if fixed.pretrained:
        decided |= {name for name in options if name.startswith(("model.generator.", "model.discriminator."))}
    if fixed.offer:
        decided |= {name for name in options if name.split(".")[0] in (*SHARED, "loss", "lr_schedule")}
    chosen = " ".join(f"{name}={_shown(option)}" for name, option in options.items() if name not in decided)
    return lines + textwrap.wrap(f"chosen, and yours to set: {chosen}", 100, subsequent_indent="  ")


def _describe_required(folder: Folder, fixed: _Fixed) -> list[str]:
    """Return the lines that say what the networks of `init_from` decide, and what that does to the images."""
    shape = fixed.pretrained.shape if fixed.pretrained else {}
    if not shape:
        return []
    lines = [f"init_from sets the networks and {' '.join(f'{name}={value}' for name, value in shape.items())}"]
    if shape.get("channels") == 1 and not folder.is_grey:
        lines.append("its networks draw in grey, so your colour images are made grey; for colours, leave init_from out")
    return lines


def _shown(option: Any) -> str:
    """Return an option's value as one types it."""
    return "null" if option is None else str(option).replace(" ", "").replace("'", "")
