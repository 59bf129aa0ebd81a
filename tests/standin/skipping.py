"""Makes the second of two workers skip the same steps in every run, however fast either of them is."""

import torch.distributed as dist
from support import harness

from lightning_decgan.gossip.workers import roster
from tests.distributed.workers import begin_alone

SKIPPED = range(11, 30)


def count_newcomer_as_slower():
    """Call this in each worker's process, before it makes its `Node`."""
    roster.is_clearly_slower = lambda *_: harness.own_number() == 1
    begin_alone()


def steps(node, count):
    """Yield the steps that this worker trains. The workers meet before `SKIPPED`, and in each step afterwards."""
    mesh, _, collectives, _ = node.engine._parts.peers
    trained = []
    while (step := node.progress) < count:
        if step == SKIPPED.start - 1 or step >= SKIPPED.stop:
            dist.barrier()
        if step == SKIPPED.start - 1 and node.rank == 1:
            node.engine.pacing.let_others_go_ahead()
            mesh.wait(lambda: node.engine.clock.furthest.steps == SKIPPED.stop, list, "to train on", 120.0)
            mesh.wait(lambda: collectives.awaited, list, "to meet", 120.0)
        trained.append(step)
        yield step
    missed = [step for step in range(SKIPPED.start - 1, count) if step not in trained]
    assert missed == ([*SKIPPED] if node.rank == 1 else []), missed
