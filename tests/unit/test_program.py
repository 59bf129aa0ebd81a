"""What is noticed of a program's own state, and what another worker makes of it."""

import copy
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from lightning_decgan.peers.protocols.objects import pack, unpack
from lightning_decgan.strategy.introspection.attributes import Attributes
from lightning_decgan.strategy.introspection.program import ProgramState
from lightning_decgan.strategy.introspection.snapshots import from_json
from lightning_decgan.strategy.introspection.state_transfer import StateTransfer
from lightning_decgan.strategy.introspection.step_changes import StepChanges
from tests.unit.programs import joined, make_trainer


def after_steps(code, **declarations):
    """Return the state of a program that runs `code` in each of three steps, and the changes of the last."""
    trainer = make_trainer(**declarations)
    changes = StepChanges(state := ProgramState(trainer))
    names = {"self": trainer.lightning_module, "trainer": trainer}
    for step in range(3):
        trainer.lightning_module.step()
        exec(code, {"nn": nn, "np": np, "torch": torch, "copy": copy, "step": step} | names)
        last = changes.look(reads_device=False)
    return state, last


def test_a_step_that_only_collects_outputs_and_keeps_its_pictures_may_be_skipped():
    assert after_steps("")[1] == ([], "", [])


FORBIDDING = {
    "self.calls": "self.calls += 1",
    "self.seen": "self.seen.data += 4",
    "self.total": "self.total = np.float32(step)",
    "self.turns": "self.turns[step % 2] += 1",
    "self.by_class": "self.by_class[7] += 1",
    "self.weights.kl": "self.weights = {'kl': step / 4}",
    "self.pool.filled": "self.pool.add(self.pictures)",
    "self.first": "if step == 2: self.first = self.pictures",
    "self.net.0.weight": "self.net[0].weight.requires_grad_(step % 2 == 1)",
    "self.net.1.p": "self.net[1].p = step / 10",
    "self.net.1.training": "self.net[1].train(step < 2)",
    "self.net.2.momentum": "self.net[2].momentum = step / 10",
    "self.loss": "self.loss = nn.L1Loss()",
    "Counts.count": "trainer.callbacks[0].count += 1",
    "Counts.average": "if step == 0: trainer.callbacks[0].average = copy.deepcopy(self.net)",
    "trainer.accumulate_grad_batches": "trainer.accumulate_grad_batches += 1",
    "trainer.datamodule.filled": "trainer.datamodule.filled += 1",
}


@pytest.mark.parametrize("path", FORBIDDING)
def test_any_other_change_forbids_skipping(path):
    is_seen = path != "Counts.average"
    assert after_steps(FORBIDDING[path])[1] == (([path], "", []) if is_seen else ([], "", [path]))


@pytest.mark.parametrize("path", sorted(FORBIDDING.keys() - {"Counts.average"}))
def test_a_change_is_noticed_after_many_steps_without_one(path):
    trainer = make_trainer()
    state = ProgramState(trainer)
    for _ in range(40):
        trainer.lightning_module.step()
        state.find_changes()
    names = {"self": trainer.lightning_module, "trainer": trainer, "nn": nn, "np": np, "torch": torch, "step": 2}
    exec(FORBIDDING[path], names)
    assert path in state.find_changes()


@pytest.mark.parametrize(
    ("code", "path"),
    [
        ("layer.mask.add_(1)", "layer.mask"),
        ("layer.sizes[0] = 5", "layer.sizes"),
        ("layer.sizes.append(5)", "layer.sizes"),
        ("layer.frozen[0].requires_grad_(False)", "layer.frozen"),
        ("layer.options['new'] = 1", "layer.options.new"),
        ("layer.options['rate'] = 2", "layer.options.rate"),
        ("layer.other = layer.limit; del layer.limit", "layer.limit"),
        ("layer.options = {}; shared['rate'] = 2", "layer.same"),
    ],
)
def test_every_change_of_a_still_layer_is_noticed(code, path):
    class Layer(nn.Module):
        pass

    layer, attributes, shared = Layer(), Attributes(), {"rate": 1}
    layer.register_buffer("mask", torch.zeros(3))
    vars(layer).update(sizes=[1, 2], frozen=[nn.Parameter(torch.ones(1))], options=shared, same=shared, limit=3)
    attributes.watch("layer", layer)
    for _ in range(40):
        attributes.changes()
    assert not attributes._restless, "one pass checks them all"
    exec(code, {"layer": layer, "shared": shared})
    assert path in attributes.changes()


def test_a_dictionary_stays_watched_when_it_loses_the_path_of_another_attribute():
    counter, attributes, shared = SimpleNamespace(calls=0), Attributes(), {"total": 0}
    counter.options = shared
    attributes.watch("counter", counter)
    attributes.changes()
    attributes.watch("holder", {"same": shared})
    for step in range(80):
        counter.calls += 1
        if step == 40:
            counter.options = {}
        shared["total"] += 1
        changes = attributes.changes()
        assert step == 40 or changes.keys() - {"counter.calls"}, step


def test_a_worker_that_skips_copies_what_is_shared_and_keeps_what_is_its_own():
    declarations = {"shared_attributes": ["calls", "seen", "turns", "weights"], "own_attributes": ["pool"]}
    lines = [FORBIDDING[f"self.{name}"] for name in ("calls", "seen", "turns", "weights.kl", "pool.filled")]
    lines.append("trainer.optimizers[0].param_groups[0]['momentum'] = step / 4")
    _, (forbidding, values, _) = after_steps("\n".join(lines), **declarations)
    state = ProgramState(trainer := make_trainer(**declarations))
    state.assign(state.restore(from_json(values)))
    module = trainer.lightning_module
    assert (forbidding, module.pool.filled, module.outputs) == ([], 0, [])
    assert (module.calls, module.seen, module.turns, module.weights) == (3, 12, [2, 1], {"kl": 0.5})
    assert trainer.optimizers[0].param_groups[0]["momentum"] == 0.5


def test_a_shared_value_that_is_too_large_for_a_record_forbids_skipping():
    assert after_steps("self.table = torch.rand(9999)", shared_attributes=["table"])[1].forbidding == ["self.table"]


def test_a_newcomer_gets_all_that_has_changed_and_is_told_what_it_could_not_get():
    state, _ = after_steps("\n".join(code for path, code in FORBIDDING.items() if path != "Counts.count"))
    module, state_transfer, trainer = joined(state)
    assert (module.calls, module.seen, module.net[1].p, module.net[1].training) == (3, 12, 0.2, False)
    assert (module.by_class[7], module.by_class[8], module.pool.filled, len(module.pool.pictures)) == (3, 0, 3, 3)
    assert torch.equal(module.first, state.value("self.first"))
    assert trainer.accumulate_grad_batches == 4
    said = []
    state_transfer.report(lambda _, text: said.append(text))
    state_transfer.warn_of_other_objects(lambda _, text: said.append(text))
    assert "did not get Counts.average, trainer.datamodule.filled," in said[1]
    assert "set self.loss to L1Loss" in said[2]


@pytest.mark.parametrize(
    ("picture", "own"), [("torch.rand(9999)", []), ("object()", []), ("1", ["pool.pictures", "outputs"])]
)
def test_a_newcomer_never_gets_a_counter_without_what_it_counts(picture, own):
    code = f"self.pool.add({picture}); self.outputs.append({picture}); self.calls += 1; self.total += 1"
    module, state_transfer, _ = joined(after_steps(code, own_attributes=own)[0], own_attributes=own)
    assert (module.pool.filled, module.pool.pictures, module.calls, module.outputs, module.total) == (0, [], 0, [], 3)
    assert state_transfer.missing >= {"self.pool", "self.calls"}


def test_a_newcomers_attributes_refer_to_what_they_referred_to():
    def prepare():
        module = (trainer := make_trainer()).lightning_module
        module.source, module.chosen = module.net.state_dict(), module.turns
        return module, StateTransfer(ProgramState(trainer))

    (old, sender), (new, receiver) = prepare(), prepare()
    old.source["0.weight"].add_(1)
    old.chosen = [1, 1]
    del old.outputs
    receiver.take_over(unpack(pack(sender.describe(10_000))))
    assert new.source["0.weight"].data_ptr() == new.net[0].weight.data_ptr()
    assert (new.chosen, new.turns, hasattr(new, "outputs")) == ([1, 1], [0, 0], False)


@pytest.mark.parametrize("code", ["if step == 2: del self.turns", "self.turns = torch.Size([step])"])
def test_a_shared_change_that_cannot_be_copied_forbids_skipping(code):
    assert after_steps(code, shared_attributes=["turns"])[1].forbidding == ["self.turns"]


def test_a_shared_object_that_cannot_be_sent_whole_is_not_sent_in_part():
    state, _ = after_steps("self.pool.add(object())", shared_attributes=["pool"])
    module, state_transfer, _ = joined(state, shared_attributes=["pool"])
    assert (module.pool.filled, state_transfer.missing) == (0, {"self.pool"})
