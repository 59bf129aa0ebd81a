"""Starts one script on several simulated machines that begin together, as with `decgan run --min-workers`."""

import json
from functools import partial

from lightning_decgan.fabric import DecentralizedGossipStrategy as FabricStrategy


def variables(**options):
    """Return the environment in which `decgan run` passes its flags on."""
    return {"DECGAN_OPTIONS": json.dumps(options)}


def separate_fabrics(lab):
    """Give each simulated process its own memory of the Fabric that gossips."""
    owner, name = FabricStrategy, "_gossiping"
    lab.kernel.variables.append((partial(getattr, owner, name), partial(setattr, owner, name)))
    lab.initial_values.append(lambda: None)


def results_of(lab, workers):
    """Wait for the workers, and return their results."""
    lab.finish(300)
    lab.note(f"results: {[worker.result for worker in workers]}"[:500])  # shown if the test fails
    assert [worker.error for worker in workers] == [None] * len(workers)
    return [worker.result for worker in workers]


def on_two_machines(lab, script, line=None, **options):
    """Call `script(number of the machine)` under `decgan run`, and return the results."""
    machines = [lab.network.add(**line or {}) for _ in range(2)]
    flags = variables(min_workers=2, **options)
    workers = [lab.run(partial(script, number), each, machines[0], flags) for number, each in enumerate(machines)]
    return results_of(lab, workers)
