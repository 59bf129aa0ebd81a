"""A run's folder: how it is found, and that no other run writes into it."""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote

import yaml  # type: ignore[import-untyped]
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

from lightning_decgan.cli.results_file import read_record, read_summary
from lightning_decgan.compat.hydra_api import register_resolver
from lightning_decgan.launch.invitation import is_open_run
from lightning_decgan.utils.errors import UsageError

SMALL_GENERATOR = Path(__file__).with_name("clothes.ckpt")
"""What is drawn from where no run is named; `make generator` makes it anew."""

CONFIG = "config.yaml"
"""The options of a run. Where this file is, nobody else trains."""
OWN_CURVES = "own_curves.jsonl"
"""What a worker of `decgan run` has logged while another one had the loggers."""
TYPED = "typed.json"
"""The options that were on its command line."""
JOB_ERROR = "job_error.json"
"""Why a job of a sweep has no result: its number, its options, the error, and whether it was refused at the start."""
TROUBLE = "trouble.txt"
"""What was wrong with the run at its last validation. A healthy run has no such file."""
TRACEBACK = "traceback.txt"
"""The details of a failure that the terminal has explained in a few lines."""

BEFORE_SITE_LEFT = "before-site-left-step-{step}.ckpt"
"""The name of a checkpoint that is kept because a site has left the run after it."""

_SECTIONS = {"model", "data", "trainer", "callbacks", "logger"}  # of the options of every run
# Half of a YAML file is valid YAML too, so `CONFIG` has these lines. Earlier releases wrote neither.
_FIRST_LINE, _LAST_LINE = "# The options of a run of decgan train.", "# End of the options."


def run_folder(path: Path) -> Path:
    """The folder of a run, from itself or a checkpoint; of a checkpoint that was moved, the folder that it is in.

    Of the small generator that comes with this package it is the current folder.

    Example:
        >>> run_folder(Path("runs/a/checkpoints/last.ckpt")).name, run_folder(Path("runs/a/moved.ckpt")).name
        ('a', 'a')
    """
    if path == SMALL_GENERATOR:
        return Path()
    if path.is_dir():
        return path.absolute()
    folder = path.absolute().parent
    return folder.parent if folder.name == "checkpoints" else folder


def find_runs(path: Path) -> list[Path]:
    """The folders of the runs in a folder, such as a sweep's; a run's folder, or a checkpoint in it, is that of one.

    Raises:
        UsageError: if there is none.
    """
    folder = run_folder(path)
    runs = [folder] if holds_run(folder) or not path.is_dir() else runs_below(folder)
    if not any(map(holds_run, runs)):
        raise UsageError(
            f"{path} must be the folder of a run or a sweep, or a run's checkpoint; found no {CONFIG}, "
            "which a run writes when it begins"
        )
    return list(filter(holds_run, runs))


def runs_below(folder: Path) -> list[Path]:
    """Return the folders of all runs in a folder and its subfolders."""
    return sorted(file.parent for file in folder.rglob(CONFIG) if holds_run(file.parent))


def failed_jobs(folder: Path) -> list[dict[str, Any]]:
    """Return the content of each `JOB_ERROR` in a sweep's folder, in the order of the jobs."""
    return sorted((read_record(file) for file in folder.glob(f"*/**/{JOB_ERROR}")), key=lambda job: job["job"])


def sample_grids(folder: Path) -> dict[int, Path]:
    """The pictures of samples that a run has drawn, by steps of training: of the consensus, if it is there."""
    for shown in ("consensus", "model", "worker-*"):
        grids = {int(path.name.split("-")[1]): path for path in (folder / "samples").glob(f"step-*-{shown}.png")}
        if grids:
            return dict(sorted(grids.items()))
    return {}


def load_config(file: Path) -> DictConfig:
    """Return the options in a run's `CONFIG` as they are written; raises a UsageError if the file is damaged."""
    text = file.read_text(encoding="utf-8", errors="replace")
    with suppress(ValueError, OSError, yaml.YAMLError, OmegaConfBaseException):  # OmegaConf's OSError: a single value
        options = OmegaConf.load(file)
        is_cut_short = text.startswith(_FIRST_LINE) and _LAST_LINE not in text
        if isinstance(options, DictConfig) and {*options} >= _SECTIONS and not is_cut_short:
            return options
    raise UsageError(
        f"{file} is damaged or cut short: copy it again. To go on without it, repeat the run's command with"
        " ckpt_path=CHECKPOINT"
    )


def typed_options(folder: Path, later: tuple[Path, ...] = ()) -> dict[str, str] | None:
    """What was on a run's command line, and on those of the runs that it resumes; None if it has not noted that."""
    try:
        own = dict(json.loads((folder / TYPED).read_text()))
        if "resume" not in own:  # reading the options takes far longer
            return own
        options: Any = OmegaConf.to_container(load_config(folder / CONFIG))
    except (OSError, ValueError, TypeError, UsageError):
        return None
    earlier = run_folder(Path(str(options.get("ckpt_path"))))
    goes_on = holds_run(earlier) and earlier not in later
    return ((typed_options(earlier, (*later, earlier)) or {}) if goes_on else {}) | own


def named_checkpoint(folder: Path, name: str, summary: Mapping[str, Any]) -> Path:
    """Return the path of a run's "last" or "best" checkpoint. One saved after a network split has a suffix."""
    newer = folder / "checkpoints" / f"{name}{summary.get('file_suffix') or ''}.ckpt"
    return newer if newer.is_file() else newer.with_stem(name)


def find_checkpoint(path: Path) -> Path:
    """The last checkpoint of a run's folder; a checkpoint is its own."""
    summary = read_summary(path)
    found = named_checkpoint(path, "last", summary) if path.is_dir() else path
    if elsewhere := summary.get("checkpoint_elsewhere"):
        older = f"; to use an older one, name {found}" if found.is_file() else ""
        raise UsageError(f"the last checkpoint of {path} is {elsewhere}{older}")
    if not found.is_file():
        if (path / CONFIG).is_file():
            others = ", ".join(map(str, sorted(path.glob("checkpoints/*.ckpt"))))
            advice = f"name one of {others}" if others else "with decgan run, it is on the first machine until the end"
            raise UsageError(
                f"{path} has no checkpoint: the callback `checkpoint` saves one at each validation; {advice}"
            )
        raise UsageError(f"{path} must be a run's folder or a checkpoint, found no {found}")
    return found


def path_option(path: str | Path) -> str:
    """A path as the value of an option, in which `${x}` would stand for another option.

    Hydra resolves options several times, so a backslash does not last; but a `Path` is left alone.

    Example:
        >>> path_option("/photos"), str(OmegaConf.create({"root": path_option("/${x}")}).root)
        ('/photos', '/${x}')
    """
    return f"${{decgan_path:'{quote(os.fsencode(path))}'}}" if "${" in str(path) else str(path)


register_resolver("decgan_path", lambda text: Path(unquote(text, errors="surrogateescape")))


def claim_folder(config: DictConfig, typed: Mapping[str, str] | None = None) -> Path:
    """Makes the folder of a run and writes its options there, and which of them were typed.

    Raises:
        UsageError: if the folder holds another run, or a callback or logger would write into the folder of one.
    """
    folder = Path(config.run_dir).absolute()
    for section in ("callbacks", "logger", "trainer"):
        for where, value in leaves(OmegaConf.to_container(config[section], resolve=True), section):
            # Feature networks are named owner/model, and only read.
            if not isinstance(value, str) or "://" in value or ".features." in where:
                continue
            is_folder, path = where.endswith(("dirpath", "save_dir")), Path(value).absolute()
            if path.is_relative_to(folder) or not (is_folder or os.sep in value):
                continue
            # Whoever goes on with a run may go on writing where it did.
            is_new = config.ckpt_path is None and not is_open_run()
            written = "*.ckpt", "step-*.png", "csv/metrics.csv", "tensorboard/events.*"
            is_taken = is_new and any(any(path.glob(name)) for name in written)
            if any(map(holds_run, (path, *path.parents))) or (is_folder and is_taken):
                raise UsageError(f"{where} must not be a folder with the files of another run, found {value}")
    folder.mkdir(parents=True, exist_ok=True)
    try:
        with (folder / CONFIG).open("x", encoding="utf-8") as file:
            file.write(f"{_FIRST_LINE}\n{OmegaConf.to_yaml(config)}{_LAST_LINE}\n")
        if typed is not None:
            (folder / TYPED).write_text(json.dumps(typed))
    except FileExistsError as error:
        raise UsageError(
            f"run_dir must be a new folder, found another run in {folder}; "
            f"to go on with that one: decgan train resume={shlex.quote(str(folder))} steps=+2000"
        ) from error
    except OSError as error:  # the disk is full, say
        (folder / CONFIG).unlink(missing_ok=True)  # or the folder would stand for a run
        raise UsageError(f"run_dir: {folder} cannot be written: {error.strerror}") from error
    return folder


def holds_run(folder: Path) -> bool:
    """Whether a run has begun in this folder. Its options may be damaged."""
    file = folder / CONFIG
    return file.is_file() and ((folder / TYPED).is_file() or "\nrun_dir: " in file.read_text(errors="replace"))


def leaves(value: Any, where: str = "") -> Iterator[tuple[str, Any]]:
    """The plain values of nested dictionaries and lists, each with its place: `model.generator.width`.

    Example:
        >>> list(leaves({"a": {"b": [1, 2]}}))
        [('a.b[0]', 1), ('a.b[1]', 2)]
    """
    if isinstance(value, dict):
        for key, item in value.items():
            yield from leaves(item, f"{where}.{key}".lstrip("."))
    elif isinstance(value, list | tuple):  # YAML's !!pairs are tuples
        for index, item in enumerate(value):
            yield from leaves(item, f"{where}[{index}]")
    else:
        yield where, value
