"""What `decgan train` prints when a run ends: its results, what is wrong with it, or why it has failed."""

from __future__ import annotations

import errno
import os
import shutil
import tempfile
import traceback
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from lightning_decgan.gan_trainer.options.advice import Advice, resume_command
from lightning_decgan.gan_trainer.options.stored_run import stored_options, trained_steps
from lightning_decgan.gan_trainer.runs.folder import (
    BEFORE_SITE_LEFT,
    TRACEBACK,
    TROUBLE,
    find_checkpoint,
    run_folder,
)
from lightning_decgan.utils.damage import is_damaged_file
from lightning_decgan.utils.errors import UsageError

_NO_ROOM = os.strerror(errno.ENOSPC), "Disk quota exceeded"
_PLAYERS = "generator", "discriminator"
_OF_THE_MACHINE = "trainer", "strategy", "workers", "batch_size", "logger"
_FULL_BYTES = 1 << 16  # a disk with less room than this is full, whatever the error says


def report(summary: dict[str, Any], run_dir: Path, verdict: str | None = None, resumed: str | None = None) -> list[str]:
    """What is printed at the end of a run that has a summary. `resumed` is the checkpoint that it went on from.

    Example:
        >>> summary = {"workers": 1, "topology": None, "steps": 8, "seconds": 2.0, "images_per_second": 64.0,
        ...     "scores": {"frechet_distance": 2.5}, "scores_before": {"frechet_distance": 80.0},
        ...     "features": "digits_cnn", "last_sample_grid": "run/samples/step-000008-model.png"}
        >>> for line in report(summary, Path("run")):
        ...     print(line)
        trained 8 steps in 2.0 s with 1 worker, 64.0 images a second
        frechet_distance (features: digits_cnn): 80 before, 2.5 after
        samples:    run/samples/step-000008-model.png
    """
    workers = f"{summary['workers']} worker{'s' if summary['workers'] != 1 else ''}"
    topology = f" (topology {summary['topology']})" if summary["topology"] else ""
    rate = f", {summary['images_per_second']} images a second" if summary["images_per_second"] else ""
    lines = [f"trained {summary['steps']} steps in {summary['seconds']:.1f} s with {workers}{topology}{rate}"]
    if network := summary.get("network"):
        lines.append(f"separate machines would take {network['seconds']:,.1f} s (emulated)")
    if summary.get("extras"):
        lines.append(f"beyond plain gossip: {'; '.join(summary['extras'])}")
    measured = {when: summary[key] for when, key in (("before", "scores_before"), ("after", "scores")) if summary[key]}
    for name in summary["scores"] or {}:
        values = {when: scores[name] for when, scores in measured.items()}
        told = [f"{'not finite' if value is None else f'{value:.4g}'} {when}" for when, value in values.items()]
        lines.append(f"{name} (features: {summary['features']}): {', '.join(told)}")
    if summary.get("sites_changed") and len(measured) > 1:
        lines.append("sites have joined or left, so the scores before and after cannot be compared")
    if verdict:
        lines.append(verdict)
    return lines + _name_files(summary, run_dir, resumed) + _name_kept(run_dir)


def _name_files(summary: dict[str, Any], run_dir: Path, resumed: str | None) -> list[str]:
    """Return a line for each of the run's results."""
    files: dict[str, object] = {}
    if elsewhere := summary.get("checkpoint_elsewhere"):  # what is here is older
        files["checkpoint"] = elsewhere
    else:
        last = run_dir / "checkpoints" / f"last{summary.get('file_suffix') or ''}.ckpt"
        files = {"samples": summary["last_sample_grid"], "checkpoint": last.is_file() and last}
        if best := _best_checkpoint(summary, run_dir, resumed):
            batch = f" (batch {steps})" if (steps := _steps_in(best)) else ""
            lacking = "; the last scores lack one of its sites, so last.ckpt may be better for the others"
            files["best"] = f"{best}{batch}{lacking if summary.get('scores_lack_site') else ''}"
    files["summary"] = (run_dir / "summary.json").is_file() and run_dir / "summary.json"
    return [f"{name + ':':<11} {file}" for name, file in files.items() if file]


def _name_kept(run_dir: Path) -> list[str]:
    """Return a line for each checkpoint that was kept because a site left."""
    kept = sorted((run_dir / "checkpoints").glob(BEFORE_SITE_LEFT.format(step="*")))
    return [f"before a site left, with its classes: {path}" for path in kept]


def trouble(config: DictConfig, typed: Mapping[str, str], summary: Mapping[str, Any]) -> list[str]:
    """Return what is wrong with a run that has come to its end, and what to try; nothing for a healthy run."""
    run_dir = Path(config.run_dir).absolute()
    if not (file := run_dir / TROUBLE).is_file():
        return []
    best = _best_checkpoint(summary, run_dir, config.ckpt_path)
    # A checkpoint from the run's last step has the trouble too.
    earlier = [
        path for path in (best, config.ckpt_path) if path and _steps_in(path) < summary.get("steps", config.steps)
    ]
    lines = [f"warning:    {line}" for line in file.read_text(encoding="utf-8").splitlines()]
    return [*lines, f"try:        {_with_lower_rate(config, typed, earlier[0] if earlier else None)}"]


def way_on(config: DictConfig, typed: Mapping[str, str], error: BaseException) -> list[str]:
    """Return the lines that say how to go on after a run has failed or was stopped."""
    run_dir, lines = Path(config.run_dir).absolute(), []
    last: str | Path | None = config.ckpt_path
    with suppress(UsageError):  # there is none, or others train on
        last = find_checkpoint(run_dir)
    if _is_not_finite(error):
        lines.append(f"try a lower learning rate: {_with_lower_rate(config, typed, last)}")
    elif last is not None and last != config.ckpt_path:
        longer = {"steps": "+1"} if _steps_in(last) >= config.steps else {}
        lines.append(f"to go on from its last checkpoint: {resume_command(run_dir, longer)}")
    return lines + _name_kept(run_dir)


def explain_briefly(error: BaseException, run_dir: Path) -> str | None:
    """Save the traceback of a NaN or a full disk in a file, and return a line on it. Return None for other errors."""
    text = "".join(traceback.format_exception(error))
    if _is_not_finite(error):
        cause = "training has diverged"
    elif any(words in text for words in _NO_ROOM) or _is_full(run_dir):
        cause = f"the disk is full: make room for {run_dir}, or choose another place with hydra.run.dir=FOLDER"
    else:
        return None
    with suppress(OSError):
        (run_dir / TRACEBACK).write_text(text, encoding="utf-8")
        return f"{cause}; the traceback is in {run_dir / TRACEBACK}"
    with (
        suppress(OSError),
        tempfile.NamedTemporaryFile("wb", buffering=0, prefix="decgan-", suffix=f"-{TRACEBACK}", delete=False) as file,
    ):
        file.write(text.encode(errors="replace"))
        return f"{cause}; the traceback is in {file.name}"
    return cause


def _is_not_finite(error: BaseException) -> bool:
    """Whether an error is a NaN's. That of a worker in another process arrives as text."""
    return isinstance(error, FloatingPointError) or "FloatingPointError: " in str(error)


def _is_full(folder: Path) -> bool:
    return folder.is_dir() and shutil.disk_usage(folder).free < _FULL_BYTES


def _with_lower_rate(config: DictConfig, typed: Mapping[str, str], checkpoint: str | Path | None) -> str:
    """Return a command that goes back to a checkpoint, or begins anew, with half the lowest rates that were tried."""
    if checkpoint is None or (stored := stored_options(checkpoint)) is None:
        return Advice.of(typed, config.ckpt_path, config.data).new_run(_half_rates(config))
    # The checkpoint's run brings back the settings that worked. Those of this machine stay as they are now.
    own = {key: value for key, value in typed.items() if key.lstrip("+").partition(".")[0] in _OF_THE_MACHINE}
    options: dict[str, Any] = {} if run_folder(Path(checkpoint)) == Path(config.run_dir).absolute() else own
    if (root := config.data.get("root")) != stored.data.get("root"):
        options["data.root"] = root
    options["steps"] = max(config.steps, _steps_in(checkpoint) + 1)
    return resume_command(checkpoint, options | _half_rates(config, stored))


def _half_rates(*configs: DictConfig) -> dict[str, str]:
    """Return the options that halve the lowest of these runs' rates, at the place where they are set."""
    keys = ["lr"]
    for section, name in (("{}", "lr"), ("model", "{}_lr")):  # the second takes its value from the first
        places = [(section.format(player), name.format(player)) for player in _PLAYERS]
        if any(_is_set(each.get(where, {}), key) for each in configs for where, key in places):
            keys = [f"{where}.{key}" for where, key in places]
    rates = {key: [OmegaConf.select(each, key, default=each.get("lr")) for each in configs] for key in keys}
    return {key: f"{min(map(float, its)) / 2:.3g}" for key, its in rates.items() if None not in its}


def _is_set(section: DictConfig, key: str) -> bool:
    """Whether an option has a value of its own, and no link to another."""
    return key in section and not OmegaConf.is_interpolation(section, key)


def _best_checkpoint(summary: Mapping[str, Any], run_dir: Path, resumed: str | None) -> Path | None:
    """Return the best checkpoint. It is in an earlier run's folder, which may have moved, if this has not improved."""
    places = [run_dir / "checkpoints" / f"best{summary.get('file_suffix') or ''}.ckpt"]
    if noted := summary.get("best_checkpoint"):
        places += [Path(noted), Path(resumed or noted).with_name(Path(noted).name)]
    return next((path for path in places if path.is_file() and not is_damaged_file(path)), None)


def _steps_in(checkpoint: str | Path) -> int:
    with suppress(UsageError):  # it may hold only weights
        return trained_steps(str(checkpoint))
    return 0
