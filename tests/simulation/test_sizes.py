"""What a run costs grows no faster than it must, and a slow start of many workers is no failure."""

import asyncio
import json
import statistics

from lightning_decgan.peers.transport import router, security
from lightning_decgan.peers.transport.link import Link
from tests.simulation.climbers import Climber
from tests.simulation.runners import simulate, simulated


def star(lab, workers):
    """Begin a run of which only the first machine can be reached, and return when all its workers train."""
    climbers = [Climber(lab, seconds=0.5) for _ in range(workers)]
    options = {"DECGAN_OPTIONS": json.dumps({"min_workers": workers})}
    for number, climber in enumerate(climbers):
        climber.machine = lab.network.add(is_behind_router=number > 0)
        climber.worker = lab.run(climber.train, climber.machine, climbers[0].machine, options)
    lab.until(lambda: all(climber.batches for climber in climbers))
    return climbers


def note_heads(lab):
    """Return a list that gets the head of each message that the first machine sends or relays."""
    enqueue, heads = Link._enqueue, []

    def note(link, message, lane):
        if lab.kernel.process is lab.workers[0]:
            heads.append(json.loads(message.head))
        enqueue(link, message, lane)

    Link._enqueue = note
    return heads


@simulated
def test_the_only_reachable_machine_sends_each_worker_few_messages_at_the_start(lab):
    heads = note_heads(lab)
    hub, *_ = star(lab, 16)
    assert len(heads) < 16 * 45
    assert hub.machine.sent_bytes < 64_000


@simulated
def test_heartbeats_through_a_relay_carry_few_rows_and_yet_all_news(lab):
    router._ROUTINE_ROWS = 1
    heads = note_heads(lab)
    _, watcher, teller, frozen, *_ = climbers = star(lab, 9)
    lab.wait(4)
    heads.clear()
    lab.wait(12)  # longer than the timeout
    heartbeats = [head["table"] for head in heads if "alive" in head]
    assert len(heartbeats) >= 8 * 11
    assert statistics.median(len(rows) for _, rows in heartbeats) == 2
    mesh, its_mesh = (climber.node.engine._parts.peers.mesh for climber in (watcher, teller))
    assert max(map(mesh.members.silence, mesh.members.rows)) < 2
    assert all(row.step > 10 for row in mesh.members.living), "each row has had its turn"
    lab.run(lambda: its_mesh.note(job="news"))
    frozen.worker.freeze(60)
    lab.wait(2)
    assert mesh.members.status(its_mesh.worker)["job"] == "news"
    lab.wait(11)
    assert [*mesh.members.view.gone] == [frozen.node.engine._parts.peers.mesh.worker]
    assert not any(climber.worker.said("was evicted") for climber in climbers)


@simulated
def test_a_changed_row_overtakes_no_earlier_message_to_all(lab):
    climbers = star(lab, 4)
    sender, receiver = (climber.node.engine._parts.peers.mesh for climber in climbers[1:3])
    seen = []
    receiver._handlers["note"] = lambda message: seen.append(receiver.members.status(message.worker).get("job"))

    def send():
        for job in "abc":
            sender.tell(job=job)
            sender.send_all("note", None)

    lab.run(send)
    lab.wait(1)
    assert seen == ["a", "b", "c"]


def tables_of_the_hub(lab, workers):
    """Return how many tables the only reachable machine sends or relays until all workers have joined it."""
    heads = note_heads(lab)
    climbers = [Climber(lab).start()]
    climbers += [Climber(lab).start(climbers[0], is_behind_router=True) for _ in range(workers - 1)]
    lab.until(lambda: all(climber.batches for climber in climbers))
    return sum("table" in head for head in heads)


def test_the_only_reachable_machine_relays_the_rows_of_joining_workers_in_few_tables():
    assert simulate(tables_of_the_hub, 10) < 10 * 40


@simulated
def test_a_changed_row_reaches_a_worker_behind_a_router_before_a_later_message(lab):
    hub = Climber(lab).start()
    climbers = [Climber(lab).start(hub, is_behind_router=True) for _ in range(2)]
    lab.until(lambda: all(climber.batches for climber in climbers))
    sender, receiver = (climber.node.engine._parts.peers.mesh for climber in climbers)
    seen = []
    receiver._handlers["note"] = lambda message: seen.append(receiver.members.status(message.worker).get("job"))

    def send():
        for job in "abc":
            sender.tell(job=job)
            sender.send(receiver.worker, "note", None)

    lab.run(send)
    lab.wait(1)
    assert seen == ["a", "b", "c"]


@simulated
def test_the_workers_of_a_busy_machine_begin_together_although_each_handshake_is_slow(lab):
    check = security.check

    async def check_slowly(*arguments):
        await asyncio.sleep(25)
        return await check(*arguments)

    security.check = check_slowly
    climbers = [Climber(lab, steps=3) for _ in range(3)]
    lab.run_several([climber.train for climber in climbers])
    lab.finish(120)
    assert [climber.batches[0].workers for climber in climbers] == [3, 3, 3]
