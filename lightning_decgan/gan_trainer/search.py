"""Lets an Optuna search go on in its folder, and names its options as the user has typed them.

The folder's `search.json` has the values of each job. A search that is started again first launches those jobs once
more, like any other sweep, so the finished ones only return their scores. After that Optuna suggests new values.

Only a search imports this module, because it needs the extra `[sweep]`.
"""

from __future__ import annotations

import json
import math
import secrets
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

import optuna
from hydra_plugins.hydra_optuna_sweeper import _impl
from optuna.distributions import BaseDistribution, distribution_to_json, json_to_distribution
from optuna.exceptions import ExperimentalWarning
from optuna.trial import FrozenTrial, Trial, TrialState
from sqlalchemy.exc import SQLAlchemyError

from lightning_decgan.compat.patches import patched
from lightning_decgan.gan_trainer.runs.folder import runs_below
from lightning_decgan.utils.errors import UsageError, as_usage_error
from lightning_decgan.utils.files import write_json_atomically
from lightning_decgan.utils.temporary import changed

SEARCH = "search.json"
"""The search space of a sweep with Optuna, and the values of each job that was launched."""

_JOB_ID = "decgan_job"  # a trial's attribute, by which a job finds it in a storage that other searches may share


@dataclass
class _Job:
    """What Optuna has chosen for one job, as plain values. `notes` holds the job's ID and the sampler's notes."""

    params: dict[str, Any]
    distributions: dict[str, str]
    notes: dict[str, Any]

    def words(self, fixed: Mapping[str, Any]) -> list[str]:
        return [f"{name}={value}" for name, value in {**self.params, **fixed}.items()]

    def as_trial(self, score: float | None = None) -> FrozenTrial:
        return optuna.trial.create_trial(
            state=TrialState.RUNNING if score is None else TrialState.COMPLETE,
            value=score,
            params=self.params,
            distributions={name: json_to_distribution(text) for name, text in self.distributions.items()},
            system_attrs=self.notes,
        )


class Search(_impl.OptunaSweeperImpl):
    """Hydra's sweeper for Optuna, with `n_trials` as the number of jobs in the sweep's folder."""

    def sweep(self, arguments: list[str]) -> None:
        """Run the search. Optuna gets the options without the `++` that Hydra needs before them."""
        self._forced = {word[2:].partition("=")[0] for word in arguments if word.startswith("++")}
        words = [word.removeprefix("++") for word in arguments]
        parsed = _impl.create_params_from_overrides([*self._parse_sweeper_params_config(), *words])
        space, self._fixed = parsed[:2]
        self._deletions = parsed[2] if len(parsed) > 2 else []  # from Hydra 1.4 on, options such as `~callbacks.x`
        self._space = _as_json({name: values for name, values in space.items() if name not in self._fixed})
        self._file = Path(self.sweep_dir, SEARCH)
        self._file.parent.mkdir(parents=True, exist_ok=True)  # the storage may be a file in it
        self._jobs = self._read_jobs()
        with patched(optuna, create_study=partial(self._open_study, optuna.create_study)):
            super().sweep(words)

    def _read_jobs(self) -> list[_Job]:
        """Return the jobs that earlier starts of this search have launched."""
        if not self._file.is_file():
            return []
        with as_usage_error(ValueError, KeyError, TypeError, prefix=f"{self._file} is damaged: "):
            stored = json.loads(self._file.read_text())
            space, jobs = stored["space"], [_Job(**job) for job in stored["jobs"]]
        if space == self._space:
            return jobs
        if not runs_below(self._file.parent):  # all jobs were refused, and the user has corrected the command
            return []
        other = [name for name in sorted({*space, *self._space}) if space.get(name) != self._space.get(name)]
        raise UsageError(
            "hydra.sweep.dir must be new or the folder of the same Optuna search, found one over other values of"
            f" {', '.join(other)} in {self._file.parent}"
        )

    def _open_study(self, create_study: Callable[..., optuna.Study], **settings: Any) -> optuna.Study:
        """Return the study, after the earlier jobs have finished and it has their scores."""
        with as_usage_error(SQLAlchemyError, ImportError, prefix="hydra.sweeper.storage: "):
            study = create_study(**settings)
        warnings.filterwarnings("ignore", "(create|add)_trial is experimental", ExperimentalWarning)
        while jobs := self._jobs[self.job_idx : self.job_idx + self.n_jobs]:
            for job in jobs:
                _pass_over(study, job.as_trial())
            overrides = [self._for_hydra([*job.words(self._fixed), *self._deletions]) for job in jobs]
            results = self.launcher.launch(overrides, initial_job_idx=self.job_idx)
            for job, result in zip(jobs, results, strict=True):
                _tell(study, job, result.return_value)
            self.job_idx += len(jobs)
        self.n_trials -= len(self._jobs)
        return study

    def _configure_trials(self, trials: list[Trial], *options: Any) -> Sequence[Sequence[str]]:
        """Let Optuna choose the values of the next jobs, and write them down before the jobs begin."""
        overrides = super()._configure_trials(trials, *options)
        for trial in trials:
            trial.storage.set_trial_system_attr(trial._trial_id, _JOB_ID, secrets.token_hex(8))
            notes = trial.storage.get_trial_system_attrs(trial._trial_id)
            self._jobs.append(_Job(trial.params, _as_json(trial.distributions), notes))
        write_json_atomically(self._file, {"space": self._space, "jobs": [*map(asdict, self._jobs)]})
        return [*map(self._for_hydra, overrides)]

    def _for_hydra(self, words: Iterable[str]) -> list[str]:
        return [f"++{word}" if word.partition("=")[0] in self._forced else word for word in words]


def installed() -> AbstractContextManager[None]:
    """Within the block, Hydra's plugin uses `Search`. Hydra itself accepts no sweeper from outside its plugins."""
    return patched(_impl, OptunaSweeperImpl=Search)


def _as_json(distributions: Mapping[str, BaseDistribution]) -> dict[str, str]:
    return {name: distribution_to_json(values) for name, values in distributions.items()}


def _pass_over(study: optuna.Study, trial: FrozenTrial) -> None:
    """Use up the sampler's random numbers for an earlier trial. With a seed it would suggest the same values again."""
    for name, values in trial.distributions.items():
        study.sampler.sample_independent(study, trial, name, values)


def _tell(study: optuna.Study, job: _Job, score: float) -> None:
    """Give the study the score of an earlier job, unless its storage has it already."""
    stored = [trial for trial in study.get_trials(False) if trial.system_attrs.get(_JOB_ID) == job.notes[_JOB_ID]]
    if stored and stored[-1].state == TrialState.RUNNING:
        with changed(study, sampler=optuna.samplers.RandomSampler()):  # a grid sampler raises after its last trial
            study.tell(stored[-1].number, score)
    elif not any(math.isclose(trial.value, score, rel_tol=1e-6) for trial in stored if trial.value is not None):
        study.add_trial(job.as_trial(score))
