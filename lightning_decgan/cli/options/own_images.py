"""`decgan train data=FOLDER`: looks at the images, and gives Hydra the recipe that `recipe.py` chooses for them."""

from __future__ import annotations

import os
import shlex
import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hydra.core.config_store import ConfigStore
from omegaconf import OmegaConf

from lightning_decgan.cli.arguments import UsageError, usable_cores
from lightning_decgan.cli.options.advice import resume_command
from lightning_decgan.cli.options.conf_folder import config_dir, options_of
from lightning_decgan.cli.options.folder_facts import look_at
from lightning_decgan.cli.options.joining import ALL_LAYERS, SHARED, RunOffer
from lightning_decgan.cli.options.presets import ADAM
from lightning_decgan.cli.options.recipe import (
    MOST_GROUPS,
    Folder,
    choose,
    default_model,
    implied_optim,
    model_without_download,
    size_for,
)
from lightning_decgan.cli.options.stored_recipe import optim_option, similar_model, stored_recipe
from lightning_decgan.cli.options.words import asks_for_sweep, nearest, own_folders
from lightning_decgan.cli.run_folder.runs import holds_run, leaves, path_option
from lightning_decgan.launch.invitation import is_open_run

if TYPE_CHECKING:
    from lightning_decgan.cli.options.pretrained import Pretrained

RECIPE = "own_images"
SPARE_SLOTS = 96
"""Under `decgan run`, the networks for a folder with classes have room for at least so many of other machines."""

_MOST_CLASSIFIED_IMAGES = 15_000  # with more, training the classifier for the scores would delay the run
_SCORED_IMAGES = 1000  # a score on fewer real images cannot tell which checkpoint is the best
_DECIDING = "image_size", "workers", "batch_size", "steps"  # the recipe's other options depend on these


@dataclass
class _Request:
    """What is fixed before a recipe is chosen.

    Attributes:
        typed: the options of the command line.
        offer: of the run that this machine joins.
        pretrained: the networks of `init_from`.
        stored: the recipe of `ckpt_path`.
        has_own_defaults: whether the user's `--config-path` replaces the package's, and so names the optimizer.
    """

    typed: dict[str, str]
    offer: RunOffer | None = None
    pretrained: Pretrained | None = None
    stored: dict[str, Any] = field(default_factory=dict)
    has_own_defaults: bool = False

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
        others: dict[str, Any] = {"optim": ADAM} if self.has_own_defaults else implied_optim(self.typed)
        others |= {name: self.stored[name] for name in ("model", "optim") if name in self.stored} | self.required
        of_the_run = {}
        if self.offer is not None:  # the images are read as the run needs them
            offered = dict(leaves(self.offer.options))
            of_the_run = {name: str(offered[name]) for name in ("image_size", "channels") if name in offered}
            others["optim"] = optim_option(offered.get("optim._target_"))
        return {name: _shown(option) for name, option in others.items()} | self.typed | of_the_run

    @property
    def callbacks(self) -> str:
        """The option of the group `callbacks` that the run will have."""
        return self.typed.get("callbacks", (self.offer.callbacks or "no_scores") if self.offer else "default")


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
    root, hint = _find_folder(typed, words)
    if root is None:
        return list(words), hint
    request = _read_request(typed, offer, words)
    folder, found = look_at(root, request.given, offer.classes if offer else ())
    folder, dropped = _without_unwanted_classes(folder, request)
    model, fallback = _choose_model(folder, request)
    options = _choose_options(folder, model, request)
    _register(root, folder, options, request)
    lines = [*found, *dropped, *fallback, *_describe(folder, options, request)]
    return [f"experiment={RECIPE}" if word.startswith("data=") else word for word in words], "\n".join(lines)


def _find_folder(typed: Mapping[str, str], words: Sequence[str]) -> tuple[Path | None, str]:
    """Return the folder that `data` names; or None if it names something else, perhaps with a hint for the user."""
    value = typed.get("data", "")
    known = options_of("data")
    root = Path(os.path.expanduser(value)).absolute()  # Path's own minds ~photos, where no user has that name
    folders = own_folders(words).values()
    is_own_option = any(Path(folder, "data", f"{value}.yaml").is_file() for folder in folders)
    if not value or "resume" in typed or is_own_option or ((folders or "," in value) and not root.exists()):
        return None, ""
    if value in known:
        return None, f"data={value} comes with the package; the folder is data=./{value}" if root.is_dir() else ""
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
    return root, ""


def _read_request(typed: dict[str, str], offer: RunOffer | None, words: Sequence[str]) -> _Request:
    """Read the checkpoints that the typed options name."""
    request = _Request(typed, offer, has_own_defaults="--config-path" in own_folders(words))
    if offer is None and typed.get("init_from", "null") != "null":
        from lightning_decgan.cli.options.pretrained import Pretrained

        path = typed["init_from"].strip("'\"")
        request.pretrained = Pretrained.read(path.partition(",")[0] if asks_for_sweep(words) else path)
    if typed.get("ckpt_path", "null") != "null":
        request.stored = stored_recipe(typed["ckpt_path"].strip("'\""))
    return request


def _without_unwanted_classes(folder: Folder, request: _Request) -> tuple[Folder, list[str]]:
    """Say so if the networks cannot use a folder's classes. In a run that has none, the folder counts as without."""
    offer = request.offer
    if folder.classes and request.pretrained and not request.pretrained.has_classes:
        return folder, ["the classes are not used, because the networks of init_from have none"]
    if folder.classes and offer and not offer.classes and "class_slots" not in offer.options:
        advice = f"to use them, begin the run with class_slots={SPARE_SLOTS + max(folder.classes, MOST_GROUPS)}"
        return replace(folder, classes=None), [f"the classes are not used, because the run has none: {advice}"]
    return folder, []


def _choose_model(folder: Folder, request: _Request) -> tuple[str, list[str]]:
    """Return the option of the group `model`, with a line for the user if the best one cannot be had."""
    given = request.given
    if "model" in given:
        return given["model"], []
    image_size = _numbers_in(given).get("image_size") or size_for(folder.side_pixels)
    gpus = _count_gpus(given)
    model = default_model(folder, gpus, image_size, given)
    # A run that is joined has its networks, and a file that the user names is refused later if it is wrong.
    if model != "projected" or request.offer or "model.discriminator.weights" in given or _can_read_resnet():
        return model, []
    model = model_without_download(gpus)
    return model, [
        f"the ResNet of model=projected cannot be downloaded, so model={model} trains, which draws less well;"
        " model.discriminator.weights=FILE gives it a copy"
    ]


def _can_read_resnet() -> bool:
    """Whether the pretrained ResNet is on this machine, or can be downloaded now."""
    import torch

    from lightning_decgan.gan.networks.pretrained import feature_maps

    try:
        feature_maps(torch.zeros(1, 3, 32, 32), None)
    except ValueError:
        return False
    return True


def _count_gpus(given: Mapping[str, str]) -> int:
    import torch

    return 0 if given.get("trainer") == "cpu" else torch.cuda.device_count() or int(torch.backends.mps.is_available())


def _numbers_in(given: Mapping[str, str]) -> dict[str, int]:
    return {name: int(given[name]) for name in _DECIDING if given.get(name, "").isdecimal()}


def _choose_options(folder: Folder, model: str, request: _Request) -> dict[str, Any]:
    """Return the options for this machine that go with the request."""
    given = request.given
    numbers = _numbers_in(given)
    if given.get("strategy") == "single" or is_open_run():  # `decgan run` starts the others
        numbers["workers"] = 1
    share = os.environ.get("OMP_NUM_THREADS", "") if is_open_run() else ""  # of the cores
    cores = int(share) if share.isdecimal() else usable_cores()
    options = choose(folder, cores, _count_gpus(given), model=model, optim=given.get("optim", ""), **numbers)
    if given.get("loss", options["loss"]) != options["loss"]:  # the penalty's settings belong to the chosen loss
        options = {name: option for name, option in options.items() if not name.startswith("model.penalty")}
    options |= request.required
    stored = {name: option for name, option in request.stored.items() if name != "num_classes" or not folder.classes}
    stored["steps"] = max(stored.get("steps", 0), options["steps"])  # a short trial goes on to the recipe's length
    options = {name: stored.get(name, option) for name, option in options.items()}
    if request.pretrained and request.pretrained.has_classes:
        options["num_classes"] = options["num_classes"] or 2
    if request.callbacks == "default" and folder.images > _MOST_CLASSIFIED_IMAGES:
        options["callbacks.fidelity.features.most_images"] = _MOST_CLASSIFIED_IMAGES
    return options | _for_sites(folder, options["num_classes"], request)


def _for_sites(folder: Folder, classes: int | None, request: _Request) -> dict[str, Any]:
    """Return the options about classes for a run that machines with other pictures can join."""
    typed, offer = request.typed, request.offer
    if offer is not None:
        if "class_slots" not in offer.options:
            return {"num_classes": offer.options.get("num_classes")}
        may_be_same = folder.classes is None and folder.images == offer.images
        return {"num_classes": offer.groups} if may_be_same and offer.groups else {}
    if slots := typed.get("class_slots", request.stored.get("class_slots")):
        return {} if slots == "null" else {"class_slots": slots}
    wanted = typed.get("num_classes", str(classes))
    if is_open_run() and folder.classes and wanted.isdecimal() and not request.stored:
        return {"class_slots": int(wanted) + max(int(wanted), SPARE_SLOTS)}
    return {}


def _register(root: Path, folder: Folder, options: dict[str, Any], request: _Request) -> None:
    """Make the options an experiment that Hydra knows."""
    groups = "${num_classes}" if folder.classes is None else None
    values = OmegaConf.create({"data": {"root": path_option(root), "labels": groups is None, "groups": groups}})
    unshown: dict[str, Any] = {}
    if "class_slots" in options:
        unshown |= {f"model.{player}.num_classes": "${class_slots}" for player in ("generator", "discriminator")}
    if request.callbacks == "default":
        unshown["callbacks.fidelity.min_real_images"] = _SCORED_IMAGES
        own_scores = (f"{name}={text}" for name, text in request.typed.items() if name.startswith("callbacks.fidelity"))
        if not any("_target_" in word for word in own_scores):  # the user's own features would refuse it
            unshown[ALL_LAYERS] = True
    if is_open_run() and request.callbacks != "no_scores":
        unshown["data.name"] = "images"  # scores are named after the data, and other sites see those names
    defaults = [{"override /data": "image_folder"}]
    for name, option in ({"callbacks": request.callbacks} | unshown | options).items():
        if not (config_dir() / name).is_dir():
            OmegaConf.update(values, name, option, force_add=True)
        elif name not in request.typed:
            defaults.append({f"override /{name}": option})
    ConfigStore.instance().store(RECIPE, OmegaConf.merge({"defaults": defaults}, values), "experiment", "_global_")


def _describe(folder: Folder, options: Mapping[str, Any], request: _Request) -> list[str]:
    """Return the lines that tell the user what was chosen."""
    lines = []
    classes = request.typed.get("num_classes", _shown(options["num_classes"]))
    if folder.classes is None and classes != "null":
        lines.append(f"{classes} groups of similar images take the place of classes")
    lines += _describe_required(folder, request)
    fixed = {*request.typed, *request.required}
    if request.pretrained:
        fixed |= {name for name in options if name.startswith(("model.generator.", "model.discriminator."))}
    if request.offer:
        fixed |= {name for name in options if name.split(".")[0] in (*SHARED, "loss", "lr_schedule")}
    chosen = " ".join(f"{name}={_shown(option)}" for name, option in options.items() if name not in fixed)
    return lines + textwrap.wrap(f"chosen, and yours to set: {chosen}", 100, subsequent_indent="  ")


def _describe_required(folder: Folder, request: _Request) -> list[str]:
    """Return the lines that say what the networks of `init_from` decide, and what that does to the images."""
    shape = request.pretrained.shape if request.pretrained else {}
    if not shape:
        return []
    lines = [f"init_from sets the networks and {' '.join(f'{name}={value}' for name, value in shape.items())}"]
    if shape.get("channels") == 1 and not folder.is_grey:
        lines.append("its networks draw in grey, so your colour images are made grey; for colours, leave init_from out")
    return lines


def _shown(option: Any) -> str:
    """Return an option's value as one types it."""
    return "null" if option is None else str(option).replace(" ", "").replace("'", "")
