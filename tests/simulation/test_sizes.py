"""What a run costs grows no faster than it must, and a slow start of many workers is no failure."""

import asyncio
import collections

from lightning_decgan.peers.transport import security
from lightning_decgan.peers.transport.link import Link
from tests.simulation.climbers import Climber
from tests.simulation.runners import simulate, simulated


def tables_of_the_hub(lab, workers):
    """Return how many tables the only reachable machine sends or relays until all workers train."""
    hub, enqueue, tables = lab.network.add(), Link._enqueue, collections.Counter()

    def count(link, message, lane):
        tables[lab.kernel.process.machine] += message.head.startswith(b'{"table"')
        enqueue(link, message, lane)

    Link._enqueue = count
    climbers = [Climber(lab).start(machine=hub)]
    climbers += [Climber(lab).start(climbers[0], is_behind_router=True) for _ in range(workers - 1)]
    lab.until(lambda: all(climber.batches for climber in climbers))
    return tables[hub]


def test_the_only_reachable_machine_relays_the_rows_of_joining_workers_in_few_tables():
    assert simulate(tables_of_the_hub, 10) < 10 * 40


@simulated
def test_a_changed_row_reaches_a_worker_behind_a_router_before_a_later_message(lab):
    hub = Climber(lab).start()
    climbers = [Climber(lab).start(hub, is_behind_router=True) for _ in range(2)]
    lab.until(lambda: all(climber.batches for climber in climbers))
    sender, receiver = (climber.node.engine.peers.mesh for climber in climbers)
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
