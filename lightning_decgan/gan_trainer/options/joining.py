"""`decgan run --join ... train FOLDER`: the options that a run offers, and how a machine that joins takes them.

An offer comes from another site, and is checked like a stranger's checkpoint. It holds plain values, no path, and of
`${...}` only links between the offered options, by which `resume=RUN steps=+2000` works on every machine.
"""

from __future__ import annotations

import json
import logging
import math
import os
import re
import socket
import sys
import textwrap
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any
from unicodedata import normalize

from omegaconf import DictConfig, OmegaConf, open_dict
from omegaconf.errors import OmegaConfBaseException

from lightning_decgan.cli.conf_folder import config_dir
from lightning_decgan.gan_trainer.options.advice import is_folder
from lightning_decgan.gan_trainer.runs.folder import leaves
from lightning_decgan.gan_trainer.runs.trust import is_trusted
from lightning_decgan.launch.description import Launch
from lightning_decgan.launch.invitation import Invitation, WrongKey, explain_failed_call
from lightning_decgan.launch.journal import Note
from lightning_decgan.utils.errors import UsageError, as_usage_error

log = logging.getLogger(__name__)

_LINKED = (
    "optim",
    "lr",
    "lr_scale",
    "seed",
    "topology",
    "steps",
    "image_size",
    "channels",
    "num_classes",
    "class_slots",
)
SHARED = (*_LINKED, "generator", "discriminator", "validate_every_steps", "model", "strategy")
"""The options and sections that all machines have in common."""

ALL_LAYERS = "callbacks.fidelity.features.all_layers"
"""The option that says which features of the classifier are scored. A score needs the same ones from all machines."""

_LINKS = {f"${{{name}}}" for name in (*_LINKED, "generator.lr", "discriminator.lr")}
_OF_THE_MACHINE = re.compile(
    r"model\.(compile_networks|cuda_graphs|keep_memory|discriminator\.weights)"
    r"|strategy\.(max_mbit|site_weight|site_per_worker|workers_per_device|start_method|\w*timeout|\w+_attributes)"
)
_OUTER_STEP = "lightning_decgan.gossip.OuterNesterov"
_START_SECONDS = 600.0  # that the first machine may take to read its images
_LOOK_SECONDS = 0.5


@dataclass(frozen=True)
class RunOffer:
    """What a run tells a machine before it joins.

    Attributes:
        options: the sections of `SHARED`.
        data: the class of the first machine's DataModule. It is compared, and never made.
        callbacks: the option of that group that the run has; "" if it is none of this package's.
        classes: the names of the first machine's classes, if the GAN is told them.
        images, groups: how many that machine has; one with as many images makes as many groups.
        all_layers: the run's value of `ALL_LAYERS`.
    """

    options: dict[str, Any]
    data: str
    callbacks: str
    classes: list[str]
    images: int
    groups: int
    all_layers: bool = False

    @classmethod
    def parse(cls, text: Any) -> RunOffer:
        """Read an offer of another machine; raises a UsageError if it is none."""
        kinds = {"options": dict, "data": str, "callbacks": str, "classes": list, "images": int, "groups": int}
        kinds["all_layers"] = bool
        try:
            offer = cls(**json.loads(text))
        except (TypeError, ValueError, RecursionError) as error:
            raise UsageError(
                "the run's options cannot be read: install the same lightning_decgan everywhere"
            ) from error
        wrong = [name for name, kind in kinds.items() if not isinstance(getattr(offer, name), kind)]
        wrong = wrong or [name for name in offer.options if name not in SHARED]
        wrong += ["callbacks"] * (not wrong and offer.callbacks not in ("", *_groups_of_callbacks()))
        if wrong:
            raise UsageError(f"the run must offer only options that machines have in common, found {wrong[0]!r}")
        for where, value in leaves(offer.options):
            if "${" in str(value) and value not in _LINKS:
                raise UsageError(f"the run's options must be plain values, found an interpolation at {where}")
        return offer


def split_options(value: Any, where: str = "") -> tuple[Any, dict[str, Any]]:
    """Options without what belongs to a machine, such as paths; and those, by their places.

    Example:
        >>> split_options({"model": {"loss": "hinge", "discriminator": {"weights": "/nets/resnet.pt"}}})
        ({'model': {'loss': 'hinge', 'discriminator': {}}}, {'model.discriminator.weights': '/nets/resnet.pt'})
    """
    if not isinstance(value, dict):
        return value, {}
    shared, own = {}, dict[str, Any]()
    for key, item in value.items():
        place = f"{where}.{key}".lstrip(".")
        if _OF_THE_MACHINE.fullmatch(place) or (not isinstance(item, dict) and any(map(_is_path, leaves(item)))):
            own[place] = item
        else:
            shared[key], inner = split_options(item, place)
            own |= inner
    return shared, own


def _is_path(leaf: tuple[str, Any]) -> bool:
    _, value = leaf
    if not isinstance(value, str):
        return isinstance(value, Path)
    path = os.path.expanduser(value)
    return os.path.isabs(path) or (bool({".", os.sep} & {*path}) and os.path.exists(path))


def _with_links(config: DictConfig) -> dict[str, Any]:
    """The shared options, resolved but for the links between them."""

    def merge(written: Any, resolved: Any) -> Any:
        if isinstance(written, dict):
            return {key: merge(item, resolved[key]) for key, item in written.items()}
        return written if isinstance(written, str) and written in _LINKS else resolved

    both: Any = (OmegaConf.to_container(config, resolve=resolve) for resolve in (False, True))
    return {key: value for key, value in merge(*both).items() if key in SHARED}


def _groups_of_callbacks() -> dict[str, set[str]]:
    """The classes that each option of the group `callbacks` names."""

    def targets(name: str) -> set[str]:
        content: Any = OmegaConf.to_container(OmegaConf.load(config_dir() / "callbacks" / f"{name}.yaml"))
        bases = [base for base in content.get("defaults", ()) if base != "_self_"]
        return _targets(content).union(*map(targets, bases))

    return {path.stem: targets(path.stem) for path in sorted((config_dir() / "callbacks").glob("*.yaml"))}


def _targets(callbacks: Any) -> set[str]:
    return {value for where, value in leaves(callbacks) if where.endswith("_target_") and "progress_bar" not in where}


def make_offer(config: DictConfig, datamodule: Any) -> RunOffer:
    """What a machine with these options and this data offers to the others."""
    from lightning_decgan.data.base import names_of_classes

    options = split_options(_with_links(config))[0]
    if options.get("class_slots") is None:
        options.pop("class_slots", None)
    else:  # each site has classes of its own
        del options["num_classes"]
    targets = _targets(OmegaConf.to_container(config.callbacks))
    groups_of_callbacks = _groups_of_callbacks()
    # `debug` has the classes of `default`, with other settings.
    callbacks = next((name for name, its in groups_of_callbacks.items() if its == targets and name != "debug"), "")
    if not callbacks and groups_of_callbacks["default"] - groups_of_callbacks["no_scores"] <= targets:
        callbacks = "default"  # whichever other callbacks this machine has, all must take part in the scores
    classes = [*names_of_classes(datamodule)] if config.get("num_classes") else []
    images, groups = len(getattr(datamodule, "_contents", ())), getattr(datamodule, "groups", None) or 0
    all_layers = bool(OmegaConf.select(config, ALL_LAYERS))
    return RunOffer(options, str(config.data.get("_target_")), callbacks, classes, images, groups, all_layers)


def publish(offer: RunOffer) -> None:
    """Let this machine's workers tell an offer to whoever calls; a machine that has joined passes on the run's."""
    launch = Launch.read()
    if not (launch.joins and launch.journal.has(Note.OFFER)):
        launch.journal.add(Note.OFFER, text=json.dumps(asdict(offer)))


def fetch_offer() -> RunOffer | None:
    """The offer of the run that this worker is to join; None if it joins none, or one of another program.

    Raises:
        UsageError: if the run cannot be reached, or its offer cannot be used.
    """
    launch = Launch.read()
    if not launch.joins:
        return None
    # A worker that is started again may find nobody, and goes on with the options that it had.
    text = launch.journal.text(Note.OFFER) or _ask_for_offer(launch.contacts()[0], launch.wait)
    if not text:
        return None
    publish(offer := RunOffer.parse(text))
    return offer


def _ask_for_offer(run: Invitation, seconds: float) -> Any:
    from lightning_decgan.cli.agent.rendezvous import call
    from lightning_decgan.peers.transport import dial

    began, give_up_at, has_told = time.perf_counter(), math.inf, False
    while True:
        try:
            answer = call(run, {})
        except dial.FAILURES as error:
            now = time.perf_counter()
            if isinstance(error, TimeoutError) and now - began < _START_SECONDS and _is_listening(run):
                if not has_told:
                    print("waiting for the run to begin", file=sys.stderr, flush=True)
                give_up_at, has_told = math.inf, True
            elif isinstance(error, WrongKey) or now > give_up_at:
                raise UsageError(explain_failed_call(error, run.address, run.port)) from error
            else:  # counted from now: a call may have waited for long, until the first worker took the port over
                give_up_at = min(give_up_at, now + seconds)
            time.sleep(_LOOK_SECONDS)
        else:
            if "refusal" in answer:
                raise UsageError(f"the run does not take this machine: {answer['refusal']}")
            return answer.get("offer")


def _is_listening(run: Invitation) -> bool:
    """Whether the port is open: `decgan run` holds it while its worker reads the images."""
    with suppress(OSError, UnicodeError), socket.create_connection((run.address, run.port), 4 * _LOOK_SECONDS):
        return True
    return False


def take_offer(config: DictConfig, offer: RunOffer, typed: Mapping[str, str]) -> None:
    """Put a run's options in the place of this machine's, and log those that were different.

    Raises:
        UsageError: if the offer names a class that is not trusted, or the user has typed another value than the run's.
    """
    if offer.data != config.data.get("_target_") and not typed.keys() & {"data", "experiment", "resume"}:
        raise UsageError("data must be given, because a run does not send its images: add this machine's folder")
    with as_usage_error(OmegaConfBaseException, prefix="the run's options cannot be used: "):
        before = _shared_values(config)
        for where, value in leaves(offer.options):
            is_target = where.rpartition(".")[2] == "_target_"
            if is_target and value not in (before.get(where), _OUTER_STEP) and not is_trusted(value, where):
                raise UsageError(
                    f"the run asks to call {value!r} at {where}, and only this package's networks and optimizers are"
                    f" taken from another machine; if you trust it, add {where}={value} to this command"
                )
        own = split_options(_with_links(config))[1]
        is_widened = dict(leaves(offer.options)).get("strategy.data") == "shared"
        if is_widened or before.get("strategy.data") == "own":  # no run can make this machine send more
            own["strategy.data"] = before.get("strategy.data")
        with open_dict(config):
            config.pop("class_slots", None)
            for key, value in split_options(offer.options)[0].items():
                config[key] = value
            for where, value in own.items():
                OmegaConf.update(config, where, value, force_add=True)
            if has_classifier(config, "callbacks.fidelity"):
                OmegaConf.update(config, ALL_LAYERS, offer.all_layers, force_add=True)
        after = _shared_values(config)
    changed = {where: after.get(where) for where in before | after if before.get(where) != after.get(where)}
    for where in changed:
        if (key := where.partition("[")[0]) in typed:
            raise UsageError(
                f"{key} must be the run's, {OmegaConf.select(config, key)}, found {typed[key]}: leave it out"
            )
    written = dict(leaves(offer.options))
    shown = {where: value for where, value in changed.items() if written.get(where, "${") == value}
    words = [f"{where}={'null' if value is None else value}" for where, value in shown.items()]
    text = f"options are the run's{', in place of yours: ' * bool(words)}{' '.join(words)}"
    log.info("%s", textwrap.fill(text, 100, subsequent_indent="  "))


def has_classifier(config: DictConfig, callback: str) -> bool:
    """Return whether the callback at this key scores on the features of a classifier of the run's images."""
    return str(OmegaConf.select(config, f"{callback}.features._target_")).endswith(".train_classifier_features")


def _shared_values(config: DictConfig) -> dict[str, Any]:
    resolved: Any = OmegaConf.to_container(config, resolve=True)
    return dict(leaves({key: value for key, value in resolved.items() if key in SHARED}))


def order_of_classes(config: DictConfig, offer: RunOffer, datamodule: Any) -> list[int] | None:
    """Return the `class_order` for a folder that has the run's classes in another order, as after a renaming."""
    own, its = _names_here_and_there(datamodule, offer)
    can_order = (
        is_folder(config.data) and not {"class_order", "reader"} & {*config.data} and "class_slots" not in config
    )
    return [*map(own.index, its)] if can_order and own != its and sorted(own) == sorted(its) else None


def _names_here_and_there(datamodule: Any, offer: RunOffer) -> tuple[list[str], list[str]]:
    from lightning_decgan.data.base import names_of_classes

    own, its = names_of_classes(datamodule), offer.classes
    return [normalize("NFC", name) for name in own], [normalize("NFC", str(name)) for name in its]


def check_classes(config: DictConfig, offer: RunOffer, datamodule: Any) -> None:
    """Refuse other classes than those of a run without `class_slots`, whose networks have no room for more."""
    from lightning_decgan.data.folder.left_out import listed

    own, its = _names_here_and_there(datamodule, offer)
    if config.get("num_classes") and "class_slots" not in config and own != its:
        raise UsageError(
            f"the run has the classes {listed(its) or 'of images without labels'} and no room for others, found"
            f" {listed(own) or 'none'} here: bring the same classes, or begin a new run by decgan run train FOLDER"
        )
