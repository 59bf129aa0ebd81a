"""The dictionary behind a Trainer's `callback_metrics` and `logged_metrics`, which gets a value when it is read."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType
from typing import Any, override

from lightning_decgan.gossip.sharing.policy import token_for

CALLBACK_METRICS, LOGGED_METRICS = "_callback_metrics", "_logged_metrics"
"""The attributes in which Lightning's logger connector keeps those two."""


class LoggedValues(dict[str, Any]):
    """A dictionary of logged values. A copy of it is a plain dictionary.

    Attributes:
        reduce: returns what the program gets for a stored value, and may wait for other workers.
        by_token: the run's last values, for a worker that has joined. A name may come from data, so only its token is
            sent, and the value appears when the program asks for that name.

    Example:
        >>> values = LoggedValues(tokens=4)
        >>> values.reduce, values.by_token = lambda value: 2 * value, {token_for("loss"): 1}
        >>> values["tokens"], values.get("loss"), {**values}
        (8, 2, {'tokens': 8, 'loss': 2})
    """

    reduce: Callable[[Any], Any] = staticmethod(lambda value: value)
    by_token: Mapping[str, Any] = MappingProxyType({})

    @override
    def __contains__(self, name: object) -> bool:
        if self.by_token and not super().__contains__(name) and (token := token_for(str(name))) in self.by_token:
            self[str(name)] = self.by_token[token]
        return super().__contains__(name)

    @override
    def __getitem__(self, name: str) -> Any:
        if name not in self:
            raise KeyError(name)
        return self.reduce(super().__getitem__(name))

    @override
    def __iter__(self) -> Iterator[str]:  # without this method, `dict(values)` would not call `__getitem__`
        return super().__iter__()

    @override
    def get(self, name: str, default: Any = None) -> Any:
        return self[name] if name in self else default

    @override
    def pop(self, name: str, *default: Any) -> Any:
        if name in self:
            self[name] = self[name]
        return super().pop(name, *default)

    @override
    def copy(self) -> dict[str, Any]:
        return {name: self[name] for name in self}

    @override
    def items(self) -> Any:
        return self.copy().items()

    @override
    def values(self) -> Any:
        return self.copy().values()

    @override
    def __repr__(self) -> str:
        return repr(self.copy())

    @override
    def __reduce_ex__(self, protocol: Any) -> Any:
        return dict, (self.copy(),)


def install(trainer: Any, attribute: str) -> LoggedValues:
    """Make one of the Trainer's two dictionaries a `LoggedValues`, and return it. Lightning resets it for each call."""
    connector = trainer._logger_connector
    if not isinstance(values := getattr(connector, attribute), LoggedValues):
        setattr(connector, attribute, values := LoggedValues(values))
    return values


def as_stored(values: dict[str, Any]) -> dict[str, Any]:
    """Return this worker's own values in such a dictionary, without waiting for any other worker."""
    return dict(dict.items(values))


def make_plain(trainer: Any, reduces: bool) -> None:
    """Give the Trainer plain dictionaries again, with the reduced values or with this worker's own."""
    connector = trainer._logger_connector
    for attribute in (CALLBACK_METRICS, LOGGED_METRICS):
        if isinstance(values := getattr(connector, attribute), LoggedValues):
            setattr(connector, attribute, values.copy() if reduces else as_stored(values))
