"""State in global variables, classes and closures is judged like an attribute, and is never copied."""

import sys
import textwrap
from types import ModuleType, SimpleNamespace

import pytest
import torch

from lightning_decgan.gossip.sharing.declarations import Declarations, Declared
from lightning_decgan.strategy.introspection.program import ProgramState
from lightning_decgan.strategy.introspection.state_transfer import StateTransfer
from lightning_decgan.strategy.introspection.step_changes import StepChanges
from lightning_decgan.strategy.introspection.variables import name_of

SCRIPT = """
import argparse, copy, random, torch
from lightning.pytorch import LightningModule

class Meter:
    total = 0

def main():
    inner = 0

    class Model(LightningModule):
        calls = 0

        def step(self, step):
            nonlocal inner
            global count
            self.net.weight.data.add_(1.0)
            {step}

    model = Model()
    model.net = torch.nn.Linear(2, 2)
    return model

model, meter, options, dice = main(), Meter(), argparse.Namespace(beta=0.0), random.Random(0)
count, totals, turns, seen, losses = 0, dict(images=0), [0], torch.zeros(()), []
{more}
"""


@pytest.fixture
def run(monkeypatch):
    """Run three steps of a script, and return the names that forbid skipping the last, and what a joiner is sent."""

    def run(step, more=""):
        monkeypatch.setitem(sys.modules, "__main__", script := ModuleType("__main__"))
        exec(textwrap.dedent(SCRIPT).format(step=step, more=more), vars(script))
        trainer = SimpleNamespace(
            lightning_module=script.model, callbacks=[], optimizers=[], datamodule=None, train_dataloader=None
        )
        changes = StepChanges(state := ProgramState(trainer))
        for number in range(3):
            script.model.step(number)
            last = changes.look(reads_device=False)
        forbidding = last.forbidding + last.unwatched
        return sorted({name_of(state.whole_of(path)) for path in forbidding}), StateTransfer(state).describe(10_000)

    return run


CHANGES = {
    "count": "count += 1",
    "Model.calls": "Model.calls += 1",
    "inner": "inner += 1",
    "meter": "meter.total += 1",
    "options": "options.beta = step / 4",
    "totals": "totals['images'] += 8",
    "turns": "turns[0] += 1",
    "seen": "seen.add_(8)",
    "losses": "step == 2 and losses.append(0.5)",
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_to_a_variable_forbids_skipping_and_a_joiner_is_told_of_it(run, name):
    forbidding, description = run(CHANGES[name])
    assert forbidding == description["variables"] == [name]
    assert not description["values"]


def test_a_list_that_grows_in_every_step_and_a_librarys_object_do_not_forbid_skipping(run):
    assert run("losses.append(dice.gauss())")[0] == []


def test_a_moving_average_in_a_global_network_forbids_skipping(run):
    step = "average.weight.data.lerp_(self.net.weight.data, 0.1)"
    forbidding, description = run(step, "average = copy.deepcopy(model.net)")
    assert (forbidding, description["unwatched"], description["variables"]) == (["average"], ["average"], [])


def test_a_dictionary_of_weights_forbids_skipping_until_it_is_declared(run):
    loaded = "loaded = {'state_dict': copy.deepcopy(model.state_dict())}"
    assert run("", f"{loaded}; model.own_attributes = ['loaded']")[0] == []
    assert run("loaded['state_dict']['net.bias'].data.add_(1)", loaded)[0] == ["loaded"]
    assert run("loaded['state_dict']['net.bias'].add_(1)", loaded)[0] == ["loaded"]


def test_a_variable_can_be_declared_own_but_not_shared(run):
    forbidding, description = run(CHANGES["meter"], "model.own_attributes = ['meter']")
    assert forbidding == description["variables"] == []
    assert run(CHANGES["count"], "model.shared_attributes = ['count']")[0] == ["count"]
    Declarations(torch.nn.Module(), {}, {Declared.OWN: ["totals"]}).check()
    with pytest.raises(ValueError, match="shared_attributes must name an attribute"):
        Declarations(torch.nn.Module(), {}, {Declared.SHARED: ["totals"]}).check()
