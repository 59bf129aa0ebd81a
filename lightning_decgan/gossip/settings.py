"""The gossip settings that the strategy and `Node` have in common, and their validation."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields
from datetime import timedelta
from numbers import Real
from typing import Any, Literal

from lightning_decgan.gossip.compression import Auto, BFloat16, Exact, build_compression
from lightning_decgan.gossip.optimizers.lr_scale import Setting, check_setting
from lightning_decgan.gossip.outer import OuterNesterov
from lightning_decgan.gossip.plan import Plan, make_plan
from lightning_decgan.gossip.sharing.declarations import Declared, check_names
from lightning_decgan.launch.description import Launch
from lightning_decgan.launch.invitation import RUN_OPTIONS, check_workers, is_open_run
from lightning_decgan.topology import Topology, build_topology
from lightning_decgan.utils.checks import check_choice, check_integer, check_number

DEFAULT_TOPOLOGY = "one_peer_exponential"

_CHOICES: dict[str, tuple[Any, ...]] = {
    "data": (None, "own", "shared"),
    "overlap": (True, False),
    "buffers": ("broadcast", "local", "own", "average"),
    "on_failure": ("continue", "raise"),
    "pace": (None, "own", "equal"),
    "site_correction": (None, True, False),
    "slow_momentum": (None, True, False),
}


@dataclass
class Settings:
    """The gossip settings, which `DecentralizedGossipStrategy` documents.

    A setting that is `None` and whose default depends on the launcher is filled in. Timeouts in seconds become
    timedeltas, and a mapping as `outer` becomes an `OuterNesterov`.
    """

    topology: Any = DEFAULT_TOPOLOGY
    rounds: int = 1
    overlap: bool = True
    max_delay: int | None = 0
    compression: Any = None
    gossip_every: int = 1
    outer: Any = None
    buffers: Literal["broadcast", "local", "own", "average"] = "broadcast"
    seed: int = 0
    timeout: Any = None
    on_failure: Literal["continue", "raise"] = "continue"
    min_workers: int = 1
    world_timeout: Any = timedelta(minutes=30)
    pace: Literal["own", "equal"] | None = None
    max_mbit: float | None = None
    lr_scale: Setting = None
    slow_momentum: bool | None = None
    data: Literal["own", "shared"] | None = None
    site_weight: float = 1.0
    shared_attributes: Sequence[str] = ()
    own_attributes: Sequence[str] = ()
    site_correction: bool | None = None
    site_per_worker: bool = False
    group_devices: bool | None = None

    def __post_init__(self) -> None:
        self._read_plain_values()
        self._given = dict(vars(self))
        self.machines = int(os.environ.get("GROUP_WORLD_SIZE", "0"))  # as torchrun or a front end knows; else 0
        options = Launch.read().options
        for name in (kind.value for kind in Declared):
            setattr(self, name, check_names(name, getattr(self, name)) + check_names(name, options.get(name, ())))
        if both := sorted({*self.shared_attributes} & {*self.own_attributes}):
            raise ValueError(f"a name must be in shared_attributes or in own_attributes, found {both[0]!r} in both")
        self.named_in_log: set[str] = set()  # what the log has named as staying at this site
        self.data = options.get("data", self.data)
        self.site_weight = check_number("site_weight", options.get("site_weight", self.site_weight), "(0, inf)")
        check_choice("site_per_worker", self.site_per_worker, (True, False))
        if self.site_per_worker:
            if self.data == "shared":
                raise ValueError("data must be 'own' or None with site_per_worker=True, found 'shared'")
            self.data = "own"
        self.group_devices = options.get("group_devices", self.group_devices)
        check_choice("group_devices", self.group_devices, (None, True, False))
        if self.group_devices and self.site_per_worker:
            raise ValueError("group_devices must be False or None with site_per_worker=True, found True")
        if self.group_devices and not isinstance(self.topology, str) and not callable(self.topology):
            raise ValueError(
                "topology must be a name or a function of the number of groups with group_devices=True, found"
                f" {type(self.topology).__name__}"
            )
        self.is_partitioned = False  # whether a sampler gives each worker another kind of data
        self.needs_groups = False  # whether the devices of a machine must train as one, for sync_batchnorm
        self.is_emulated = False  # whether each worker stands for a machine on an emulated network
        self._is_open = is_open_run()
        self.override(options)

    def assign(self, name: str, value: Any) -> None:
        """Change a setting as if it had been given from the start: validate it, and choose the defaults anew."""
        changed = Settings(**self._given | {name: value})
        changed.override(self.flags)
        self._given = changed._given
        for field in fields(self):
            setattr(self, field.name, getattr(changed, field.name))

    def override(self, options: Mapping[str, Any]) -> None:
        """Override the script's settings with the options of `decgan run`, and validate all settings.

        The options may come from another machine, so they never undo `data="own"`.
        """
        self.flags = dict(options)  # those that are no settings, such as `evaluate`, are for the front end
        if self.data == "own":
            options = {**options, "data": "own"}
        vars(self).update({name: options[name] for name in RUN_OPTIONS if name in options and name in self._given})
        self._check_values()
        self._build_compression()
        self._check_conflicts()
        self._fill_defaults()

    def _check_values(self) -> None:
        """Check each setting by itself."""
        for name, choices in _CHOICES.items():
            check_choice(name, getattr(self, name), choices)
        for name, least in (("rounds", 1), ("gossip_every", 1), ("seed", 0), ("min_workers", 1)):
            setattr(self, name, check_integer(name, getattr(self, name), least))
        if self.max_delay is not None:
            self.max_delay = check_integer("max_delay", self.max_delay, 0)
        self.lr_scale = check_setting(self.lr_scale)

    def _read_plain_values(self) -> None:
        """Replace the numbers and mappings of a configuration file by the objects that they stand for."""
        if self.timeout is not None:
            self.timeout = _duration("timeout", self.timeout)
        self.world_timeout = _duration("world_timeout", self.world_timeout)
        self.outer = _outer(self.outer)

    def _build_compression(self) -> None:
        """Replace a compression's name by the object, which follows `max_mbit`."""
        codec = self.compression = build_compression(self.compression)
        if self.max_mbit is not None:
            if codec is not None and not isinstance(codec, Auto):
                raise ValueError(f"compression must be 'auto' with max_mbit, which it follows, found {codec}")
            self.compression = Auto(self.max_mbit)

    def _check_conflicts(self) -> None:
        """Refuse settings that are valid one by one, but do not go together."""
        codec = self.compression
        if self.buffers == "average" and codec not in (None, Exact(), BFloat16()) and not isinstance(codec, Auto):
            raise ValueError(f"buffers must not be 'average' with {codec}, whose errors could make variances negative")
        if self.outer is not None and self.buffers == "average":
            raise ValueError("buffers must not be 'average' with outer, whose momentum could make variances negative")
        if self.slow_momentum and self.outer is not None:
            raise ValueError("slow_momentum must be None or False with outer, which has its own momentum, found True")
        if self.max_delay != 0 and not self.overlap:
            raise ValueError(f"max_delay must be 0 with overlap=False, found {self.max_delay}")
        if self.pace == "own" and not self.overlap:
            raise ValueError("pace must be 'equal' with overlap=False, where each step waits, found 'own'")

    def _fill_defaults(self) -> None:
        """Choose the settings that are None, and whose defaults depend on others."""
        # Without overlap, training follows the paper's equations, which have neither a factor nor a correction.
        if self.lr_scale is None and not self.overlap:
            self.lr_scale = 1.0
        if self.site_correction is None and not self.overlap:
            self.site_correction = False
        if self._is_open and self.may_compress:  # a worker that joins later may have a slow network
            self.compression = Auto()

    def corrects(self, has_sites: bool) -> bool:
        """Whether gradients are corrected: as the user has said, or else if the workers' data is known to differ."""
        return (has_sites or self.is_partitioned) if self.site_correction is None else self.site_correction

    @property
    def may_compress(self) -> bool:
        """Whether the run may switch to `Auto` by itself.

        It may not with `gossip_every > 1`, because rare exchanges need larger messages than `Auto` may choose.
        """
        return self.compression is None and self.gossip_every == 1

    @property
    def follows_network(self) -> bool:
        """Whether what the workers learn depends on the network between machines."""
        may_be_auto = isinstance(self.compression, Auto) or (self.may_compress and self.outer is None)
        return self.overlap and (may_be_auto or self.max_delay != 0)

    @property
    def plan(self) -> Plan:
        """How the workers keep in step, which follows from the launcher, `pace` and `data`."""
        is_like_open = self._is_open or (self.is_emulated and self.follows_network)
        return make_plan(
            in_rounds=not is_like_open and self.pace != "own" and self.data != "own",
            may_skip=self.pace == "own",
            may_join=self._is_open,
            outlives_losses=self.on_failure == "continue" or self._is_open,
        )

    @property
    def may_declare_pace(self) -> bool:
        """Whether the user has left the pace open in a run that has no common rounds to lose."""
        # Emulated machines are equally fast, however their workers share the cores.
        return self.pace is None and self.overlap and self.plan.may_miss_batches and not self.is_emulated

    @property
    def waits(self) -> tuple[float, float]:
        """The timeouts in seconds: for a silent worker, and for one that responds but does not reach a collective."""
        # Under `decgan run` workers rejoin by themselves, so evicting one by mistake costs little.
        timeout = self.timeout or timedelta(seconds=10 if self._is_open else 30)
        return timeout.total_seconds(), self.world_timeout.total_seconds()

    def make_topology(self, workers: int) -> Topology:
        """Build the first topology for these workers; raises a ValueError if it cannot, or if they are too few."""
        if self._is_open:
            if not isinstance(self.topology, str) and not callable(self.topology):
                raise ValueError(
                    "topology must be a name or a function of the number of workers with decgan run, whose workers come"
                    f" and go, found {type(self.topology).__name__}"
                )
            workers = 1  # the topology of an elastic run grows with its members
        elif self.min_workers > workers:
            raise ValueError(f"min_workers must be at most {workers}, as many as there are, found {self.min_workers}")
        check_workers(workers)
        if self.group_devices and self.machines and not self._is_open:
            try:
                return build_topology(self.topology, self.machines, seed=self.seed, rounds=self.rounds)
            except ValueError as error:
                raise ValueError(f"{error} (with group_devices=True, each machine is one worker)") from error
        return build_topology(self.topology, workers, seed=self.seed, rounds=self.rounds)

    def describe(self) -> list[str]:
        """Return one line for each setting that must be the same on all workers, except for the topology."""
        may_differ = "topology|timeout|min_workers|max_mbit|site_weight|site_per_worker|group_devices|_attributes"
        if self._is_open:  # each machine publishes this with the description of its data
            may_differ += "|data"
        names = [field.name for field in fields(self) if not re.search(may_differ, field.name)]
        values = vars(self) | {"pace": self.pace or "equal"}
        # The repr of a user's object may contain its memory address.
        return [re.sub(r" at 0x\w+", "", f"{name}: {values[name]}") for name in names]


def _duration(name: str, value: Any) -> timedelta:
    duration = value
    if isinstance(value, Real) and not isinstance(value, bool):
        with suppress(OverflowError, ValueError):  # infinite, or NaN
            duration = timedelta(seconds=float(value))
    if not isinstance(duration, timedelta) or duration <= timedelta(0):
        raise ValueError(f"{name} must be a positive number of seconds or a datetime.timedelta, found {value!r}")
    return duration


def _outer(value: Any) -> OuterNesterov | None:
    if isinstance(value, Mapping) and {*value} <= {field.name for field in fields(OuterNesterov)}:
        return OuterNesterov(**value)
    if value is not None and not isinstance(value, OuterNesterov):
        raise TypeError(f"outer must be None, OuterNesterov(lr, momentum) or a mapping of these two, found {value!r}")
    return value
