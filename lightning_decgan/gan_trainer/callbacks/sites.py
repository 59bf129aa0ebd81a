"""Callbacks of `decgan train` for machines that may have pictures of their own: common classes, and own results."""

from __future__ import annotations

import hashlib
import logging
import socket
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from lightning_decgan.callbacks.batches import find_callback
from lightning_decgan.callbacks.sample_grid import SampleGrid
from lightning_decgan.compat.lightning_api import Callback, LightningModule, Trainer
from lightning_decgan.data.base import names_of_classes
from lightning_decgan.data.class_table import Claim, ClassTable, NoRoom
from lightning_decgan.data.folder.left_out import listed
from lightning_decgan.engine.questions import Questions
from lightning_decgan.gan_trainer.runs.embedded import SITE_KEY, TABLE_KEY
from lightning_decgan.launch.exits import refuse
from lightning_decgan.strategy.data.own_data import FOR_OTHER_SITES

log = logging.getLogger(__name__)


_TOPIC = "classes"
_SILENT_SECONDS = 3.0  # a site counts as absent before it is evicted, because a GPU forgets much until then


class SharedClasses(Callback):
    """Keeps a GAN's `class_table` the same on all workers, and tells the GAN the slots of this site's labels.

    A newcomer asks the first worker for its slots, so two that come at once get different ones. At each validation the
    workers compare their tables, and only from then on are a new site's classes drawn. The GAN replays the
    classes that only absent sites have.

    Args:
        uses_labels: False makes the whole site one class, also if its images have labels.
    """

    shared_attributes = (TABLE_KEY,)

    def __init__(self, uses_labels: bool) -> None:
        super().__init__()
        self._uses_labels = uses_labels
        self._claim: Claim | None = None  # from the start of training on
        self._earlier_keys: list[str] = []  # of this site, in the checkpoint that is resumed
        self._said: set[str] = set()

    def on_fit_start(self, trainer: Trainer, gan: Any) -> None:
        """Gives a new run its first classes: Lightning's sanity check draws samples before sites are compared."""
        if not gan.class_table.sites:
            claim = self._own_claim(trainer)
            # Only as many as fit: whether there is room is told when the run's own table is known.
            gan.class_table.add(claim._replace(classes=claim.classes[: gan.class_table.size]))
        gan.own_slots = gan.class_table.sites[0].slots

    def on_train_start(self, trainer: Trainer, gan: Any) -> None:
        """Agrees with the others on the slots of this site's classes."""
        strategy: Any = trainer.strategy
        claim = self._own_claim(trainer)
        if not getattr(strategy, "is_open", False):
            self._claim = claim
            self._take(gan, gan.class_table)
            return
        self._claim = claim._replace(
            keys=[*claim.keys, *_keys_of_site(strategy)], weight=claim.weight * strategy.settings.site_weight
        )
        questions = Questions(strategy.connection, _TOPIC)
        if strategy.is_outside:
            self._take(gan, ClassTable.from_state(questions.ask(self._claim, "to say which classes they have")))
        else:  # each of the machines that begin together has only its own classes so far
            first_table, *_ = strategy.gather_values(gan.class_table.state_dict())
            gan.class_table = ClassTable.from_state(first_table)
            self._compare(strategy, gan)
        questions.answer_with(lambda claim: _reserve(gan.class_table, Claim(*claim)))

    def on_train_batch_start(self, trainer: Any, gan: Any, *_: Any) -> None:
        """Tells the GAN which classes no present site has."""
        table = gan.class_table
        if self._claim is None or (own := table.find(self._claim)) is None:
            return
        present = {own.name}
        if getattr(trainer.strategy, "is_open", False):
            directory = trainer.strategy.connection.directory
            if directory.own_status.get("site_name") != own.name:
                directory.publish(site_name=own.name)
            statuses = directory.statuses(directory.heard_within(_SILENT_SECONDS))
            present |= {status.get("site_name") for status in statuses.values()}
        gan.class_replay.follow(gan, table.absent_shares(present))

    def on_validation_start(self, trainer: Trainer, gan: Any) -> None:
        """Learns of the sites that have come."""
        if self._claim is not None and getattr(trainer.strategy, "is_open", False):
            self._compare(trainer.strategy, gan)

    def on_save_checkpoint(self, trainer: Trainer, gan: Any, checkpoint: dict[str, Any]) -> None:
        """Adds the table, and which of its sites this is."""
        table = gan.class_table
        checkpoint[TABLE_KEY] = table.state_dict()
        if self._claim is not None and (site := table.find(self._claim)):
            checkpoint[SITE_KEY] = site.name
            checkpoint.setdefault(FOR_OTHER_SITES, {})[SITE_KEY] = None

    def on_load_checkpoint(self, trainer: Trainer, gan: Any, checkpoint: dict[str, Any]) -> None:
        """Takes the table of a run that is resumed, or that this worker joins."""
        if TABLE_KEY not in checkpoint:
            return
        table = ClassTable.from_state(checkpoint[TABLE_KEY])
        if self._claim is None:  # with more pictures than before it is still the same site
            self._earlier_keys = [
                key for site in table.sites if site.name == checkpoint.get(SITE_KEY) for key in site.keys
            ]
            gan.class_table = table
        elif gan.class_table.names[: len(table.names)] != table.names:  # else this worker's is the newer one
            self._take(gan, table)

    def _own_claim(self, trainer: Any) -> Claim:
        data = trainer.datamodule
        classes = names_of_classes(data) if self._uses_labels else ()
        has_own_data = getattr(getattr(trainer.strategy, "settings", None), "data", None) == "own"
        identity = [socket.gethostname(), data._place_key()] if has_own_data else data.fingerprint()
        keys = [*self._earlier_keys, _digest(identity)]
        return Claim(socket.gethostname(), keys, len(data.train_dataset), classes, data.groups or 1)

    def _compare(self, strategy: Any, gan: Any) -> None:
        """All take the table that knows most, and add everybody's classes in the same order; a collective."""
        tables, claims = zip(*strategy.gather_values([gan.class_table.state_dict(), self._claim]), strict=True)
        newest = max(map(ClassTable.from_state, tables), key=lambda table: (len(table.names), len(table.sites)))
        with Questions(strategy.connection, _TOPIC).postponed():  # a newcomer may have been given slots meanwhile
            is_ahead = gan.class_table.names[: len(newest.names)] == newest.names != gan.class_table.names
            self._take(gan, gan.class_table if is_ahead else newest, (Claim(*claim) for claim in claims))

    def _take(self, gan: Any, table: ClassTable, claims: Iterable[Claim] = ()) -> None:
        assert self._claim is not None
        for claim in claims:
            _add_if_room(table, claim, has_trained=True)
        try:
            gan.own_slots = table.add(self._claim)
        except NoRoom as error:
            refuse(str(error))
        gan.class_table, sites = table, table.trained()
        for site in sites if len(sites) > 1 else ():
            if site.name not in self._said:
                self._said.add(site.name)
                names = [table.names[slot] for slot in site.slots]
                groups = f"{site.groups} groups of images as classes" if site.groups > 1 else "its images as one class"
                log.info("site %s has %s", site.name, groups if site.groups else f"the classes {listed(names)}")


def _reserve(table: ClassTable, claim: Claim) -> dict[str, Any]:
    """Answers a newcomer."""
    _add_if_room(table, claim, has_trained=False)
    return table.state_dict()


def _add_if_room(table: ClassTable, claim: Claim, has_trained: bool) -> None:
    with suppress(NoRoom):  # that worker finds the same, and tells its user
        table.add(claim, has_trained)


def _keys_of_site(strategy: Any) -> list[str]:
    """Digests that the workers of one site have in common, also if they decode a picture a little differently."""
    if strategy.settings.data is not None:
        return ["shared"] * (strategy.settings.data == "shared")
    sites = strategy.run.sites
    workers, published = sites.own.workers, sites.wait_for_all()
    if any(its.setting == "shared" for its in published.values()):
        return ["shared"]
    return [
        _digest([its.samples, *its.digests]) for worker, its in published.items() if worker in workers and its.digests
    ]


def _digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:12]


class OwnResults(Callback):
    """Gives each worker of `decgan run` the last checkpoint and samples; else only the first worker would have them.

    Nothing is sent for this: at the end of training every worker holds the mean of all models.

    Args:
        path: of the checkpoint.
    """

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.path = path

    def on_fit_start(self, trainer: Any, pl_module: LightningModule) -> None:
        """Draws this machine's real images."""
        if _is_follower(trainer) and (grid := find_callback(trainer, SampleGrid)):
            with trainer.strategy.connection.world.solo():
                grid.on_fit_start(trainer, pl_module)

    def on_train_start(self, trainer: Any, pl_module: LightningModule) -> None:
        """Tells the strategy where to save this worker's model when it leaves or the training ends."""
        if getattr(trainer.strategy, "is_open", False):
            trainer.strategy.fit.loop.own_model.path = str(self.path)

    def on_train_end(self, trainer: Any, pl_module: LightningModule) -> None:
        """Draws samples as a worker that is alone would."""
        if _is_follower(trainer) and (grid := find_callback(trainer, SampleGrid)):
            with trainer.strategy.connection.world.solo():
                grid.on_validation_end(trainer, pl_module)


def _is_follower(trainer: Trainer) -> bool:
    return getattr(trainer.strategy, "is_open", False) and not trainer.is_global_zero
