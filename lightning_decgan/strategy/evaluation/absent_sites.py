"""Remembers the sites that have trained, and tells which share of the data has gone with those that are absent."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from lightning_decgan.gossip.workers.sites import data_of
from lightning_decgan.strategy.data.own_data import FOR_OTHER_SITES
from lightning_decgan.strategy.evaluation.scored_sites import Mark, mark_of, pair_up
from lightning_decgan.strategy.fit_state import Run

_KEY = "known_sites"  # in a checkpoint
_SILENT_SECONDS = 3.0  # a site counts as absent before it is evicted, because a GAN on a GPU forgets much until then


class AbsentSites:
    """The sites that a run has had, also before it was resumed or this worker joined."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self.forget()

    def forget(self) -> None:
        """Forget all sites, before a `fit` that may have other data."""
        self._marks: list[Mark] = []
        self._amounts: list[float] = []  # of each site, its samples times their weight
        self._heard: list[int] = []
        self._shares: dict[int, float] = {}

    def shares(self) -> dict[int, float]:
        """Return the share of each absent site, by a number that stays the same."""
        run = self._run
        if not run.is_training or not run.settings.plan.may_have_sites:
            return {}
        heard = sorted({run.worker, *{*run.world.workers}.intersection(run.directory.heard_within(_SILENT_SECONDS))})
        if heard != self._heard:
            self._heard = heard
            absent = self._see(heard)
            self._shares = {number: self._amounts[number] / sum(self._amounts) for number in absent}
        return self._shares

    def _see(self, workers: list[int]) -> set[int]:
        """Record the sites of these workers, and return the numbers of all others."""
        run, rows = self._run, self._run.sites.rows_by_worker()
        sites = [site for site in run.sites.among(workers) if rows.keys() >= {*site.workers}]
        present = [mark_of(site, rows, run.settings.plan.may_join) for site in sites]
        numbers = pair_up(self._marks, present)
        absent = {*range(len(self._marks))} - {*numbers.values()}
        for index, (site, mark) in enumerate(zip(sites, present, strict=True)):
            amount = (site.samples or 1) * data_of(rows[site.workers[0]]).weight
            if index in numbers:
                self._marks[numbers[index]], self._amounts[numbers[index]] = mark, amount
            else:
                self._marks.append(mark)
                self._amounts.append(amount)
        return absent

    def save(self, checkpoint: dict[str, Any]) -> None:
        """Add the sites to a checkpoint if there are several. Other sites get them without the hashes of samples."""
        if len(self._marks) > 1:
            known = [*zip(self._marks, self._amounts, strict=True)]
            checkpoint[_KEY] = [[amount, *mark] for mark, amount in known]
            for_others = [[amount, *mark._replace(digests=[])] for mark, amount in known]
            checkpoint.setdefault(FOR_OTHER_SITES, {})[_KEY] = for_others

    def load(self, checkpoint: Mapping[str, Any]) -> None:
        """Take the sites of a run that is resumed, or that this worker joins."""
        if known := checkpoint.get(_KEY) or known_sites_of_table(checkpoint):
            self.forget()
            self._amounts = [amount for amount, *_ in known]
            self._marks = [Mark(*mark) for _, *mark in known]


def known_sites_of_table(checkpoint: Mapping[str, Any]) -> list[list[Any]]:
    """Return the weight and the mark of each site, from the table in which `decgan train` kept them until 0.11."""
    sites = checkpoint.get("decgan_sites", {}).get("sites", ())
    return [[site["weight"], round(site["weight"]), [], "", [site["name"]]] for site in sites if site["weight"]]
