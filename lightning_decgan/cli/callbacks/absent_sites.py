"""Keeps the last checkpoint from before a site left, because the GAN can only imitate its images from then on."""

from __future__ import annotations

import logging
import shutil
from pathlib import Path
from typing import Any

from lightning_decgan.cli.run_folder.runs import BEFORE_SITE_LEFT
from lightning_decgan.peers.membership.members import View
from lightning_decgan.utils.files import replaced

log = logging.getLogger(__name__)

_Site = tuple[str, str, int]  # the host name and the machine ID of a site's first worker, and the site's samples


class AbsentSites:
    """Saves a spare checkpoint at each validation with other sites, and keeps a copy of it when one of them is gone.

    A silent site is only missed after a timeout, in which a GPU trains hundreds of steps. So it would be too late to
    save then. Each site writes its own files, as any of them may be the one that stays.

    Args:
        folder: of this worker's checkpoints.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._view = View()
        self._others: dict[_Site, list[int]] = {}  # the other sites in that view, with their workers
        self._spare: Path | None = None
        self._spare_step = 0
        self._in_spare: set[_Site] = set()

    def follow(self, strategy: Any) -> None:
        """Keep and name a checkpoint if a site has left since the last call."""
        view = strategy.peers.mesh.view
        if view is self._view or strategy.is_outside:
            return
        before, self._view, self._others = self._others, view, {}
        for site in strategy.run.sites.among(view.workers):
            if strategy.worker not in site.workers:
                endpoint = view.rows[site.workers[0]].endpoint
                self._others[endpoint.host, endpoint.machine, site.samples] = site.workers
        for site, workers in before.items():
            if site not in self._others and view.rows.keys().isdisjoint(workers) and _is_first_of_site(strategy):
                self._keep(strategy, site)

    def save_spare(self, strategy: Any) -> None:
        """Save the spare checkpoint. Call this after a validation, in which all present sites have taken part."""
        self.follow(strategy)
        if self._others and _is_first_of_site(strategy) and not strategy.is_outside:
            self._spare = _save(strategy, self._folder / "with-other-sites.ckpt")
            self._spare_step, self._in_spare = strategy.engine.steps, {*self._others}

    def remove_spare(self) -> None:
        """Remove the spare checkpoint, at the end of the training."""
        if self._spare is not None:
            self._spare.unlink(missing_ok=True)

    def _keep(self, strategy: Any, site: _Site) -> None:
        if self._spare is not None and site in self._in_spare and self._spare.is_file():
            kept = self._path(self._spare_step)
            which = "The last checkpoint from before it left"
            with replaced(kept) as temporary:
                shutil.copyfile(self._spare, temporary)
        else:
            kept = _save(strategy, self._path(strategy.engine.steps))
            which = "No checkpoint was saved while that site took part, so the current model"
        host, _, _ = site
        text = "the site on %s has left, so the GAN no longer learns from its images. %s is kept as %s"
        log.warning(text, host, which, kept)

    def _path(self, step: int) -> Path:
        return self._folder / BEFORE_SITE_LEFT.format(step=f"{step:06d}")


def _is_first_of_site(strategy: Any) -> bool:
    return bool(strategy.run.sites.own.workers[0] == strategy.worker)


def _save(strategy: Any, path: Path) -> Path:
    return Path(strategy.checkpoints.save_alone(str(path), is_last=False))
