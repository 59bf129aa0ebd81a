"""Names workers in messages as the tables do: by their machine's host name and their numbers."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping


def label(workers: Iterable[int], hosts: Mapping[int, str]) -> str:
    """Return the words by which a message names some workers. `hosts` has the machines of those that it knows.

    Example:
        >>> label([1], {1: "anna"}), label([1, 2], {})
        ('anna (worker 1)', 'workers 1, 2')
        >>> label([1, 2, 3], {1: "anna", 2: "ben", 3: "ben"})
        'anna (worker 1) and ben (workers 2, 3)'
    """
    by_host = defaultdict[str, list[str]](list)
    for worker in workers:
        by_host[hosts.get(worker, "")].append(str(worker))
    parts = []
    for host, numbers in by_host.items():
        listed = f"worker{'s' * (len(numbers) > 1)} {', '.join(numbers)}"
        parts.append(f"{host} ({listed})" if host else listed)
    return " and ".join(parts) or "the other workers"
