"""Starts simulated machines with several workers each."""

from tests.simulation.climbers import Climber

GROUPED = {"group_devices": True}


def on_machines(lab, program, devices=(2, 2)):
    """Run a program as torchrun does on machines with these numbers of devices, and return its results by rank."""
    machines = [machine for count in devices for machine in [lab.network.add()] * count]
    workers = lab.torchrun(program, machines)
    lab.finish()
    assert all(each.has_succeeded for each in workers)
    return [each.result for each in workers]


def start_machine(lab, devices, join=None, line=None, **program):
    """Start the workers of one `decgan run --group-devices`."""
    machine = lab.network.add(**line or {})
    program["settings"] = GROUPED | program.get("settings", {})
    climbers = [Climber(lab, **program) for _ in range(devices)]
    workers = lab.run_several([each.train for each in climbers], machine, join and join[0].machine)
    for climber, its_worker in zip(climbers, workers, strict=True):
        climber.machine, climber.worker = machine, its_worker
    return climbers
