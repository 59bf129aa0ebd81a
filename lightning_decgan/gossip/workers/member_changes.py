"""Reports the workers that have joined or left: an event for each worker, and one line for each machine."""

from __future__ import annotations

import logging
from collections import defaultdict

from lightning_decgan.gossip.events import EventLog, show_summary
from lightning_decgan.peers.membership.labels import label
from lightning_decgan.peers.membership.members import FAILED, FINISHED, GROUP_BROKEN, Row, View

_log = logging.getLogger("lightning_decgan")


def report_changes(events: EventLog, own: Row, before: View, after: View, step: int) -> list[int]:
    """Report how two views of the run differ, and return the workers that were lost."""
    news = defaultdict[tuple[str, str], list[Row]](list)  # by the kind of event and the terminal of its workers
    lost = []
    if own.number in before.workers:
        for worker in sorted({*after.workers} - {*before.workers}):
            row = after.rows[worker]
            detail = f"{row.label} has joined the run"
            events.add("worker_joined", step, worker, detail, is_shown=False)
            if _is_group_whole(row, after):  # a group has joined when its last member has
                news["worker_joined", row.terminal].append(row)
    for worker in sorted({*before.workers} - {*after.workers, own.number}):
        row = before.rows[worker]
        kind = "worker_left"
        if _reason(row, after) != FINISHED:
            kind = "worker_lost"
            lost.append(worker)
        events.add(kind, step, worker, _reason(row, after), is_shown=False)
        if _is_group_whole(row, before):  # and it is gone when its first member is
            news[kind, row.terminal].append(row)

    siblings = [worker for worker in after.workers if after.rows[worker].terminal == own.terminal]
    if own.number == min(siblings, default=own.number):
        for (kind, _), rows in news.items():
            if own.name not in _group(rows[0]):  # a group reports its own joining and breaking
                show_summary(kind, step, _describe(kind, rows, before, after))
    _warn_if_cut_off(own, before, after)
    return lost


def _group(row: Row) -> set[int]:
    return {*(row.status.get("group") or [row.name])}


def _is_group_whole(row: Row, view: View) -> bool:
    return _group(row) <= {view.rows[worker].name for worker in view.workers}


def _reason(row: Row, view: View) -> str:
    return view.gone.get(row.number, "it joins the others again")


def _describe(kind: str, rows: list[Row], before: View, after: View) -> str:
    """Describe what has happened to some workers of one machine, and to the rest of their groups."""
    names = {name for row in rows for name in _group(row)}
    view = after if kind == "worker_joined" else before
    present = [view.rows[worker] for worker in view.workers]
    on_machine = [row for row in present if row.endpoint.machine == rows[0].endpoint.machine]
    hosts = {row.number: row.endpoint.host for row in on_machine if row.name in names}
    who = f"the machine {label(hosts, hosts)}"
    if len(hosts) < len(on_machine):
        who = f"a part of {who}"
    if kind == "worker_joined":
        return f"{who} has joined the run"
    if kind == "worker_left":
        return f"{who} has left the run"
    return f"{who} is lost: {_reason(rows[0], after)}"


def _warn_if_cut_off(own: Row, before: View, after: View) -> None:
    """Warn if all other machines have vanished. This one cannot tell whether they or it has been away."""
    here = own.endpoint.machine
    gone = [before.rows[worker] for worker in before.workers if worker in after.gone]
    has_said_why = {row.terminal for row in gone if _reason(row, after).startswith((FINISHED, FAILED, GROUP_BROKEN))}
    vanished = [row for row in gone if row.terminal not in has_said_why]
    is_only_machine = all(after.rows[worker].endpoint.machine == here for worker in after.workers)
    has_lost_rest = any(row.endpoint.machine != here or len(after.workers) == 1 for row in vanished)
    if is_only_machine and has_lost_rest and after.workers[:1] == (own.number,):
        _log.warning(
            "this machine has lost all others, and trains on. If it was asleep or offline, they may have finished the"
            " training without it: then take the model from one of them"
        )
