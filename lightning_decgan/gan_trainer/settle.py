"""Settles the configuration of `decgan train`. This is the second of an option's three steps: parse, settle, build.

Hydra composes the files of conf/ with the typed options, once for each job. All else that decides a value is here.
`prepare` runs before Hydra, because a folder's recipe and a resumed run choose what it composes. `settle` completes
each configuration that Hydra has composed. Nothing changes a configuration after that.
"""

from __future__ import annotations

import itertools
import os
import sys
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from omegaconf import DictConfig, OmegaConf, open_dict
from omegaconf.errors import OmegaConfBaseException

from lightning_decgan.cli.conf_folder import config_dir
from lightning_decgan.cli.own_topology import needs_workers
from lightning_decgan.compat.hydra_api import register_resolver
from lightning_decgan.gan_trainer import sweep
from lightning_decgan.gan_trainer.options import joining
from lightning_decgan.gan_trainer.options.advice import Advice
from lightning_decgan.gan_trainer.options.headers import check_headers
from lightning_decgan.gan_trainer.options.own_images import RECIPE, register_recipe
from lightning_decgan.gan_trainer.options.own_networks import drop_recipe_settings
from lightning_decgan.gan_trainer.options.parse import CommandLine, quoted
from lightning_decgan.gan_trainer.options.spelling import check_keys, drop_other_strategies_options
from lightning_decgan.gan_trainer.options.stored_run import RESUMED, keep_stored_betas, register_resumed, trained_steps
from lightning_decgan.gan_trainer.runs.folder import CONFIG, find_checkpoint, path_option
from lightning_decgan.launch.description import Launch
from lightning_decgan.launch.invitation import is_open_run
from lightning_decgan.utils.checks import check_integer
from lightning_decgan.utils.errors import UsageError, as_usage_error
from lightning_decgan.utils.files import import_from_here

if TYPE_CHECKING:
    from lightning_decgan.gan_trainer.changes import Changes
    from lightning_decgan.gan_trainer.options.pretrained import Pretrained
    from lightning_decgan.peers.transport.emulation import Network

_GAN_MODULE = "lightning_decgan.gan.DecentralizedGANModule", "lightning_decgan.DecentralizedGANModule"


@dataclass(frozen=True)
class Request:
    """What a command asks of Hydra, and what all its jobs have in common.

    Attributes:
        line: the parsed command line.
        offer: the options of the run that this machine joins.
        config_name, flags, overrides: what Hydra is called with.
        told: lines for the user on what was found and chosen.
    """

    line: CommandLine
    offer: joining.RunOffer | None
    config_name: str
    flags: list[str]
    overrides: list[str]
    told: str


@dataclass(frozen=True)
class Settled:
    """One job, ready to be built.

    Attributes:
        config: the final configuration.
        typed: the options of the command line, with this job's values in a sweep.
        pretrained: the weights that `init_from` names.
        changes: what differs from the run that has saved `ckpt_path`.
        network: the emulated network, with the time of a step.
        summary: the job's result, if an earlier start of its sweep has finished it. Such a job is not built.
    """

    config: DictConfig
    typed: Mapping[str, str]
    pretrained: Pretrained | None = None
    changes: Changes | None = None
    network: Network | None = None
    summary: dict[str, Any] | None = None


def prepare(line: CommandLine, offer: joining.RunOffer | None = None) -> Request:
    """Decide what Hydra composes: the package's defaults, the recipe for a folder, or the options of an earlier run.

    Raises:
        UsageError: if a folder or a run that the line names cannot be used.

    Example:
        >>> from lightning_decgan.gan_trainer.options.parse import parse
        >>> request = prepare(parse(["-m", "strategy.rounds=1,3", "loss=hinge"]))
        >>> request.config_name, request.flags, request.overrides
        ('train', ['--multirun'], ['++strategy.rounds=1,3', 'loss=hinge'])
    """
    flags = _hydras_flags(line.flags)
    _check_output_folders(line)
    about_headers = check_headers(line)
    checkpoint = _find_checkpoint(line)
    has_recipe, told = register_recipe(line, offer)
    resumes = "resume" in line.typed
    new_groups = register_resumed(checkpoint, line) if checkpoint and resumes else []
    overrides = []
    for option in line.options:
        if option.name == "data" and has_recipe:
            overrides.append(f"experiment={RECIPE}")
        elif option.name in new_groups:
            overrides.append(f"+{option.word}")  # an earlier run's options have no list of groups
        elif option.name == "steps" and option.text.startswith("+") and checkpoint:
            overrides.append(_more_steps(checkpoint, option.values))
        elif option.name in ("hydra.run.dir", "run_dir") and is_open_run() and "new_folder:" not in option.text:
            folder = f'${{new_folder:"{line.path(option.name)}"}}'  # each worker writes into a folder of its own
            overrides.append(f"++{option.name}={quoted(folder)}")
        elif option.name != "resume":
            overrides.append(option.word)
    told += _hidden_files(line.flags) + about_headers
    return Request(line, offer, RESUMED if resumes else "train", flags, overrides, "\n".join(told))


def settle(config: DictConfig, request: Request, swept: Mapping[str, str] | None = None) -> Settled:
    """Complete a configuration that Hydra has composed, in place, and check its keys.

    Args:
        config: the configuration of one job.
        request: the command that the job belongs to.
        swept: the job's values of the options that a sweep varies; None for a single run.

    Raises:
        UsageError: if a value cannot be used, or contradicts the run that is resumed, joined or begun from.
    """
    from lightning_decgan.gan_trainer.changes import Changes
    from lightning_decgan.gan_trainer.network import settle_network
    from lightning_decgan.gan_trainer.options.pretrained import Pretrained

    typed = request.line.typed | dict(swept or {})
    if swept and "strategy" in swept:
        for key in drop_other_strategies_options(config, typed):
            del typed[key]
            print(f"{key} has no effect with strategy={swept['strategy']}", file=sys.stderr)
    for text in drop_recipe_settings(config, typed):
        print(text, file=sys.stderr)
    keep_stored_betas(config, typed)
    pretrained = None
    if request.offer is not None:  # the run has the networks and their weights
        joining.take_offer(config, request.offer, typed)
    elif config.get("init_from") is not None:
        pretrained = Pretrained.read(str(config.init_from))
        pretrained.take_networks(config, typed)
    _check_values(config)
    _defer_topology(config)
    _fit_to_machine(config, is_sweep=swept is not None)
    if swept is not None and (summary := sweep.go_on(config)):
        return Settled(config, typed, summary=summary)
    changes = None if config.ckpt_path is None else Changes(config, typed)  # it replaces keys that are gone
    check_keys(config)
    _check_strategy(config)
    if changes is not None or request.offer is not None:
        _follow_other_runs(config, changes, request.offer)
    return Settled(config, typed, pretrained, changes, settle_network(config, is_sweep=swept is not None))


def _hydras_flags(typed: Mapping[str, str]) -> list[str]:
    """Let `--config-path` be relative to the current folder, and have the package's files behind the user's.

    Hydra would look for it beside this package's code, and use no other files.
    """
    flags = dict(typed)
    if (path := flags.get("--config-path")) and "://" not in path:
        folder = Path(path).expanduser().absolute()
        if not folder.is_dir():
            raise UsageError(f"--config-path must be a folder of config files, found no {path}")
        if (other := flags.get("--config-dir")) and not (folder / "train.yaml").is_file():
            raise UsageError(f"say either --config-path or --config-dir, found both: {path} and {other}")
        flags["--config-path"] = str(folder)
        flags.setdefault("--config-dir", str(config_dir()))
    return [f"{flag}={value}" if value else flag for flag, value in flags.items()]


def _hidden_files(flags: Mapping[str, str]) -> list[str]:
    """Return a warning for each file in `--config-dir` that Hydra ignores, because the package has one of its name."""
    folder = Path(flags.get("--config-dir", config_dir()))
    if "--config-path" in flags or folder.resolve() == config_dir():
        return []
    names = sorted(file.relative_to(config_dir()) for file in config_dir().rglob("*.yaml"))
    return [
        f"{folder / name} is not used, because the package has a file of that name: rename it, or say --config-path"
        for name in names
        if (folder / name).is_file()
    ]


def _check_output_folders(line: CommandLine) -> None:
    """Refuse the folder of another run before Hydra writes there. A sweep can be started again in its own folder."""
    taken = [("hydra.sweep.dir", CONFIG)]
    if not is_open_run():  # its workers make new folders
        taken += [("hydra.run.dir", CONFIG), ("hydra.run.dir", "multirun.yaml")]
    for name, file in taken:
        if (folder := line.path(name)) and Path(folder, file).exists():
            raise UsageError(f"{name} must be a new folder, found {file} of another run in {folder}")


def _find_checkpoint(line: CommandLine) -> str | None:
    """Return the checkpoint that `resume` or `ckpt_path` names."""
    checkpoint = line.path("ckpt_path")
    if line.path("init_from") and (checkpoint or "resume" in line.typed):
        command = Advice(line.typed).again(without=["init_from"])
        raise UsageError(
            f"say either init_from, which begins a new run, or resume or ckpt_path, which go on with one: {command}"
        )
    if "resume" in line.typed:
        return str(find_checkpoint(Path(line.path("resume") or line.typed["resume"])))
    return checkpoint


def _more_steps(checkpoint: str, counts: Sequence[Any]) -> str:
    """Return the option for `steps=+N`, which counts from a checkpoint."""
    done = trained_steps(checkpoint)
    with as_usage_error(TypeError, ValueError):
        return "++steps=" + ",".join(str(done + check_integer("steps", count, 0)) for count in counts)


def _check_values(config: DictConfig) -> None:
    """Refuse broken links, and numbers that would otherwise be noticed late or in another process."""
    with as_usage_error(OmegaConfBaseException):
        OmegaConf.to_container(config, resolve=True)
    counts = "workers", "steps", "patience", "validate_every_steps", "class_slots"
    for key, least in {"seed": 0, **dict.fromkeys(counts, 1)}.items():
        if config.get(key) is not None:
            with as_usage_error(TypeError, ValueError):
                check_integer(key, config[key], least, 2**32 - 1 if key == "seed" else None)


def _defer_topology(config: DictConfig) -> None:
    """Let the strategy make a topology that is named by its `_target_`, because it knows the number of workers."""
    for key in ("topology", "strategy.topology"):
        section = OmegaConf.select(config, key)
        if isinstance(section, DictConfig) and "_target_" in section and needs_workers(section):
            with open_dict(section):
                section._partial_ = True


def _check_strategy(config: DictConfig) -> None:
    """Refuse the strategy's options now: timing a step and the classifier for the scores both train for a while."""
    from lightning_decgan.gan_trainer.build import make

    if isinstance(config.strategy, str):
        return
    import_from_here()
    with warnings.catch_warnings(action="ignore"):  # they come when the run's own strategy is built
        make(config, "strategy")
    factors = config.strategy.get("lr_scale")
    has_two_players = str(config.model.get("_target_")) in _GAN_MODULE  # a subclass may have more optimizers
    if has_two_players and OmegaConf.is_list(factors) and len(factors) != 2:
        raise UsageError(f"lr_scale must list the discriminator's factor and then the generator's, found {factors}")


def _fit_to_machine(config: DictConfig, is_sweep: bool) -> None:
    """Make the data's path absolute, as the run may be resumed from another folder, and follow `decgan run`."""
    from lightning_decgan.peers.rendezvous.restart import Restart

    root = OmegaConf.select(config, "data.root")
    if isinstance(root, str) and (os.path.exists(os.path.expanduser(root)) or config.data.get("download")):
        config.data.root = path_option(os.path.abspath(os.path.expanduser(root)))
    if not is_open_run():
        return
    if config.partition != "iid":
        raise UsageError(f"partition must be iid under decgan run, whose workers change, found {config.partition}")
    config.workers = 1  # `decgan run` starts the others, each with a GPU of its own
    if not is_sweep:  # a worker that has died and was started again goes on from there, if it finds nobody
        config.ckpt_path = Restart(Launch.read().journal).own_checkpoint() or config.ckpt_path


def _follow_other_runs(config: DictConfig, changes: Changes | None, offer: joining.RunOffer | None) -> None:
    """Fit the data's options to the run that is resumed or joined, whose classes must keep their numbers."""
    if changes is not None:
        changes.check_length()
        changes.check_folder()
    data = _look_at_data(config)
    order = changes.follow_classes(data) if changes else None
    if offer is not None and order is None:
        order = joining.order_of_classes(config, offer, data)
    if order is not None:
        OmegaConf.update(config, "data.class_order", order, force_add=True)
        data = _look_at_data(config)
    if offer is not None:
        joining.check_classes(config, offer, data)
    if changes is not None:
        changes.follow_length(data)


def _look_at_data(config: DictConfig) -> Any:
    """Make a DataModule that is not trained on. Its warnings come when the run's own is built."""
    from lightning_decgan.gan_trainer.build import make

    with warnings.catch_warnings(action="ignore"):
        return make(config, "data")


def _new_folder(path: str) -> str:
    """Makes a folder; where another run has taken the name in the same second, one with a number behind it."""
    for number in itertools.count(1):
        folder = Path(path if number == 1 else f"{path}-{number}").expanduser()
        try:
            folder.mkdir(parents=True)
        except FileExistsError:
            if not folder.exists():  # a folder above it is a link to nowhere
                raise UsageError(f"{folder} cannot be made: is its disk there?") from None
            continue
        return str(folder)
    raise AssertionError


register_resolver("new_folder", _new_folder, use_cache=True)
