"""All workers of a run die at once, or the one from which a newcomer copies. `decgan run` starts them again."""

import pytest

from lightning_decgan.launch.exits import BAD_INPUT
from tests.simulation.crashes import SAVE_EVERY, Crashes
from tests.simulation.runners import simulated

both_front_ends = pytest.mark.parametrize("has_trainer", [False, True], ids=["plain loop", "Trainer"])


def begin(lab, machines, has_trainer, step):
    run = Crashes(lab, has_trainer, devices=(1,), has_groups=False)
    for _ in range(machines):
        run.join(seconds=0.5)
    wait_for_step(run, step)
    return run


def wait_for_step(run, step):
    run.wait(lambda: any(batch.step >= step for each in run.climbers for batch in each.batches))


def kill(*commands):
    for climber in [each for command in commands for each in command.living]:
        climber.worker.kill()


@both_front_ends
@simulated
def test_the_machine_with_the_newest_checkpoint_begins_again(lab, has_trainer):
    run = begin(lab, 3, has_trainer, SAVE_EVERY + 2)
    kill(run.commands[0])  # another machine saves from now on
    wait_for_step(run, 2 * SAVE_EVERY + 6)
    kill(*run.commands)
    run.finish()
    run.check()
    (beginner,) = [climber for climber in run.climbers if climber.worker.said("the run goes on with step")]
    assert beginner.machine is not run.commands[0].machine
    assert beginner.batches[0].step == 2 * SAVE_EVERY
    assert all(command.current[0].worker.has_succeeded for command in run.commands)


@both_front_ends
@simulated
def test_a_newcomer_forgets_the_steps_of_a_source_that_dies_before_it_has_sent_its_state(lab, has_trainer):
    run = begin(lab, 1, has_trainer, 2 * SAVE_EVERY - 3)
    run.join(seconds=0.5)
    source = run.commands[0].current[0]
    source.node.engine._joiner.serve = bool
    lab.wait(1.0)
    kill(run.commands[0])
    run.finish()
    run.check()
    assert run.commands[1].current[0].batches[0].step < source.batches[-1].step


@simulated
def test_a_restarted_worker_begins_from_its_checkpoint_if_its_source_dies_without_one(lab):
    run = begin(lab, 2, True, SAVE_EVERY + 2)
    first, second = run.commands
    second.current[0].node.engine._joiner.serve = bool
    kill(first)
    run.wait(lambda: len(first.all) == 2)
    lab.wait(0.5)
    kill(second)
    run.finish()
    run.check()
    assert first.current[0].batches[0].step == SAVE_EVERY


@simulated
def test_two_workers_of_a_machine_may_die_one_after_the_other(lab):
    run = Crashes(lab, has_trainer=True, devices=(2,), has_groups=False)
    run.join(seconds=0.5)
    wait_for_step(run, SAVE_EVERY + 2)
    (command,) = run.commands
    first, second = command.all
    second.node.engine._joiner.serve = bool
    first.worker.kill()
    run.wait(lambda: len(command.all) == 3)
    lab.wait(0.5)
    second.worker.kill()
    run.finish()
    run.check()


@simulated
def test_without_any_checkpoint_all_commands_end_and_say_why(lab):
    run = begin(lab, 3, True, SAVE_EVERY - 4)
    kill(*run.commands)
    run.wait(bool, seconds=60)
    for worker in (command.current[0].worker for command in run.commands):
        assert worker.error.code == BAD_INPUT
        assert worker.said("no checkpoint") or worker.said("no machine has a checkpoint")


@simulated
def test_a_trainer_that_has_just_gone_back_sends_its_copy_under_the_step_of_its_weights(lab):
    run = Crashes(lab, has_trainer=True, devices=(1,), has_groups=False)
    run._program["size"], run._mbit = 50_000, 0.7
    run.join(seconds=0.5)
    wait_for_step(run, 3)
    run.join(seconds=0.5)
    (source,), (newcomer,) = (command.all for command in run.commands)
    run.wait(lambda: newcomer.batches)
    server, steps = newcomer.node.engine._joiner._server, []
    server.serve = lambda age, record: steps.append((age.is_stale, record().steps, newcomer.height))
    source.worker.kill()
    lab.wait(2)
    assert newcomer.worker.said("goes back from step")
    assert {round(step - height) for is_stale, step, height in steps if not is_stale} == {0}
