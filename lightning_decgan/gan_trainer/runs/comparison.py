"""Compares runs: groups those that differ only in their seed, and names each group by what sets it apart."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

from lightning_decgan.cli.pages import option
from lightning_decgan.cli.race import Contender, Validation

if TYPE_CHECKING:
    from lightning_decgan.gan_trainer.runs.facts import Run


class Spread(NamedTuple):
    """The mean and the range of a figure over seeds."""

    mean: float
    low: float
    high: float


@dataclass
class Setting:
    """Runs with the same options but for the seed."""

    runs: list[Run]
    name: str = ""

    @property
    def seeds(self) -> int:
        """How many seeds were started."""
        return len({run.seed for run in self.runs})

    @property
    def finished(self) -> list[Run]:
        """One finished run for each seed. A run whose last score is not finite does not count."""
        good = [
            run for run in self.runs if run.state == "finished" and (run.score is not None or not run.summary["scores"])
        ]
        return _one_for_each_seed(good)

    @property
    def features(self) -> str:
        """The feature network of the scores; empty without scores."""
        return next((run.summary["features"] for run in self.finished if run.summary["features"]), "")

    def spread(self, figure: str) -> Spread | None:
        """Return the mean and range of an attribute of the finished runs; None unless all of them have it."""
        values = [getattr(run, figure) for run in self.finished]
        return Spread(statistics.fmean(values), min(values), max(values)) if values and None not in values else None

    @property
    def contender(self) -> Contender:
        """The validations of each finished seed, or of every seed while none has finished."""
        runs = self.finished or _one_for_each_seed(self.runs)
        method = (runs[0].typed or {}).get("strategy") or runs[0].summary["strategy"]
        features = runs[0].summary["features"] or ""
        step_ms = (runs[0].summary["network"] or {}).get("step_ms")
        return Contender(self.name, method, runs[0].network, [run.validations for run in runs], features, step_ms)


def _one_for_each_seed(runs: Iterable[Run]) -> list[Run]:
    """A job that was started again has several folders, and so has one of `decgan run`."""
    return list({run.seed: run for run in sorted(runs, key=lambda run: run.name, reverse=True)}.values())


def group_by_setting(runs: Sequence[Run]) -> list[Setting]:
    """Return the settings of these runs with their names, the best first."""
    groups: dict[str, list[Run]] = {}
    for run in runs:
        groups.setdefault(repr(sorted(options_of(run).items())), []).append(run)
    settings = [Setting(sorted(its, key=lambda run: (len(run.seed), run.seed))) for its in groups.values()]
    firsts = [setting.runs[0] for setting in settings]
    keys = _telling_keys(firsts)
    for setting, run in zip(settings, firsts, strict=True):
        words = [key if key.startswith("~") else f"{key}={value}" for key in keys if (value := _value(run, key))]
        setting.name = " ".join(words) or "defaults" * (len(settings) > 1)

    def rank(setting: Setting) -> tuple[bool, str, float]:
        score = setting.spread("score")
        return score is None, setting.features, score.mean if score else 0.0

    return sorted(settings, key=rank)


def label_runs(settings: Sequence[Setting]) -> dict[str, str]:
    """Return a label such as `topology=ring seed=1` for each run, by the name of its folder."""
    has_seeds = len({run.seed for setting in settings for run in setting.runs}) > 1
    return {
        run.name: f"{setting.name} {f'seed={run.seed}' * has_seeds}".strip() or run.name
        for setting in settings
        for run in setting.runs
    }


def jobs_with_options(runs: Sequence[Run]) -> Iterator[tuple[dict[str, Any], list[Validation]]]:
    """Yield for each run its folder, the options that tell it from the others, and its validations."""
    settings = group_by_setting(runs)
    keys = _telling_keys([setting.runs[0] for setting in settings])
    for run in sorted(runs, key=lambda run: (len(run.name), run.name)):
        options = {key: _value(run, key) for key in keys}
        yield {"job": run.name, **options, "seed": run.seed, "emulated": run.network}, run.validations


def differing_options(runs: Sequence[Run]) -> list[str]:
    """Return the options that are not the same in all of these runs, apart from the seed."""
    options = [options_of(run) for run in runs]
    keys = dict.fromkeys(key for its in options for key in its)
    return [key for key in keys if any(its.get(key, ...) != options[0].get(key, ...) for its in options)]


def options_of(run: Run) -> dict[str, Any]:
    """Return the options that make a run's setting."""
    options = {key: value for key, value in run.options.items() if key not in ("seed", "run_dir")}
    if run.typed is not None and not run.typed.keys() & {"ckpt_path", "resume"}:
        options["ckpt_path"] = None  # a sweep that is started again sets it by itself
    return options


def _telling_keys(runs: Sequence[Run]) -> list[str]:
    """Return the typed options that differ, and as many others as it takes to tell all runs apart."""
    typed = dict.fromkeys(key for run in runs for key in run.typed or () if not key.startswith("hydra"))
    typed = dict.fromkeys(sorted(typed, key=lambda key: key != "strategy"))  # a name begins with the method

    def differs(key: str) -> bool:  # an option of one method is left out of the others' jobs, which tells nothing new
        return len({_value(run, key) for run in runs} - ({""} if key.startswith("strategy.") else set())) > 1

    keys = [key for key in typed if key not in ("seed", "run_dir") and differs(key)]

    def count_names(keys: Sequence[str]) -> int:
        return len({tuple(_value(run, key) for key in keys) for run in runs})

    for key in differing_options(runs):
        if count_names([*keys, key]) > count_names(keys):
            keys.append(key)
    return keys


def _value(run: Run, key: str) -> str:
    """Return an option for a name; empty if the run lacks it."""
    typed, value = run.typed or {}, run.options.get(key, "")
    if key in typed and isinstance(value, str):  # only the command line has loss=hinge or ~callbacks.fidelity
        return typed[key] or key
    if key == "topology" and "${topology}" not in run.options.values():  # DDP has none
        return ""
    return f"{value:.6g}" if isinstance(value, float) else option(value)
