"""Groups workers into sites. The workers of a site have the same data and shard it; most runs are a single site.

Each worker publishes its number of samples and hashes of a few of them. Every worker derives the same sites from these,
without a collective. The sites decide how the data is sharded and weighted (`weighting.py`). They are a guess, so they
never decide what may be sent: that follows from the settings alone (`Sites.limit`). A machine with `data="own"`
publishes no hashes, and is a site of its own whatever the others say. Machines whose data cannot be compared form one.
With `site_per_worker=True` each worker is a site.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from torch.nn import Module

from lightning_decgan.gossip.model import consistency
from lightning_decgan.gossip.plan import Plan
from lightning_decgan.gossip.settings import Settings
from lightning_decgan.gossip.sharing.declarations import Declarations, Declared
from lightning_decgan.gossip.sharing.policy import Limit, SharingPolicy
from lightning_decgan.launch.description import Launch
from lightning_decgan.launch.journal import Note
from lightning_decgan.peers.membership.members import Row
from lightning_decgan.peers.protocols.transfer import is_over
from lightning_decgan.peers.rendezvous.meeting import Peers

_log = logging.getLogger("lightning_decgan")


class Data(NamedTuple):
    """The description of its training data that a worker publishes.

    Attributes:
        samples: the number of samples; 0 if it is not known, as when the program shards the data itself.
        digests: hashes of a few evenly spaced samples; empty if they were not read.
        batch_size: the batch size of the worker's loader.
        batches: the length of an epoch, as it was reported to the worker's program.
        weight: a factor on the weight of each of the worker's samples.
        session: the number of the training that this describes, as a script may train several times.
        setting: the worker's setting `data`.
        is_site: the worker's setting `site_per_worker`.
    """

    samples: int = 0
    digests: Sequence[str] = ()
    batch_size: int = 0
    batches: int = 0
    weight: float = 1.0
    session: int = -1
    setting: str | None = None
    is_site: bool = False


class Site(NamedTuple):
    """Workers with the same data; `samples` is 0 if it is not known, and `share` is the site's part of the gradient."""

    workers: list[int]
    samples: int
    share: float


def data_of(row: Row) -> Data:
    """Return the description of its data that a worker has last published."""
    return Data(*row.status.get("data", ()))


def _machine(row: Row) -> tuple[str, str]:
    """Return a key that is the same for all workers that one command has started on one machine."""
    command_id = row.status.get("sibling", [""])[0]
    return row.endpoint.machine, command_id


def _have_same_data(one: Row, other: Row, setting: str | None) -> bool:
    one_data, other_data = data_of(one), data_of(other)
    if one_data.is_site or other_data.is_site:
        return one.name == other.name
    settings = {setting, one_data.setting, other_data.setting}
    if "shared" in settings and "own" not in settings:
        return True
    if one_data.samples and other_data.samples and one_data.samples != other_data.samples:
        return False
    if _machine(one) == _machine(other):  # scripts that draw random data expect to share it, as under DDP
        return True
    return "own" not in settings and do_digests_match(one_data.digests, other_data.digests)


def _cannot_compare(rows: Iterable[Row]) -> bool:
    """Whether several machines have described their data, and for two it is neither clearly the same nor different."""
    described = {_machine(row): data_of(row) for row in rows if data_of(row).session >= 0}.values()
    if any(data.setting == "shared" for data in described):
        return False
    return any(_is_unclear(one.digests, other.digests) for one, other in itertools.combinations(described, 2))


def _is_unclear(one: Sequence[str], other: Sequence[str]) -> bool:
    matches = _matches(one, other)
    return not matches or (do_digests_match(one, other) and not all(matches))


def _matches(one: Sequence[str], other: Sequence[str]) -> list[bool]:
    return [left == right for left, right in zip(one, other, strict=False) if left and right]


def do_digests_match(one: Sequence[str], other: Sequence[str]) -> bool:
    """Whether half of the known digests match. That is enough, as machines may decode an image slightly differently."""
    matches = _matches(one, other)
    return 2 * sum(matches) >= len(matches)


def find_sites(rows: Iterable[Row], setting: str | None = None) -> list[Site]:
    """Group workers into sites, ordered by their lowest worker number; `setting` is a `data` that all of them have."""
    groups: list[list[Row]] = []
    # Workers whose data is not known come last, because they match any site and must not merge two sites into one.
    for row in sorted(rows, key=lambda row: (not data_of(row).samples, row.number)):
        matching = (group for group in groups if any(_have_same_data(member, row, setting) for member in group))
        if (group := next(matching, None)) is None:
            groups.append([row])
        else:
            group.append(row)
    for group in groups:
        group.sort(key=lambda row: row.number)
    groups.sort(key=lambda group: group[0].number)
    sizes = [max(data_of(row).samples for row in group) for group in groups]
    # If the size of any site is not known, all count as equally large.
    amounts = [
        (size if all(sizes) else 1) * data_of(group[0]).weight for size, group in zip(sizes, groups, strict=True)
    ]
    return [
        Site([row.number for row in group], size, amount / sum(amounts))
        for group, size, amount in zip(groups, sizes, amounts, strict=True)
    ]


class Sites:
    """Publishes a description of this worker's data, and finds the sites of the run from those of all workers."""

    def __init__(self, peers: Peers, settings: Settings) -> None:
        self._mesh, self._world, self._settings = peers.mesh, peers.world, settings
        self._collectives = peers.collectives
        self._last_logged = ""

    def publish(self, data: Data) -> None:
        """Tell all workers what data this one has."""
        settings, session = self._settings, self._mesh.session
        data = data._replace(setting=settings.data, is_site=settings.site_per_worker)
        self._mesh.tell(data=[*data._replace(weight=settings.site_weight, session=session)])

    def publish_length(self, batches: int) -> None:
        """Replace the epoch length in what this worker has published."""
        self.publish(data_of(self._mesh.members.own)._replace(batches=batches))

    def publish_setting(self) -> None:
        """Tell all workers this one's setting `data`, which they need before it has a loader."""
        if self._needs_proof:
            Launch.read().journal.add(Note.STARTED_HERE, self._mesh.members.own.name)
        before = data_of(self._mesh.members.own)
        data = before._replace(setting=self._settings.data, is_site=self._settings.site_per_worker)
        if data != before:
            self._mesh.tell(data=[*data._replace(digests=())])

    @property
    def _needs_proof(self) -> bool:
        return self._settings.data == "own" and self._settings.plan.may_join

    def is_of_this_machine(self, row: Row) -> bool:
        """Whether the command that has started this worker has started that one, whatever it says of itself."""
        if self._needs_proof:
            return Launch.read().journal.has(Note.STARTED_HERE, int(row.name))
        return _machine(row) == _machine(self._mesh.members.own)

    @property
    def may_see_samples(self) -> list[int]:
        """The workers of this site. With `data="own"` their own word is not enough for that."""
        rows = self._rows(self.own.workers)
        return [row.number for row in rows if self._settings.data != "own" or self.is_of_this_machine(row)]

    def sharing(self, module: Module, callbacks: Mapping[str, Any] | None = None) -> SharingPolicy:
        """Return the object that decides what this worker may send of a model and its callbacks."""
        given = {kind: getattr(self._settings, kind.value) for kind in Declared}
        declarations = Declarations(module, callbacks or {}, given)
        sharing = SharingPolicy(declarations, lambda: self.limit, self._settings.named_in_log)
        return sharing.with_own_buffers() if self._settings.buffers == "own" else sharing

    def sharing_in_training(self, module: Module) -> SharingPolicy:
        """Return `sharing` for workers that train already. With `buffers="local"` only a new one gets buffers."""
        sharing = self.sharing(module)
        return sharing.with_own_buffers() if self._settings.buffers == "local" else sharing

    def describe_module(self, module: Module, with_buffers: bool = True) -> list[str]:
        """Return the lines by which workers compare a model, without the buffers that may stay at a site."""
        sharing = self.sharing(module)
        # A site may join at any time, and it must find the same lines.
        may_have_sites = self._settings.plan.may_join or self._settings.data == "own"
        left_out = [
            name
            for name, buffer in module.named_buffers()
            if sharing.declarations.of(name) is Declared.OWN or (may_have_sites and not sharing.is_listed(name, buffer))
        ]
        return consistency.describe_module(module, with_buffers, left_out)

    def start_alike(self, module: Module) -> None:
        """Check that all workers have the same model, and give it the first one's weights. All must call this."""
        consistency.compare_workers(self._collectives, self.describe_module(module))
        consistency.start_from_first(self._collectives, module, self.sharing(module))

    def from_first_of_machine(self, what: str, value: Any) -> Any:
        """Return the JSON value of this machine's first worker. Its workers must call this; no other is sent it."""
        with self._mesh.changed:  # lost workers count, so that all name the same group
            rows = [self._mesh.members.own, *self._mesh.members.rows.values()]
        elsewhere = {row.number for row in self._rows(self._world.workers) if not self.is_of_this_machine(row)}
        here = {row.number for row in rows if self.is_of_this_machine(row)} - elsewhere
        group = sorted(here.intersection(self._world.workers) | {self._mesh.worker})
        return next(iter(self._collectives.gather_values(what, value, group).values()), value)

    def wait_for_all(self) -> dict[int, Data]:
        """Wait until every worker has published its data description for this training, and return them by worker."""
        mesh = self._mesh

        def published() -> dict[int, Data]:
            return {row.number: data_of(row) for row in self._rows(self._world.workers)}

        def missing() -> list[int]:
            return [worker for worker, data in published().items() if data.session < mesh.session]

        mesh.wait(lambda: not missing() or is_over(mesh), missing, "to make its training loader")
        return published()

    def among(self, workers: Iterable[int]) -> list[Site]:
        """Return the sites that the given workers form."""
        return find_sites(self._rows(workers), self._common_setting)

    @property
    def _common_setting(self) -> str | None:
        """The setting `data` if all workers must have the same. Under `decgan run` each publishes its own."""
        return None if self._settings.plan.may_join else self._settings.data

    def rows_by_worker(self) -> dict[int, Row]:
        """Return the latest membership rows of the workers that the program sees."""
        return {row.number: row for row in self._rows(self._world.workers)}

    def _rows(self, workers: Iterable[int]) -> list[Row]:
        """Return the latest membership rows of the given workers, leaving out workers that have gone."""
        mesh = self._mesh
        with mesh.changed:
            rows = {worker: mesh.members.rows.get(row.name) for worker, row in mesh.view.rows.items()}
            rows[mesh.worker] = replace(mesh.members.own, number=mesh.worker)
        return [row for worker in workers if (row := rows.get(worker)) is not None]

    @property
    def are_several(self) -> bool:
        """Whether the workers that the program sees train as several sites. With common rounds they never do."""
        return self._settings.plan.may_have_sites and len(self.among(self._world.workers)) > 1

    @property
    def has_own_data(self) -> bool:
        """Whether this worker or another has said `data="own"`, counting workers that are still joining."""
        if self._settings.data == "own" or not self._settings.plan.may_join:
            return self._settings.data == "own"
        with self._mesh.changed:
            return any(data_of(row).setting == "own" for row in self._mesh.members.living)

    @property
    def limit(self) -> Limit:
        """The limit on what this worker sends, counting workers that are still joining."""
        if self.has_own_data:
            return Limit.OWN_DATA
        settings = {data_of(row).setting for row in self._living() if "data" in row.status}
        if self._settings.data == "shared" and settings <= {"shared"}:
            return Limit.NONE
        has_several_nodes = self._settings.machines > 1 and not self._settings.plan.may_join
        return Limit.LIKE_DDP if has_several_nodes or len({*map(_machine, self._living())}) > 1 else Limit.NONE

    @property
    def is_private(self) -> bool:
        """Whether only what `gossip/sharing/policy.py` lists may be sent."""
        return self.limit is not Limit.NONE

    @property
    def may_differ(self) -> bool:
        """Whether the workers' data differs or cannot be compared, counting workers that are still joining."""
        if self.has_own_data:
            return True
        if not self._settings.plan.may_have_sites or self._settings.data == "shared":
            return False
        rows = self._living()
        return len(find_sites(rows)) > 1 or _cannot_compare(rows)

    def _living(self) -> list[Row]:
        with self._mesh.changed:
            return [self._mesh.members.own, *self._mesh.members.living]

    @property
    def plan(self) -> Plan:
        """The plan of the run."""
        return self._settings.plan

    @property
    def is_first_of_machine(self) -> bool:
        """Whether this worker has the lowest number among those that its command has started."""
        rows = self._rows(self._world.workers)
        return self._mesh.worker == min(row.number for row in rows if _machine(row) == _machine(self._mesh.members.own))

    @property
    def own(self) -> Site:
        """This worker's site, among the workers that the program sees."""
        return next(site for site in self.among(self._world.workers) if self._mesh.worker in site.workers)

    @property
    def place(self) -> tuple[int, int]:
        """This worker's rank within its site, and the number of workers in that site."""
        if not self.are_several:
            return self._world.rank, self._world.size
        workers = self.own.workers
        return workers.index(self._mesh.worker), len(workers)

    @property
    def is_on_several_machines(self) -> bool:
        """Whether more than one command has started the workers."""
        return len({*map(_machine, self._rows(self._world.workers))}) > 1

    def log_changes(self) -> None:
        """Log on each machine whether the machines have the same data, if that has changed."""
        rows = self.rows_by_worker()
        own_row = rows[self._mesh.worker]
        sites = find_sites(rows.values(), self._common_setting)
        own_site = next([rows[worker] for worker in site.workers] for site in sites if own_row.number in site.workers)
        texts = [self._explain_sites(sites, rows)] if len(sites) > 1 else []
        if len(sites) == 1 and self._settings.data == "own":
            texts.append(self._explain_one_site(len(rows)))
        published, level = [*map(data_of, own_site)], logging.WARNING
        is_guessed = all(data.setting is None and data.session >= 0 for data in published)
        if is_guessed and len({*map(_machine, own_site)}) > 1:
            if _cannot_compare(own_site):
                if self.plan.may_have_sites:
                    texts.append(
                        "the machines' data cannot be compared, so all count as having the same. If each machine has"
                        " data of its own, say --data own (data='own'), so that their gradients are corrected"
                    )
            elif not texts:
                texts.append(f"the machines have the same {sites[0].samples:,} samples, and each trains on a part")
                level = logging.INFO
        if not (text := "\n".join(texts)):
            return
        on_this_machine = (number for number, row in rows.items() if _machine(row) == _machine(own_row))
        leader, *_ = own_row.status.get("group") or [own_row.name]  # the members of a joining group are not in `rows`
        is_first_on_machine = own_row.number == min(on_this_machine) and leader == own_row.name
        if text != self._last_logged and is_first_on_machine:
            self._last_logged = text
            _log.log(level, "%s", text)

    def warn_if_not_compared(self) -> None:
        """Call `log_changes` if this worker's data cannot be compared."""
        own = self._mesh.members.own
        if self._settings.data is None and not data_of(own).digests and own.number in self._world.workers:
            self.log_changes()

    def _explain_one_site(self, workers: int) -> str:
        text = "data='own' is set, but the run has only one site" + " at present" * self._settings.plan.may_join
        if workers == 1:
            return text
        uncorrected = "" if self._settings.corrects(has_sites=False) else ", so no gradients are corrected"
        return (
            f"{text}: the {workers} workers of this machine count as sharing one data set{uncorrected}. If each worker"
            " has other data, pass site_per_worker=True to the strategy or the Node"
        )

    def _explain_sites(self, sites: Sequence[Site], rows: dict[int, Row]) -> str:
        def describe(site: Site) -> str:
            facts = []
            if site.samples:
                facts.append(f" has {site.samples:,} samples")
            if self._settings.plan.may_have_sites:
                facts.append(f" counts {site.share:.0%}")
            return rows[site.workers[0]].label + " and".join(facts)

        listing = ", ".join(map(describe, sites))
        if not self._settings.plan.may_have_sites:
            return (
                f"the workers have different data ({listing}). As under DDP, each trains on one part in {len(rows)} of"
                " its own in an epoch. To go through all of it, say DecentralizedGossipStrategy(data='own')"
            )
        advice = ". If it is meant to be the same data, say --data shared; if it is confidential, --data own"
        if self.has_own_data:
            advice = "" if self._settings.data == "own" else ". Another machine has asked for this by --data own"
        return f"each site trains on data of its own: {listing}{advice}"
