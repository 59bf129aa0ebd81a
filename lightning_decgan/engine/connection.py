"""Connects a worker to the others, for any front end: the Trainer, Fabric or a `Node`."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import NoReturn

from lightning_decgan.gossip.metrics import metric_states
from lightning_decgan.gossip.metrics.site_metrics import SiteMetrics
from lightning_decgan.gossip.settings import Settings
from lightning_decgan.gossip.tensors.codebooks import keep_default_local
from lightning_decgan.gossip.workers.sites import Sites
from lightning_decgan.launch.exits import refuse
from lightning_decgan.peers.backend import make_default_group
from lightning_decgan.peers.rendezvous import meeting
from lightning_decgan.peers.rendezvous.elastic import ElasticLauncher, current_launcher, report_refusal
from lightning_decgan.peers.rendezvous.meeting import Peers
from lightning_decgan.peers.transport.place import Place
from lightning_decgan.utils.terminal import show_log


def connect(
    settings: Settings,
    workers: int,
    find_place: Callable[[], Place],
    check_workers: Callable[[], None] = lambda: None,
) -> Peers:
    """Connect to the other workers. A process connects only once, and its later trainings reuse the connections.

    Afterwards `torch.distributed` works over these connections.

    Args:
        settings: the gossip settings. Under `decgan run` the run's options override them in place.
        workers: the number of workers that a launcher with a fixed world size has started.
        find_place: returns the rendezvous point of those workers.
        check_workers: called during the rendezvous; raises an error if one of the workers has exited.
    """
    show_log()
    if isinstance(run := current_launcher(), ElasticLauncher):
        peers = meeting.stay_connected(lambda: run.connect(*settings.waits, settings.min_workers))
        settings.override(run.options)
    elif workers == 1:
        peers = meeting.alone()
    else:
        peers = meeting.stay_connected(lambda: meeting.meet(find_place(), *settings.waits, check_workers))
    sites = Sites(peers, settings)
    sites.publish_setting()
    SiteMetrics.follow(peers, settings)
    if "torchmetrics" in sys.modules:  # the import takes seconds
        metric_states.patch_torchmetrics()
    peers.collectives.is_between_sites = lambda: sites.has_own_data or sites.are_several
    make_default_group(peers)  # each time, as the user's code may have destroyed it
    keep_default_local()
    return peers


def refuse_to_join(peers: Peers, reason: str) -> NoReturn:
    """Tell the run why this worker cannot take part, log that, and exit."""
    report_refusal(peers.mesh, reason)
    refuse(reason)
