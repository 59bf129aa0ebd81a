"""The options and the summary in a run's folder, as today's version would have written them.

Version 0.1.0 wrote its options with every `${...}` resolved. A run that went on from them would write into the old
folder, and `steps=+2000` would change nothing. Later versions resolved the section `data` of a run with scores.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any, cast

from omegaconf import DictConfig, OmegaConf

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


def read_options(file: Path) -> DictConfig:
    """The options in a run's `config.yaml`."""
    config = cast(DictConfig, OmegaConf.load(file))
    is_resolved = "${" not in OmegaConf.to_yaml(config) and "topology" in config and "generator" not in config
    if is_resolved:
        return OmegaConf.create(_linked(cast(dict, OmegaConf.to_container(config))))
    plain: Any = OmegaConf.to_container(config)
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
