"""Gives each site the checkpoints that it needs if another site leaves: the last one with that site, and the best."""

from __future__ import annotations

import logging
import shutil
from pathlib import Path
from typing import Any

from lightning_decgan.callbacks.batches import find_callback
from lightning_decgan.callbacks.best_checkpoint import BestCheckpoint
from lightning_decgan.compat.lightning_api import Checkpoint
from lightning_decgan.gan_trainer.runs.folder import BEFORE_SITE_LEFT
from lightning_decgan.peers.membership.members import View
from lightning_decgan.utils.files import replaced

log = logging.getLogger(__name__)

_Site = tuple[str, str, int]  # the host name and the machine ID of a site's first worker, and the site's samples


class AbsentSites(Checkpoint):
    """Saves a spare checkpoint at each validation with other sites, and keeps a copy of it when one of them is gone.

    A silent site is only missed after a timeout, in which a GPU trains hundreds of steps. So it would be too late to
    save then. Each site writes its own files, as any of them may be the one that stays. For the same reason
    each site keeps a copy of the best checkpoint, which no score without the other sites will replace.

    As a `Checkpoint` it runs after the callbacks that save, so its files know the new best score.

    Args:
        folder: of this worker's checkpoints.
    """

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        self._view = View()
        self._others: dict[_Site, list[int]] = {}  # the other sites in that view, with their workers
        self._spare: Path | None = None
        self._spare_step = 0
        self._in_spare: set[_Site] = set()

    def on_train_batch_end(self, trainer: Any, *_: Any, **__: Any) -> None:
        """Keep a checkpoint if a site has left."""
        if getattr(trainer.strategy, "is_open", False):
            self._follow(trainer.strategy)

    def on_validation_end(self, trainer: Any, *_: Any) -> None:
        """Save the spare checkpoint, if its sites have taken part in the validation."""
        strategy = trainer.strategy
        if not getattr(strategy, "is_open", False) or trainer.sanity_checking:
            return
        self._follow(strategy)
        # A site whose process is slow to end is still a member, but has not validated.
        validated = {*strategy.connection.world.workers}
        lacks_site = any(validated.isdisjoint(self._others[site]) for site in self._in_spare & self._others.keys())
        if self._others and not lacks_site and _is_first_of_site(strategy) and not strategy.is_outside:
            self._spare = _save(strategy, self._folder / "with-other-sites.ckpt")
            self._spare_step, self._in_spare = strategy.engine.steps, {*self._others}
            self._copy_if_best(trainer, self._spare)

    def on_train_end(self, trainer: Any, *_: Any) -> None:
        """Remove the spare checkpoint."""
        if self._spare is not None:
            self._spare.unlink(missing_ok=True)

    def _copy_if_best(self, trainer: Any, spare: Path) -> None:
        """Make the spare this site's best checkpoint, if another worker has just saved that model as the best."""
        strategy, best = trainer.strategy, find_callback(trainer, BestCheckpoint)
        if best is None or not best.best_model_path:
            return
        catalog = strategy.checkpoints.catalog
        record = catalog[catalog.file_for(best.best_model_path)]
        if record.step != strategy.engine.steps or record.is_here:
            return
        own_copy = self._folder / Path(record.file).name
        if strategy.engine.consensus.is_recent():  # the spare holds the average, as the best checkpoint does
            _copy(spare, own_copy)
        elif not trainer.is_global_zero:  # the first worker gets the right file when the training ends
            own_copy.unlink(missing_ok=True)

    def _follow(self, strategy: Any) -> None:
        """Keep and name a checkpoint if a site has left since the last call."""
        view = strategy.connection.directory.view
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

    def _keep(self, strategy: Any, site: _Site) -> None:
        if self._spare is not None and site in self._in_spare and self._spare.is_file():
            kept = self._path(self._spare_step)
            which = "The last checkpoint from before it left"
            _copy(self._spare, kept)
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


def _copy(source: Path, target: Path) -> None:
    with replaced(target) as temporary:
        shutil.copyfile(source, temporary)


def _save(strategy: Any, path: Path) -> Path:
    return Path(strategy.checkpoints.save_alone(str(path), is_last=False))
