"""What a run says about each machine, and about whether training together pays."""

import logging
from dataclasses import astuple, replace

import pytest

from lightning_decgan.cli.commands import status
from lightning_decgan.payoff.figures import Figures, Machine, by_machine
from lightning_decgan.payoff.summary import estimate, estimated
from lightning_decgan.peers.membership.members import Endpoint, Row, State
from tests.simulation.climbers import Climber
from tests.simulation.runners import simulated

SECONDS = 1.0  # of a fast machine's step


def two_homes(lab, second_seconds=SECONDS, delay_seconds=2.0, mbit=20.0, steps=80, **program):
    first = Climber(lab, steps, SECONDS, **program).start(mbit=mbit)
    lab.wait(delay_seconds)
    return first, Climber(lab, steps, second_seconds, **program).start(first, mbit=mbit)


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
    assert "Training together can pay" in "".join(status.describe(climbers[0].node.engine.peers.mesh.members.table()))
    lab.finish()
    for climber in climbers:
        machines = climber.node.engine.recorder.machines
        assert [machine.batches for machine in machines] == [len(each.batches) for each in climbers]
        for machine in machines:
            assert machine.own_rate == pytest.approx(1 / SECONDS, rel=0.03)
            assert machine.run_rate == pytest.approx(2 / SECONDS, rel=0.08)
            assert machine.models == pytest.approx(climber.node.engine.gossiper.totals.swaps, abs=2)
        assert "Training together can pay: the model learns about 0.9 to " in last_words(climber)
        assert "The low end is for a model that a larger batch does not help" in last_words(climber)
    assert not warnings


@simulated
def test_waiting_for_a_slower_machine_is_measured_and_does_not_pay(lab):
    first, second = two_homes(lab, 3 * SECONDS, steps=30, settings={"pace": "equal"})
    lab.finish()
    fast, slow = second.node.engine.recorder.machines
    assert fast.waits["other workers"] == pytest.approx(2 * SECONDS * len(second.batches) - 4 * 3 * SECONDS, rel=0.1)
    assert slow.waits["other workers"] < 3 * SECONDS
    assert fast.run_rate / fast.own_rate == pytest.approx(2 / 3, rel=0.08)
    measured, _, _ = last_words(second).partition("Estimated:")
    for machine in (fast, slow):
        assert f"{machine.host} {machine.batches} {machine.seconds:.0f} s {machine.models:.0f} times" in measured
    assert f"other workers {fast.waits['other workers']:.0f} s" in measured
    assert f"The fastest machine alone ({fast.host}" in measured
    assert "pay" not in measured
    assert "does not pay" in last_words(first)
    assert "mostly for other workers" in last_words(first)


@simulated
def test_a_slow_line_is_named_within_two_minutes_on_both_machines(lab):
    climbers = two_homes(lab, steps=1000, size=1_000_000, settings={"max_mbit": 0.002})
    lab.until(lambda: all(climber.worker.said("Measured so far") for climber in climbers), 120)
    for climber in climbers:
        assert "not pay" in last_words(climber)
        assert "The network is too slow" in last_words(climber)
        assert "What would help: 0.15 Mbit/s" in last_words(climber)
        assert max(map(len, climber.worker.said("Measured")[0].splitlines())) <= 100


@pytest.mark.parametrize(
    ("step_seconds", "data", "warnings"), [(0.25, "shared", 1), (0.25, "own", 0), (4, "shared", 0)]
)
@simulated
def test_a_slow_line_is_named_while_the_model_is_still_downloading(lab, step_seconds, data, warnings):
    program = {"steps": 10_000, "seconds": step_seconds, "size": 2_000_000, "settings": {"data": data}}
    first = Climber(lab, **program).start(mbit=0.08)
    lab.wait(3 * step_seconds)
    second = Climber(lab, **program).start(first, mbit=0.08)
    lab.wait(40)
    assert second.worker.said("min left")
    assert not second.batches
    for climber in (first, second):
        said = [" ".join(each.split()) for each in climber.worker.said("downloads the model")]
        assert len(said) == warnings
        assert all("not pay" in each and "What would help: 1.2 Mbit/s" in each for each in said)


@pytest.mark.parametrize(("waiting", "reason"), [(0.15, "other workers"), (0.5, "joining")])
def test_a_download_before_the_first_batch_is_not_blamed_for_later_waits(waiting, reason):
    waits = {"joining": 80.0, "other workers": 7.0, "gossip": 2.0, "averaging": 0.0}
    ben = Machine(600, 4800, 140.0, 12.0, 80.0, 60.0, 100.0, waiting, 0.15, 20.0, "ben", waits, False)
    assert f"mostly for {reason}." in estimate([ben, replace(ben, host="anna", own_rate=70.0)]).advice[-1]


def server(host, first, devices, is_group, waiting=0.0):
    """The rows of a machine that sends 0.15 bit. A device trains 10 samples a second; followers record no waits."""
    names, rows = [*range(first + 1, first + 1 + devices)][::-1], []  # the leader need not be the oldest
    for name in names:
        part = (name == names[0]) if is_group else 1 / devices
        waited = waiting if part else 0.0
        rate, run_rate = 10 * (1 - waiting) / (1 - waited), 20 * devices * (1 - waiting)
        figures = Figures(
            60, 600, 60.0, 8 * part, rate, 60.0, run_rate, waited, 0.15 * part, 20 * part, 0, devices, [0] * 4
        )
        published = {"figures": astuple(figures), "group": names if is_group else None}
        rows.append(Row(name, name - 1, State.ACTIVE, endpoint=Endpoint(host=host, machine=host), status=published))
    return rows


def two_servers(devices, is_group, waiting=0.0):
    return server("anna", 0, devices, is_group, waiting) + server("ben", devices, devices, is_group, waiting)


@pytest.mark.parametrize("waiting", [0.0, 0.4])
def test_two_groups_are_worth_as_much_as_two_lone_workers(waiting):
    groups, lone = (by_machine(two_servers(devices, devices > 1, waiting)) for devices in (4, 1))
    assert (groups[0].samples, groups[0].own_rate, groups[0].bits, groups[0].seconds) == (2400, 40, 0.15, 60)
    assert estimate(groups)[:2] == pytest.approx(estimate(lone)[:2])
    assert estimate(groups).can_pay == (not waiting)
    assert "on anna alone, with DDP among its 4 workers." in estimated(groups)[0]


@pytest.mark.parametrize("devices", [4, 8])
def test_devices_that_gossip_separately_may_learn_less_than_one_machine_with_ddp(devices):
    found = estimate(by_machine(two_servers(devices, is_group=False)))
    assert found.least < 1 < found.most
    assert found.verdict == "may not pay"
    assert f"{devices} workers gossip separately" in found.advice[0]


def test_a_group_that_was_started_again_is_still_one_group():
    (machine,) = by_machine(server("anna", 0, 4, is_group=True) + server("anna", 4, 4, is_group=True))
    assert (machine.workers, machine.groups, machine.own_rate, machine.seconds) == (4, 1, 40, 120)


def test_the_status_names_each_group_and_its_leader():
    rows = server("anna", 0, 2, is_group=True) + server("ben", 2, 2, is_group=False)
    lines = status.describe([(row, 0.0) for row in rows])
    assert [line for line in lines if "one group, " in line] == [
        "anna (workers 1 0): one group, for which worker 1 gossips"
    ]


@simulated
def test_gossip_within_a_machine_is_no_exchange_and_a_machine_that_left_is_listed(lab):
    first = Climber(lab, 60, SECONDS).start()
    lab.wait(1)
    sibling = Climber(lab, 60, SECONDS).start(first, first.machine)
    lab.wait(15)
    (machine,) = first.node.engine.recorder.machines
    assert machine.models == 0 < first.node.engine.gossiper.totals.swaps
    guest = Climber(lab, 60, SECONDS).start(first)
    lab.wait(30)
    guest.error = SystemExit(143)
    lab.finish()
    here, there = first.node.engine.recorder.machines
    assert here.own_rate == pytest.approx(2 / SECONDS, rel=0.03)
    assert here.run_rate == pytest.approx(3 / SECONDS, rel=0.1)
    assert (here.workers, here.groups) == (2, 2)
    assert there.batches == len(guest.batches) - 1
    assert [len(each.worker.said("Measured:")) for each in (first, sibling, guest)] == [1, 0, 1]


@simulated
def test_sites_with_their_own_data_get_no_verdict(lab):
    first, _ = two_homes(lab, steps=20, settings={"data": "own"})
    lab.finish()
    assert "Together, for" in last_words(first)
    assert "Estimated" not in last_words(first)
