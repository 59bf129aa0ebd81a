"""The classes of a GAN that sites train on data of their own.

The networks have a fixed number of slots for classes. A class gets the next free slot when a site first brings it, and
keeps it. Classes of one name share a slot. A site without labels gets slots of its own for its groups of images.
"""

from __future__ import annotations

import heapq
import itertools
import math
import unicodedata
from collections.abc import Container, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, NamedTuple

from lightning_decgan.data.folder.left_out import listed, printable


class NoRoom(ValueError):
    """A site has more new classes than the networks have free slots."""


class Claim(NamedTuple):
    """What a site tells the others about its data.

    Attributes:
        host: its machine, after which a new site is named.
        keys: digests of its data. A claim belongs to the known site with which it has one in common.
        weight: its training images, times the weight of each.
        classes: their names, in the order of the site's own labels; empty without labels.
        groups: how many groups take the place of labels; 1 if the whole site is one class.
    """

    host: str
    keys: Sequence[str]
    weight: float
    classes: Sequence[str] = ()
    groups: int = 1


@dataclass
class Site:
    """A site's `slots`, of which `groups` are for its groups. Its `weight` is 0 until it has trained."""

    name: str
    keys: list[str] = field(default_factory=list)
    weight: float = 0.0
    slots: list[int] = field(default_factory=list)
    groups: int = 0


@dataclass
class ClassTable:
    """Which class has which of `size` slots, and which site has which classes.

    Example:
        >>> table = ClassTable(size=8)
        >>> table.add(Claim("anna", ["a"], 300, ["cats", "dogs"]))
        [0, 1]
        >>> table.add(Claim("ben", ["b"], 100, ["ants", "cats"]))
        [2, 0]
        >>> [table.names[slot] for slot in table.draw(4)], table.draw(4, site="ben")
        (['cats', 'dogs', 'ants', 'cats'], [2, 0, 2, 0])
    """

    size: int
    names: list[str] = field(default_factory=list)
    sites: list[Site] = field(default_factory=list)

    def state_dict(self) -> dict[str, Any]:
        """The table as plain values."""
        return asdict(self)

    @classmethod
    def from_state(cls, state: Mapping[str, Any]) -> ClassTable:
        """Read what `state_dict` has returned, at another site or in a file; raises a ValueError for anything else."""
        try:
            sites = [Site(**{**site, "name": printable(site["name"])}) for site in state["sites"]]
            table = cls(int(state["size"]), [*map(printable, state["names"])], sites)
            is_valid = len(table.names) <= table.size and all(
                0 <= site.weight < math.inf and site.slots and {*site.slots} <= {*range(len(table.names))}
                for site in sites
            )
        except (AttributeError, LookupError, TypeError) as error:
            raise ValueError(f"the table of classes is damaged: {error!r}") from error
        if not is_valid:
            raise ValueError("the table of classes is damaged: a site has no valid weight or classes")
        return table

    def find(self, claim: Claim) -> Site | None:
        """The site that a claim belongs to, if it is known."""
        return next((site for site in self.sites if not {*site.keys}.isdisjoint(claim.keys)), None)

    def add(self, claim: Claim, has_trained: bool = True) -> list[int]:
        """Give a site's classes their slots, and return the slot of each of its own labels.

        Raises:
            NoRoom: the table is left as it was.
        """
        known, free = self.find(claim), self.size - len(self.names)
        site = known or Site(self._new_name(printable(claim.host)))
        names, groups = [unicodedata.normalize("NFC", printable(name)) for name in claim.classes], site.groups
        if not names:
            # A later site leaves half of the free slots to those that may follow; its groups then share slots.
            groups = groups or max(min(claim.groups, free // 2 if self.sites else free), 1)
            names = [f"{site.name}/{group % groups}" for group in range(claim.groups)]
        slots = {name: slot for slot, name in enumerate(self.names)}
        new = [name for name in dict.fromkeys(names) if name not in slots]
        if len(new) > free:
            raise NoRoom(
                f"this machine has new classes ({listed(new)}), and the run has room for {free} more: leave"
                f" {len(new) - free} out, or begin the run with class_slots={len(self.names) + len(new)} or more"
            )
        slots |= {name: slot for slot, name in enumerate(new, len(self.names))}
        own = [slots[name] for name in names]
        self.names += new
        self.sites += [] if known else [site]
        site.keys, site.slots = [*dict.fromkeys([*site.keys, *claim.keys])], [*dict.fromkeys([*site.slots, *own])]
        site.groups, site.weight = groups, float(claim.weight) if has_trained else site.weight
        return own

    def _new_name(self, host: str) -> str:
        names = itertools.chain([host], (f"{host}-{number}" for number in itertools.count(2)))
        return next(name for name in names if all(site.name != name for site in self.sites))

    def trained(self, site: str | None = None) -> list[Site]:
        """The sites that have trained, or only the one of this name; raises a ValueError if there is no such site."""
        sites = [each for each in self.sites if each.weight]
        if site is not None and all(each.name != site for each in sites):
            raise ValueError(f"site must be one of {', '.join(each.name for each in sites)}, found {site}")
        return [each for each in sites if site in (None, each.name)]

    def shares(self, site: str | None = None) -> dict[int, float]:
        """The slots that have been trained, in order, each with its share of the samples."""
        sites, shares = self.trained(site), dict[int, float]()
        for each in sites:
            share = each.weight / sum(other.weight for other in sites) / len(each.slots)
            shares |= {slot: shares.get(slot, 0.0) + share for slot in each.slots}
        return dict(sorted(shares.items()))

    def absent_shares(self, present: Container[str]) -> dict[int, float]:
        """The part of `shares` with the slots that none of the sites of these names has."""
        covered = {slot for site in self.sites if site.name in present for slot in site.slots}
        return {slot: share for slot, share in self.shares().items() if slot not in covered}

    def draw(self, n: int, site: str | None = None) -> list[int]:
        """The slots of `n` samples: the sites in proportion to their weights, and each site's classes in turn."""

        def turns(each: Site) -> Any:
            return (((turn + 0.5) / each.weight, slot) for turn, slot in enumerate(itertools.cycle(each.slots)))

        return [slot for _, slot in itertools.islice(heapq.merge(*map(turns, self.trained(site))), n)]
