"""What a run says that each machine has trained, sent and waited for."""

import logging

import pytest

from lightning_decgan.cli.commands import status
from lightning_decgan.engine.figures import Figures, by_machine
from lightning_decgan.peers.membership.members import Endpoint, Row, State
from tests.simulation.climbers import Climber
from tests.simulation.runners import simulated

SECONDS = 1.0  # of a fast machine's step


def two_homes(lab, second_seconds=SECONDS, delay_seconds=2.0, steps=80, **program):
    first = Climber(lab, steps, SECONDS, **program).start(mbit=20.0)
    lab.wait(delay_seconds)
    return first, Climber(lab, steps, second_seconds, **program).start(first, mbit=20.0)


def last_words(climber):
    return " ".join(climber.worker.said("Measured")[-1].split())


@pytest.mark.parametrize("epoch_samples", [0, 1000])
@simulated
def test_both_machines_report_what_each_has_trained_and_warn_of_nothing(lab, epoch_samples):
    warnings, handler = [], logging.Handler(logging.WARNING)
    handler.emit = lambda record: warnings.append(record.getMessage())
    logging.getLogger("lightning_decgan").addHandler(handler)
    climbers = two_homes(lab, delay_seconds=20.0, steps=60, epoch_samples=epoch_samples, settings={"data": "shared"})
    lab.wait(30)
    assert "Measured so far:" in status.describe(climbers[0].node.engine._parts.peers.mesh.members.table())
    lab.finish()
    totals = [climber.node.engine.measurements.totals for climber in climbers]
    for climber in climbers:
        machines = climber.node.engine.measurements.machines
        assert [machine["batches"] for machine in machines] == [len(each.batches) for each in climbers]
        for machine, its in zip(machines, totals, strict=True):
            trained_seconds = machine["seconds"] - sum(machine["waits"].values())
            assert trained_seconds == pytest.approx(machine["batches"] * SECONDS, rel=0.03)
            assert machine["models"] == pytest.approx(its.swaps, abs=2)
            assert machine["bytes_sent"] == pytest.approx(its.bytes_sent, abs=2 * its.bytes_sent / its.swaps)
        assert len(climber.worker.said("Measured")) == 1
    assert not warnings


@simulated
def test_waiting_for_a_slower_machine_is_measured(lab):
    _, second = two_homes(lab, 3 * SECONDS, steps=30, settings={"pace": "equal"})
    lab.finish()
    fast, slow = second.node.engine.measurements.machines
    waited_seconds = fast["waits"]["other workers"]
    assert waited_seconds == pytest.approx(2 * SECONDS * len(second.batches) - 4 * 3 * SECONDS, rel=0.1)
    assert slow["waits"]["other workers"] < 3 * SECONDS
    for machine in (fast, slow):
        row = "{host} {batches} {seconds:.0f} s {sent:.1f} MB {models:.1f} times"
        assert row.format(**machine, sent=machine["bytes_sent"] / 1e6) in last_words(second)
    assert f"other workers {waited_seconds:.0f} s" in last_words(second)
    assert max(map(len, second.worker.said("Measured")[0].splitlines())) <= 100


def server(host, first, devices, is_group):
    """The rows of a machine after a minute. Only a worker that gossips has sent 1 MB and waited 6 s."""
    names, rows = [*range(first + 1, first + 1 + devices)][::-1], []  # the leader need not be the oldest
    for name in names:
        gossips = name == names[0] or not is_group
        figures = Figures(0, devices, 60, 600, 60.0, [6.0 * gossips, 0, 0, 0], 8 * gossips, 10**6 * gossips)
        published = {"figures": figures, "group": names if is_group else None}
        rows.append(Row(name, name - 1, State.ACTIVE, endpoint=Endpoint(host=host, machine=host), status=published))
    return rows


@pytest.mark.parametrize(("is_group", "megabytes"), [(True, 1), (False, 4)])
@pytest.mark.parametrize("starts", [1, 2])
def test_a_machine_adds_up_its_workers_amounts_and_the_times_of_its_starts(is_group, megabytes, starts):
    (machine,) = by_machine(row for start in range(starts) for row in server("anna", 4 * start, 4, is_group))
    assert (machine["samples"], machine["bytes_sent"]) == (2400 * starts, megabytes * 10**6 * starts)
    assert (machine["seconds"], machine["waits"]["other workers"]) == (60 * starts, 6 * starts)


def test_the_status_names_each_group_and_its_leader():
    rows = server("anna", 0, 2, is_group=True) + server("ben", 2, 2, is_group=False)
    lines = status.describe([(row, 0.0) for row in rows])
    assert [line for line in lines if "one group, " in line] == [
        "anna (workers 1, 0): one group, for which worker 1 gossips"
    ]


@simulated
def test_gossip_within_a_machine_is_no_exchange_and_a_machine_that_left_is_listed(lab):
    first = Climber(lab, 60, SECONDS).start()
    lab.wait(1)
    sibling = Climber(lab, 60, SECONDS).start(first, first.machine)
    lab.wait(15)
    (machine,) = first.node.engine.measurements.machines
    assert machine["models"] == machine["bytes_sent"] == 0 < first.node.engine.measurements.totals.swaps
    guest = Climber(lab, 60, SECONDS).start(first)
    lab.wait(30)
    guest.error = SystemExit(143)
    lab.finish()
    here, there = first.node.engine.measurements.machines
    assert here["batches"] == len(first.batches) + len(sibling.batches)
    assert here["seconds"] == pytest.approx(60 * SECONDS, rel=0.1)
    assert there["batches"] == len(guest.batches) - 1
    assert [len(each.worker.said("Measured:")) for each in (first, sibling, guest)] == [1, 0, 1]
