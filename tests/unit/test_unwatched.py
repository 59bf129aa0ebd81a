"""No change is missed because state is large, deep or a copy of weights, and none is claimed that was not seen."""

import copy
import itertools
from collections import deque
from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from omegaconf import OmegaConf
from torch.utils.data import Dataset, Subset

from lightning_decgan.strategy.introspection.program import ProgramState
from lightning_decgan.strategy.introspection.step_changes import StepChanges
from tests.unit.programs import joined, make_trainer


@dataclass(slots=True)
class Slotted:
    n: int = 0


NAMES = {
    "Box": SimpleNamespace, "Slotted": Slotted, "OmegaConf": OmegaConf, "Dataset": Dataset, "Subset": Subset,
    "copy": copy, "deque": deque, "itertools": itertools, "np": np, "torch": torch, "__name__": __name__,
}  # fmt: skip


def run(value, step="", own=()):
    """Keep a value in a callback `c` for three steps; return the state, what was seen to change, and what is unseen."""
    trainer = make_trainer()
    (callback,), module = trainer.callbacks, trainer.lightning_module
    module.wide = torch.nn.Linear(200, 100)
    names = NAMES | {"c": callback, "net": module.net, "wide": module.wide, "data": trainer.datamodule}
    callback.x, module.own_attributes = eval(value, names), own
    changes = StepChanges(state := ProgramState(trainer))
    for _ in range(3):
        module.step()
        exec(step, names)
        last = changes.look(reads_device=False)
    return state, {*map(state.whole_of, last.forbidding)}, {*map(state.whole_of, last.unwatched)}


WATCHED = {
    "Box(**{f'a{i}': 0 for i in range(300)})": "c.x.a299 += 1",
    "{f'a{i}': 0 for i in range(300)}": "c.x['a299'] += 1",
    "[0] * 300": "c.x[-1] += 1",
    "[*range(300)]": "c.x[-2:] = c.x[:-3:-1]",
    "[[[0]]]": "c.x[0][0][0] += 1",
    "([0],)": "c.x[0][0] += 1",
    "{7: Box(n=0)}": "c.x[7].n += 1",
    "deque([Box(n=0)])": "c.x[0].n += 1",
    "[Box(n=0) for _ in range(99)]": "c.x[-1].n += 1",
    "Box(a=Box(a=Box(a=Box(a=Box(a=Box(n=0))))))": "c.x.a.a.a.a.a.n += 1",
    "Slotted()": "c.x.n += 1",
    "OmegaConf.create({'a': {'n': 0}})": "c.x.a.n += 1",
    "Subset(Dataset(), [0])": "c.x.dataset.n = getattr(c.x.dataset, 'n', 0) + 1",
    "np.zeros(999)": "c.x[1] += 1",
    "torch.zeros(999)": "c.x.data[1] += 1",
    "torch.zeros(2, 2)": "c.x = 0.9 * c.x + 0.1 * net[0].weight.detach()",
    "{'bias': torch.zeros(100)}": "c.x['bias'].data.lerp_(wide.bias.data, 0.1)",
}


@pytest.mark.parametrize("value", WATCHED)
def test_state_forbids_skipping_only_if_it_changes(value):
    assert run(value, WATCHED[value])[1:] == ({"Counts.x"}, set())
    assert run(value)[1:] == (set(), set())


UNWATCHED = [
    "[0] * 50_000",
    "np.zeros(500_000)",
    "Box(table=[[0] * 300 for _ in range(300)])",
    "itertools.count()",
    "(n for n in range(9))",
    "copy.deepcopy(net[0])",
    "[copy.deepcopy(net[2])]",
    "wide.weight.detach().clone()",
    "[(weight, weight.detach().clone()) for weight in net[0].parameters()]",
    "torch.nn.utils.parameters_to_vector(wide.parameters()).detach()",
]


@pytest.mark.parametrize("value", UNWATCHED)
def test_what_cannot_be_watched_forbids_skipping_until_it_is_declared(value):
    assert run(value)[1:] == (set(), {"Counts.x"})
    assert run(value, own=["Counts.x"])[1:] == (set(), set())


HARMLESS = {
    "[0.5] * 50_000": "c.x.append(0.5)",
    "type('Makes', (dict,), {'__getitem__': lambda *_: Box(n=[])})(relu=[0])": "",
    "[]": "c.x.append({'loss': 0.5, 'as long as a bias': torch.rand(100)})",
    "net[0].state_dict(), [*wide.parameters()], wide, torch": "",
    "net[0].weight.detach()": "",
    "torch.nn.Linear(7, 100)": "",
    "data.pictures.extend(range(50_000)) or data.pictures": "",
    "(circle := []).append(circle) or circle": "",
}


@pytest.mark.parametrize("value", HARMLESS)
def test_outputs_samples_and_other_networks_allow_skipping(value):
    assert run(value, HARMLESS[value])[1:] == (set(), set())


def test_a_newcomer_is_told_what_cannot_be_watched():
    said = []
    joined(run("itertools.count()")[0])[1].report(lambda _, text: said.append(text))
    assert "keeps its own Counts.x. The strategy cannot see" in said[-1]
