"""Finds the shortest routes from one worker to all others, when not every pair has a direct link."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple


class Route(NamedTuple):
    """A route to a worker: the name of the neighbour that a message goes to first, and the number of links to cross."""

    first_hop: int
    hops: int


def find_routes(neighbors: Iterable[int], apart: Mapping[int, Collection[int]]) -> dict[int, Route]:
    """Return a route to each reachable worker, by the worker's name.

    Args:
        neighbors: the workers to which this one has a link.
        apart: for each other worker, the workers that it cannot connect to. All other pairs are assumed to have a link.

    Example: this worker and worker 7 are both behind routers, and reach each other through worker 5.
        >>> find_routes([5], {5: (), 7: (1,)})
        {5: Route(first_hop=5, hops=1), 7: Route(first_hop=5, hops=2)}
    """
    # Of equally short routes, take the one through the neighbour that has the most links.
    queue = sorted(apart.keys() & neighbors, key=lambda name: (len(apart[name]), name))
    routes = {name: Route(name, 1) for name in queue}
    unreached = apart.keys() - routes.keys()
    for name in queue:  # a breadth-first search: the list grows during the loop
        if not unreached:
            break
        for other in sorted(unreached.difference(apart[name])):
            if name not in apart[other]:
                routes[other] = Route(routes[name].first_hop, routes[name].hops + 1)
                unreached.remove(other)
                queue.append(other)
    return routes
