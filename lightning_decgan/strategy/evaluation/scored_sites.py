"""Keeps scores from being compared unless they were measured on the same data.

Each site validates on its own data. So a logged score means something else once a site has joined or left. Every worker
remembers the sites of a score for itself, and tells the others only how they differ from the present ones.

Those workers count that answer when the score is there. If one that had a share of the data does not, the score is
*partial*, and is compared with no other.
"""

from __future__ import annotations

import enum
import itertools
import logging
import math
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from lightning_decgan.compat.lightning_api import EarlyStopping, ModelCheckpoint
from lightning_decgan.gossip.workers.sites import Site, data_of, do_digests_match
from lightning_decgan.peers.membership.members import Row
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.data.own_data import FOR_OTHER_SITES
from lightning_decgan.strategy.evaluation.setup import Evaluations
from lightning_decgan.strategy.fit_state import Run

_log = logging.getLogger("lightning_decgan")

_KEY = "scored_sites"  # in a checkpoint

Marks = list[list[Any]]
"""The marks of some sites, as plain values for a checkpoint."""


class Change(enum.StrEnum):
    """How the present sites differ from those of an earlier score."""

    NONE = enum.auto()
    #: Some sites are absent, and none is new.
    FEWER = enum.auto()
    NEW = enum.auto()


class Mark(NamedTuple):
    """What tells a site from the others, also after a return or a resume. What is 0 or empty is unknown.

    Attributes:
        samples: the number of its training samples.
        digests: the hashes of a few of them, which a site with `data="own"` does not publish.
        host: the machine of such a site, under `decgan run`. Elsewhere a resumed job may get other machines.
        machines: the hosts of its workers, which stay when its data grows between two runs.
    """

    samples: int = 0
    digests: Sequence[str] = ()
    host: str = ""
    machines: Sequence[str] = ()

    def matches(self, other: Mark) -> bool:
        """Whether nothing that is known of both tells them apart."""
        if self.samples and other.samples and self.samples != other.samples:
            return False
        if self.host and other.host and self.host != other.host:
            return False
        return do_digests_match(self.digests, other.digests)

    def shares_machine(self, other: Mark) -> bool:
        """Whether one machine has been a member of both."""
        return not {*self.machines}.isdisjoint(other.machines)


_UNKNOWN = Mark()  # matches any site
_NEVER_MET = Mark(samples=-1, host="?")  # matches none


def present_sites(strategy: Any) -> Marks:
    """Return the marks of the sites that take part. The only site of a closed run gets a mark that matches any."""
    if not _may_have_sites(strategy):
        return [[*_UNKNOWN]]
    run: Run = strategy.run
    rows = run.sites.rows_by_worker()
    sites, is_open = run.sites.among(rows), run.settings.plan.may_join
    if len(sites) == 1 and not is_open:  # nobody can join, so this site is one that was there before
        return [[*_UNKNOWN]]
    return [[*mark_of(site, rows, is_open)] for site in sites]


def mark_of(site: Site, rows: Mapping[int, Row], is_open: bool) -> Mark:
    """Return the mark of a site, given the rows of its workers and whether machines can join the run."""
    first = rows[site.workers[0]]
    data = data_of(first)
    if data.setting == "shared":
        return _UNKNOWN
    host = first.endpoint.host if data.setting == "own" and is_open else ""
    return Mark(site.samples, [*data.digests], host, sorted({rows[worker].endpoint.host for worker in site.workers}))


def pair_up(earlier: Sequence[Mark], present: Sequence[Mark]) -> dict[int, int]:
    """Return for the index of each present site its index among the earlier ones, if it is one of them."""
    pairs: dict[int, int] = {}
    for is_same in (Mark.matches, Mark.shares_machine):
        for (now, site), (then, before) in itertools.product(enumerate(present), enumerate(earlier)):
            if now not in pairs and then not in pairs.values() and is_same(site, before):
                pairs[now] = then
    return pairs


def compare_sites(strategy: Any, earlier: Marks | None) -> tuple[Change, Marks]:
    """Compare the present sites with those of an earlier score. All workers must call this, and get the same answer.

    Args:
        strategy: any strategy.
        earlier: the sites of that score; None if this worker does not know them, as one that has joined does not.

    Returns:
        The change, as the first worker that knows the earlier sites sees it; and the earlier sites, as far as this
        worker can tell them. A score whose sites nobody knows counts as that of a single site.
    """
    present = present_sites(strategy)
    own = None if earlier is None else _change(earlier, present)
    answers = [own, _change([[*_UNKNOWN]], present)]
    reports = strategy.gather_values(answers, "the sites of a score") if _may_have_sites(strategy) else [answers]
    informed, guessed = zip(*reports, strict=True)
    change = Change(next(filter(None, (*informed, *guessed))))
    if change is Change.FEWER and own is not Change.FEWER:
        earlier = [*present, [*_NEVER_MET]]
    return change, earlier or present


def _may_have_sites(strategy: Any) -> bool:
    run = getattr(strategy, "run", None)
    return isinstance(run, Run) and run.is_connected and run.settings.plan.may_have_sites


def _change(earlier: Marks, present: Marks) -> Change:
    pairs = pair_up([Mark(*mark) for mark in earlier], [Mark(*mark) for mark in present])
    if len(pairs) < len(present):
        return Change.NEW
    return Change.FEWER if len(pairs) < len(earlier) else Change.NONE


class _Answer(NamedTuple):
    """What a worker says when there are new scores.

    Attributes:
        validators: the workers among which it has seen the data divided.
        has_same_sites: whether the sites that it sees are those of the last scores.
        was_partial: whether the last scores were partial.
    """

    validators: Sequence[int]
    has_same_sites: bool
    was_partial: bool


class ScoredSites:
    """Looks after Lightning's own users of scores when new scores cannot be compared with the last ones.

    `EarlyStopping` and `ReduceLROnPlateau` start anew, which can only cost time. With other sites a `ModelCheckpoint`
    does so too, but its files stay. It never ranks a partial score, whose model is saved as `NAME-partial.ckpt`.

    Args:
        run: this worker's `Run`.
        evaluations: knows who has a share of a validation.
        protect: keeps the checkpoints of these names from being overwritten.

    Attributes:
        have_changed: whether the sites have changed since the training began. Only runs that monitor a score look.
    """

    def __init__(self, run: Run, evaluations: Evaluations, protect: Callable[[Iterable[str]], None]) -> None:
        self._run, self._evaluations, self._protect = run, evaluations, protect
        self._was_partial = False
        self._before_validation: dict[str, Any] = {}  # the monitored values
        self._whole_scores: dict[str, torch.Tensor] = {}  # what replaces the partial ones after their step
        self._last: Marks | None = None
        self.have_changed = False

    def begin_training(self) -> None:
        """Note the sites with which a new run begins."""
        self._whole_scores = {}  # an earlier fit's
        if self._last is None and not self._run.is_outside and not self._run.trainer.ckpt_path:
            self._last = present_sites(self._run.trainer.strategy)

    def save(self, checkpoint: dict[str, Any]) -> None:
        """Add the sites of the last validation to a checkpoint. They are not sent to other sites."""
        is_known = self._last not in (None, [[*_UNKNOWN]])
        if self.have_changed or (is_known and self._is_needed):
            checkpoint[_KEY] = {"sites": self._last, "have_changed": self.have_changed}
            checkpoint.setdefault(FOR_OTHER_SITES, {})[_KEY] = {}

    def load(self, checkpoint: Mapping[str, Any]) -> None:
        """Take the sites of the last validation from a checkpoint that is resumed."""
        state = checkpoint.get(_KEY, {"sites": [[*_UNKNOWN]]})
        self._last, self.have_changed = state.get("sites"), state.get("have_changed", False)

    def begin_validation(self) -> None:
        """Remember the scores that this validation will replace."""
        logged, names = self._run.trainer.callback_metrics, (str(saver.monitor) for saver in self._savers())
        self._before_validation = {name: logged[name] for name in names if name in logged}

    def hide_partial_scores(self) -> None:
        """Put back the last whole scores, for the callbacks that save between validations. Call this after a batch."""
        if self._whole_scores:
            self._run.trainer.callback_metrics.update(self._whole_scores)
            self._whole_scores = {}

    def see_new_scores(self) -> None:
        """Find out who has measured the new scores, before any callback sees them. All workers must call this."""
        run = self._run
        if run.trainer.sanity_checking or not self._is_needed:
            return
        has_same_sites = _change(self._last or [[*_UNKNOWN]], present_sites(run.trainer.strategy)) is Change.NONE
        own = _Answer(self._evaluations.validators, has_same_sites, self._was_partial)
        gathered = run.collectives.gather_values("the workers of a score", own)
        if run.is_outside:  # the others have evicted this worker, so it has validated alone
            for saver in self._savers():
                internals.pass_over_step(saver, run.trainer)
            return
        answers = [*map(_Answer._make, gathered.values())]
        validators = {worker for answer in answers for worker in answer.validators}
        self._was_partial = not validators <= gathered.keys()
        with self._evaluations.among(gathered):
            if self._was_partial or not validators or not all(answer.has_same_sites for answer in answers):
                self._follow_sites()
            else:
                self._last = present_sites(run.trainer.strategy)
            if self._was_partial:
                text = f"a worker was lost in the validation, so the scores of step {self._step} lack its share"
                self._say(text, *self._reset_patience(), *self._file_as_partial())
                self._whole_scores = self._scores_before_validation()
            elif any(answer.was_partial for answer in answers):
                self._reset_patience()

    def _scores_before_validation(self) -> dict[str, torch.Tensor]:
        """Return the earlier value of each monitored score that is new; if none is comparable, the worst finite one."""
        now, before = self._run.trainer.callback_metrics, self._before_validation
        scores = {}
        for saver in self._savers():
            if (name := str(saver.monitor)) in now and now[name] is not before.get(name):
                worst = torch.tensor(worst_score(saver.mode), device=now[name].device).nan_to_num()
                scores[name] = before.get(name, worst) if saver.best_k_models else worst
        return scores

    def _follow_sites(self) -> None:
        """Start anew if the sites are not those of the last scores. All workers must call this."""
        strategy = self._run.trainer.strategy
        change, _ = compare_sites(strategy, self._last)
        self._last = present_sites(strategy)
        if change is Change.NONE:
            return
        self.have_changed = True
        what = "a site has joined" if change is Change.NEW else "a site is absent"
        text = f"{what}, so the scores from step {self._step} on cannot be compared with those before"
        self._say(text, *self._reset_patience(), *self._reset_savers())

    @property
    def _step(self) -> int:
        return self._run.trainer.fit_loop.epoch_loop.batch_progress.total.processed

    def _say(self, *sentences: str) -> None:
        run = self._run
        if run.directory.is_first_of_command if run.settings.plan.may_join else run.directory.is_first_of_machine:
            _log.warning("%s", ". ".join(sentences))

    @property
    def _is_needed(self) -> bool:
        """Whether anything in the Trainer compares scores."""
        return bool(self._stoppers() or self._savers() or self._schedulers())

    def _stoppers(self) -> list[EarlyStopping]:
        return [callback for callback in self._run.trainer.callbacks if isinstance(callback, EarlyStopping)]

    def _savers(self) -> list[ModelCheckpoint]:
        savers = internals.savers_by_score(self._run.trainer)
        return [saver for saver in savers if isinstance(saver, ModelCheckpoint)]

    def _schedulers(self) -> list[ReduceLROnPlateau]:
        schedulers = (config.scheduler for config in self._run.trainer.lr_scheduler_configs)
        return [scheduler for scheduler in schedulers if isinstance(scheduler, ReduceLROnPlateau)]

    def _reset_patience(self) -> list[str]:
        """Make the callbacks and schedulers that wait for a better score forget their best one, and name them."""
        names = []
        for stopper in self._stoppers():
            stopper.best_score, stopper.wait_count = torch.tensor(worst_score(stopper.mode), device="cpu"), 0
            names.append(f"EarlyStopping(monitor={stopper.monitor!r})")
        for scheduler in self._schedulers():
            scheduler.best, scheduler.num_bad_epochs = worst_score(scheduler.mode), 0
            names.append("ReduceLROnPlateau")
        return [f"{name} starts anew" for name in names]

    def _reset_savers(self) -> Iterator[str]:
        """Make the checkpoint callbacks forget their scores and leave their files, and say so."""
        for saver in self._savers():
            if saver.best_k_models and not getattr(saver, "_follows_sites", False):
                self._protect(saver.best_k_models)
                saver.best_k_models = {}  # Lightning deletes only the files on this list
                yield f"ModelCheckpoint(monitor={saver.monitor!r}) starts anew, and leaves {saver.best_model_path}"

    def _file_as_partial(self) -> Iterator[str]:
        """Keep the checkpoint callbacks from ranking the scores, and name the files that they save instead."""
        trainer = self._run.trainer
        for saver in self._savers():
            scores = saver._monitor_candidates(trainer)
            if saver.check_monitor_top_k(trainer, scores.get(str(saver.monitor))):
                name, ending = os.path.splitext(saver.format_checkpoint_name(scores))
                path = f"{name}-partial{ending}"
                saver.best_model_path = saver.best_model_path or path
                saver._save_checkpoint(trainer, path)
                yield f"ModelCheckpoint(monitor={saver.monitor!r}) does not rank them, and has saved {path}"
            saver._save_last_checkpoint(trainer, scores)
            internals.pass_over_step(saver, trainer)


def worst_score(mode: str) -> float:
    """Return the score that every finite one beats, for the mode `"min"` or `"max"`."""
    return math.inf if mode == "min" else -math.inf
