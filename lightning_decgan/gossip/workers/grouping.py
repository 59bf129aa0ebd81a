"""Decides which workers of a machine train as one group (`peers/group.py`), and forms it when a training begins.

1. Each worker publishes an offer: a key that only workers which may be grouped with it share, or none.
2. Once all workers of its machine have done so, the one with the lowest local rank publishes the members of its key.
3. Those connect, and publish the same list. From these lists all workers of the run know who leads whom.
"""

from __future__ import annotations

import logging
import os
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from functools import partial
from typing import NamedTuple

import torch
import torch.distributed as dist

from lightning_decgan.gossip.model.consistency import digest_lines
from lightning_decgan.gossip.settings import DEFAULT_TOPOLOGY, Settings
from lightning_decgan.gossip.workers.sites import Sites, data_of
from lightning_decgan.launch.description import Launch
from lightning_decgan.launch.journal import Note
from lightning_decgan.peers.group import Group
from lightning_decgan.peers.membership.members import Row
from lightning_decgan.peers.protocols.transfer import is_over
from lightning_decgan.peers.rendezvous.election import check_run_lives
from lightning_decgan.peers.rendezvous.meeting import Peers
from lightning_decgan.peers.transport.local import LocalBackend
from lightning_decgan.peers.transport.mesh import Mesh
from lightning_decgan.peers.transport.place import folder_of_user

_log = logging.getLogger("lightning_decgan")

_JOINING_SECONDS = 300.0  # how long joining workers wait for the others of their machine, which may load data


def leaders_of(mesh: Mesh, workers: Iterable[int]) -> dict[int, int]:
    """Return the leader of each of these workers that is a member. A worker whose leader is gone is left out."""
    with mesh.changed:
        numbers = {row.name: number for number, row in mesh.view.rows.items()}
        groups = {worker: status.get("group") for worker, status in mesh.statuses(workers).items()}
    return {
        worker: numbers[group[0]] if group else worker
        for worker, group in groups.items()
        if not group or group[0] in numbers
    }


class GroupOffer(NamedTuple):
    """What a worker publishes so that groups can be chosen. Its texts are hashes.

    Attributes:
        local_rank: its place among the workers of its node.
        node: the same for the workers that one launcher has started on one machine.
        key: the same for the workers that may be grouped; empty if this one trains by itself.
        device: tells its device from the others of the machine.
    """

    local_rank: int
    node: str
    key: str
    device: str


class Sharers(NamedTuple):
    """How many workers share some memory, and how many of them gossip."""

    workers: int = 1
    gossiping: int = 1


class Grouping:
    """Forms this worker's group for one training, in which its model is on `device`."""

    def __init__(self, peers: Peers, settings: Settings, sites: Sites, device: torch.device) -> None:
        self._mesh, self._world, self._settings, self._sites = peers.mesh, peers.world, settings, sites
        self._device, self._journal, self._is_joining = device, Launch.read().journal, peers.world.is_outside

    def form(self, group: Group) -> tuple[Sharers, Sharers]:
        """Connect `group` if this worker has company. All workers that begin together must call this.

        Returns:
            The workers that share this machine's main memory, and those that share this worker's device.
        """
        mesh, objection = self._mesh, self._objection()
        own = self._make_offer(may_group=not objection)
        mesh.tell(offer=[mesh.session, *own], group=None)
        members = self._agree(own) if own.key else {}
        members = members if len(members) > 1 else {}
        mesh.tell(group=[*members] or None, formed=mesh.session)
        self._journal.add(Note.GROUP, own.local_rank, " ".join(str(offer.local_rank) for offer in members.values()))
        if members:
            self._connect(group, members)
        if not self._is_joining:
            mesh.wait(lambda: not self._unformed(), self._unformed, "to form their groups")
        here = {name: offer for name, offer in self._offers().items() if offer.node == own.node}
        if objection and self._settings.group_devices is None:
            self._say_why_not([*here], objection)
        return self._count(here), self._count([name for name, offer in here.items() if offer.device == own.device])

    def _count(self, names: Iterable[int]) -> Sharers:
        rows = [*filter(None, map(self._rows().get, names))]
        return Sharers(len(rows), sum((row.status.get("group") or [row.name])[0] == row.name for row in rows))

    def _objection(self) -> str:
        """Return why this worker trains by itself, or "" if it may be grouped."""
        settings = self._settings
        if settings.group_devices is not None:
            return "" if settings.group_devices else "group_devices is False"
        if settings.needs_groups and not settings.site_per_worker and isinstance(settings.topology, str):
            return ""
        objections = {
            "the topology is named": not (isinstance(settings.topology, str) and settings.topology == DEFAULT_TOPOLOGY),
            "overlap is False": not settings.overlap,
            "their data differs": settings.site_per_worker or settings.is_partitioned,
            "they have no GPUs": settings.plan.may_join and self._device.type != "cuda",
        }
        return next((text for text, holds in objections.items() if holds), "")

    @property
    def _may_have_company(self) -> bool:
        if self._is_joining:
            return int(os.environ.get("LOCAL_WORLD_SIZE", "1")) > 1
        return sum(map(self._sites.is_of_this_machine, self._rows().values())) > 1

    def _make_offer(self, may_group: bool) -> GroupOffer:
        row, device = self._mesh.members.own, self._device
        # Several nodes of a launcher may run on one computer.
        node = row.status.get("sibling", [""])[0] or os.environ.get("GROUP_RANK") or os.environ.get("NODE_RANK", "")
        kind, identity = device.type, str(device)
        if device.type == "cuda":  # if each process sees only its own GPU, all are called cuda:0
            properties = torch.cuda.get_device_properties(device)
            kind, identity = properties.name, str(properties.uuid)
        key = ""
        if may_group and self._may_have_company:
            folder = folder_of_user().stat()  # containers may share their network, and not this folder
            # Other data makes another site.
            samples = data_of(row).samples if self._settings.plan.may_have_sites else 0
            key = digest_lines([kind, f"{folder.st_dev} {folder.st_ino} {samples} {self._is_joining}"])
        local_rank = int(os.environ.get("LOCAL_RANK", "0"))
        return GroupOffer(local_rank, digest_lines([row.endpoint.machine, node]), key, digest_lines([identity]))

    def _rows(self) -> dict[int, Row]:
        """Return the latest rows of all workers that are alive, by their names."""
        with self._mesh.changed:
            return {row.name: row for row in (self._mesh.members.own, *self._mesh.members.living)}

    def _offers(self) -> dict[int, GroupOffer]:
        """Return the offers that have been made for this training by the workers' names, in the order of a group."""
        rows = [row for row in self._rows().values() if row.status.get("offer", [None])[0] == self._mesh.session]
        offers = {row.name: GroupOffer(*row.status["offer"][1:]) for row in sorted(rows, key=lambda row: row.number)}
        return dict(sorted(offers.items(), key=lambda item: item[1].local_rank))

    def _agree(self, own: GroupOffer) -> dict[int, GroupOffer]:
        """Wait until it is known which workers form this one's group, and return their offers by their names."""
        mesh, name, deadline = self._mesh, self._mesh.members.own.name, time.perf_counter() + _JOINING_SECONDS
        settings = self._settings
        needs_nodes = settings.group_devices is None and not (settings.plan.may_join or settings.needs_groups)

        def missing() -> list[int]:
            """Return the workers that begin with this one, and whose offers it needs."""
            rows, present = self._rows(), () if self._is_joining else self._world.present()
            here = {row.name for row in rows.values() if self._sites.is_of_this_machine(row)}
            needed = rows.keys() if needs_nodes else here
            return [rows[each].number for each in needed - self._offers().keys() if rows[each].number in present]

        def members() -> dict[int, GroupOffer]:
            rows, offers = self._rows(), self._offers()
            here = {each: offer for each, offer in offers.items() if offer.node == own.node}
            here = {each: offer for each, offer in here.items() if self._sites.is_of_this_machine(rows[each])}
            for names in (rows[each].status.get("group") or () for each in here):
                if name in names and all(each in here or each in mesh.members.lost for each in names):
                    return {each: here.get(each, own) for each in names}
            if missing():
                return {}
            if self._is_joining and self._lacks_workers(here) and time.perf_counter() < deadline and not is_over(mesh):
                check_run_lives(mesh)
                return {}
            if needs_nodes and len(here) == len(offers):
                return {name: own}
            free = (each for each in here if rows[each].status.get("formed") != mesh.session)
            alike = {each: here[each] for each in free if here[each].key == own.key}
            return alike if next(iter(alike)) == name else {}

        return mesh.wait(members, missing, "to say whether they train as a group")

    def _lacks_workers(self, offers: Mapping[int, GroupOffer]) -> bool:
        """Whether `decgan run` has started a worker that has not made its offer yet."""
        started = range(int(os.environ.get("LOCAL_WORLD_SIZE", "1")))
        missing = {*started} - {offer.local_rank for offer in offers.values()}
        return not all(self._journal.has(Note.ABSENT, local_rank) for local_rank in missing)

    def _connect(self, group: Group, members: Mapping[int, GroupOffer]) -> None:
        has_own_gpus = self._device.type == "cuda" and len({offer.device for offer in members.values()}) == len(members)
        gpu = self._device if has_own_gpus and dist.is_nccl_available() else None  # it refuses two workers on one GPU
        file = folder_of_user() / f"group-{next(iter(members))}-{self._mesh.session}"
        group.connect([*members], partial(LocalBackend, file, gpu=gpu))
        if group.is_leader:
            _log.info(
                "the %d workers of this machine train as one: they average their gradients over %s, and one of them"
                " gossips for all. group_devices=False (--no-group-devices) turns that off",
                group.size,
                group.library,
            )

    def _unformed(self) -> list[int]:
        """Return the present workers that may have a group, and have not published it yet."""
        present = self._world.present()
        rows = [row for row in self._rows().values() if row.number in present]
        workers = Counter(row.endpoint.machine for row in rows)
        with_company = (row for row in rows if workers[row.endpoint.machine] > 1)
        return [row.number for row in with_company if row.status.get("formed") != self._mesh.session]

    def _say_why_not(self, here: list[int], objection: str) -> None:
        """Tell the user if the workers of this machine, which `here` names, divide its line among them."""
        if len(here) > 1 and here[0] == self._mesh.members.own.name and len(here) < len(self._rows()):
            _log.info(
                "the workers of this machine gossip separately and share its uplink, because %s. With"
                " group_devices=True (--group-devices) they train as one, which learns more on a slow network",
                objection,
            )
