"""Converts what earlier releases of `decgan train` have stored into what today's would have stored.

`upgrade` replaces options that are gone, and lets the images of a folder keep their classes. `read_options` and
`with_members` read the options and the summary in a run's folder. All work on what was loaded: no file is changed.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from lightning_decgan.gan_trainer.runs.folder import load_config

_DROPPED = {
    "DecentralizedGANModule": ("generated_labels",),
    "DecentralizedGossipStrategy": ("merge_rounds", "edges"),
    "train_classifier_features": ("progress",),
}
"""Classes and functions, and the arguments that they have lost without a successor."""

_DEFAULT_LR = 2e-4
_LINKS = {
    r"callbacks\.(stop|progress_bar)\.steps|model\.lr_scheduler\.total_iters": "steps",
    r"callbacks\.fidelity\.features\.datamodule": "data",
    r"data\.(alpha|batch_size|channels|image_size|partition)": r"\1",
    r"model\.(?:generator|discriminator)\.(channels|image_size|num_classes)": r"\1",
    r"model\.optimizer": "optim",
    r"strategy\.(seed|topology)|topology\.(seed)": r"\1\2",
    r"strategy\.workers_per_device|topology\.workers|trainer\.devices": "workers",
    r"trainer\.val_check_interval": "validate_every_steps",
}
"""Places, and the options that they took their values from."""


def upgrade(config: Any, checkpoint: dict[str, Any]) -> list[str]:
    """Change a run's options and the content of its checkpoint in place, so that today's code can use them.

    Args:
        config: all options of a run as a `DictConfig`, or the dictionary of those that a checkpoint carries.
        checkpoint: the content of a checkpoint or of an exported generator.

    Returns:
        A line for the user about each change to the training.

    Example:
        >>> compression = {"_target_": "lightning_decgan.PowerGossip", "rank": 2, "iterations": 3}
        >>> upgrade({"data": {}, "strategy": {"compression": compression}}, {})
        ['PowerGossip has no iterations any more: the run goes on with rank=6']
    """
    plain = OmegaConf.to_container(config) if isinstance(config, DictConfig) else config
    lines: list[str] = []
    for name, section in list(_sections(config, plain)):
        lines += _replace_arguments(name, section)
        if name == "ImageFolderDataModule":
            _keep_classes(section, checkpoint)
    # Today's split holds other images back than that of 0.1.0, although both have the same digest.
    if has_other_split(config["data"], checkpoint) and (split := checkpoint.get("decgan_split")):
        checkpoint["decgan_split"] = f"{split} after 0.1.0"
    return lines


def has_other_split(data: Mapping[str, Any], checkpoint: Mapping[str, Any]) -> bool:
    """Whether a run with this section `data` drew its validation images at random, where now their names decide."""
    return _name(data) == "ImageFolderDataModule" and _folder_reader(checkpoint) == 1


def stored_classes(checkpoint: Mapping[str, Any], today: Sequence[str]) -> list[str]:
    """Return the names of a checkpoint's classes by their numbers, given those of its folder today.

    Version 0.1.0 stored no names. It sorted them as they are written, while today's order composes accents first.
    """
    return checkpoint.get("decgan_classes") or (sorted(today) if _folder_reader(checkpoint) == 1 else [])


def named_classes(names: Sequence[str], today: Sequence[str]) -> Sequence[str]:
    """Return a model's names of classes, or those of its folder if it has only numbers, as models of 0.1.0 do."""
    return sorted(today) if names[0] == "class 0" else names


def releases_with_number(version: str) -> list[str]:
    """Return the releases that have written this version into their checkpoints. 0.1.0 itself wrote none."""
    return ["0.2.0", "0.3.0"] if version == "0.1.0" else [version]


def _sections(node: Any, plain: Any) -> Iterator[tuple[str, Any]]:
    """Yield each section that names a class or function of this package, with that name.

    `plain` is a copy of `node` in which no `${...}` is resolved. It lets the search pass over links.
    """
    if isinstance(plain, dict) and (name := _name(plain)):
        yield name, node
    for key, child in plain.items() if isinstance(plain, dict) else enumerate(plain):
        if isinstance(child, dict | list):
            yield from _sections(node[key], child)


def _name(section: Mapping[str, Any]) -> str:
    """Return the last part of a section's `_target_`, or "" if that is not of this package."""
    target = str(section.get("_target_"))
    return target.rpartition(".")[2] if target.startswith("lightning_decgan.") else ""


def _replace_arguments(name: str, section: Any) -> Iterator[str]:
    """Rename, drop or substitute what is gone from one section, and yield what the user should know."""
    for key in _DROPPED.get(name, ()):
        if key in section:
            yield f"{name} has no {key} any more: the run goes on without {key}={section.pop(key)}"
    if name == "DecentralizedGossipStrategy" and "on_loss" in section:
        section.setdefault("on_failure", section.pop("on_loss"))
    if name == "DecentralizedGANModule" and _is_relativistic_average(section.get("loss")):
        section["loss"] = "relativistic_pairing"
        yield "the relativistic average loss is gone: the run goes on with model.loss=relativistic_pairing"
    ignores_alpha = name.endswith("DataModule") and section.get("partition") in ("iid", "by_label")
    if ignores_alpha and section.get("alpha") is not None:  # 0.1.0 stored one with every partition
        section["alpha"] = None
        yield "alpha has no effect without partition=dirichlet"
    if name == "PowerGossip" and "iterations" in section:
        section["rank"] = int(section.get("rank", 1)) * int(section.pop("iterations"))
        yield f"PowerGossip has no iterations any more: the run goes on with rank={section['rank']}"
    if name == "RandomSubset":
        section["_target_"] = "lightning_decgan.Sparse"
        section["share"] = min(section.pop("fraction", 0.1), 0.99)  # a share must be below 1
        yield f"RandomSubset is gone: the run goes on with Sparse(share={section['share']})"
    if name == "Kill" and section.get("delay_seconds") == 0:
        section["delay_seconds"] = None


def _is_relativistic_average(loss: Any) -> bool:
    if isinstance(loss, Mapping):
        return _name(loss) == "RelativisticAverage"
    return loss in ("relativistic_average", "relativistic_average_hinge")


def _keep_classes(data: Any, checkpoint: Mapping[str, Any]) -> None:
    """Give the options of a folder what makes today's reader find the classes that the run has had."""
    reader = data.pop("reader", _folder_reader(checkpoint))
    # Before 0.3.0 every folder was a class, also one that is called 00000 or train, and no table was read.
    if reader < 3 and data.get("labels", True) is True:
        data["labels"] = "folders"
    # In 0.3.0 "Cat" and "cat" in a table were two classes. Later releases noted that in what they exported of it.
    merges_spellings = checkpoint.get("merges_spellings", checkpoint.get("decgan_version") != "0.1.0")
    if reader == 3 and not merges_spellings and data.get("ignore_case") is None:
        data["ignore_case"] = False


def _folder_reader(checkpoint: Mapping[str, Any]) -> int:
    """Return how a checkpoint's run has read its folder: 1 as version 0.1.0, 2 as version 0.2.0, and 3 as today.

    Versions 0.3.0 to 0.10.0 stored this number, because they could go on with an earlier reader. Today's does not.
    """
    if "folder_reader" in checkpoint:
        return checkpoint["folder_reader"]
    if "decgan" in checkpoint and "decgan_version" not in checkpoint:
        return 1
    return 2 if checkpoint.get("decgan_version") == "0.1.0" else 3  # 0.2.0 reported itself as 0.1.0


def read_options(file: Path) -> DictConfig:
    """Return the options in a run's `config.yaml`, with their `${...}` links.

    Version 0.1.0 resolved all of them, so a resumed run would write into the old folder, and `steps=+2000` would change
    nothing. Later versions resolved the section `data` of a run with scores.
    """
    config = load_config(file)
    plain: Any = OmegaConf.to_container(config)
    if "${" not in repr(plain) and "topology" in config and "generator" not in config:
        return OmegaConf.create(_linked(plain))
    for key in ("alpha", "batch_size", "channels", "image_size", "partition"):
        if key in plain and isinstance(plain.get("data"), dict) and plain["data"].get(key, ...) == plain[key]:
            config.data[key] = f"${{{key}}}"
    return config


def with_members(summary: dict[str, Any]) -> dict[str, Any]:
    """A summary that lists the workers that were left at the end.

    Example:
        >>> with_members({"workers": 2, "topology": "ring", "lost_workers": [1]})["members"]
        [0, 2]
    """
    if "members" in summary or not summary.get("topology"):
        return summary
    lost = summary.get("lost_workers") or []
    return summary | {"members": [worker for worker in range(summary["workers"] + len(lost)) if worker not in lost]}


def validations_from_logs(
    summary: Mapping[str, Any], metrics: Mapping[str, Mapping[int, float]]
) -> list[Mapping[str, Any]]:
    """Return the entry `validations`, which summaries up to 0.10.0 lack. What the scores have cost is not known."""
    scores = metrics.get(f"fidelity/{summary['features']}/frechet_distance", {})
    unknown = dict.fromkeys(("seconds", "bytes_sent", "distance"))
    return [unknown | {"step": step, "values": {"frechet_distance": score}} for step, score in scores.items()]


def _linked(old: dict[str, Any]) -> dict[str, Any]:
    def link(value: Any, place: str) -> Any:
        for pattern, source in _LINKS.items():
            if (found := re.fullmatch(pattern, place)) and old.get(name := found.expand(source), ...) == value:
                return f"${{{name}}}"
        if isinstance(value, dict):
            return {key: link(item, f"{place}.{key}") for key, item in value.items()}
        if isinstance(value, str) and place != "run_dir" and f"{value}/".startswith(f"{old['run_dir']}/"):
            return "${run_dir}" + value.removeprefix(old["run_dir"])
        return value

    new = {key: value if key == "ckpt_path" else link(value, key) for key, value in old.items()}
    if new.get("partition") != "dirichlet":
        new["alpha"] = None
    rounds = old["strategy"].get("rounds", 1) if isinstance(old["strategy"], dict) else 1
    new["topology"] = _by_name(new["topology"], rounds)
    rates = {player: old["model"].get(f"{player}_lr", _DEFAULT_LR) for player in ("generator", "discriminator")}
    new["lr"] = rates["generator"]
    for player, rate in rates.items():
        new[player] = {"lr": "${lr}" if rate == new["lr"] else rate}
        if f"{player}_lr" in old["model"] or old["model"]["_target_"].endswith(".DecentralizedGANModule"):
            new["model"][f"{player}_lr"] = f"${{{player}.lr}}"
    return new


def _by_name(topology: dict[str, Any], rounds: int) -> dict[str, Any] | str:
    """The name of a topology that has no settings of its own."""
    from lightning_decgan.topology import TOPOLOGIES  # imports NumPy, which --help does not need

    usual = {"workers": "${workers}", "seed": "${seed}", "rounds_per_draw": rounds}
    for name, kind in TOPOLOGIES.items():
        settings = {key: usual[key] for key in ("workers", *kind.settings)}
        if topology == {"_target_": f"lightning_decgan.topology.{kind.__name__}", **settings}:
            return name
    return topology
