"""What is noticed of a program's own state, and what another worker makes of it."""

import pytest
import torch

from lightning_decgan.strategy.introspection.snapshots import from_json
from lightning_decgan.strategy.introspection.state_transfer import StateLacking
from lightning_decgan.strategy.introspection.step_changes import StepChanges
from tests.unit.programs import attributes_of, joined, make_trainer, run


def changes_of_third_step(code, **declarations):
    trainer = make_trainer(**declarations)
    changes = StepChanges(attributes_of(trainer))
    changes.begin()
    for step in range(3):
        trainer.lightning_module.step()
        run(code, trainer, step)
        last = changes.look(is_within_step=False)
    return last


def test_a_step_that_only_collects_outputs_and_keeps_its_pictures_may_be_skipped():
    assert changes_of_third_step("") == ([], "")


FORBIDDING = {
    "self.calls": "self.calls += 1",
    "self.seen": "self.seen.data += 4",
    "self.total": "self.total = np.float32(step)",
    "self.turns": "self.turns[step % 2] += 1",
    "self.by_class": "self.by_class[7] += 1",
    "self.weights": "self.weights = {'kl': step / 4}",
    "self.pool": "self.pool.add(self.pictures)",
    "self.first": "if step == 2: self.first = self.pictures",
    "self.shadow": "self.shadow = self.net[0].weight.detach() * 0.5",
    "self.net.0.weight": "self.net[0].weight.requires_grad_(step % 2 == 1)",
    "self.net.1.p": "self.net[1].p = step / 10",
    "self.net.1.training": "self.net[1].train(step < 2)",
    "self.net.2.momentum": "self.net[2].momentum = step / 10",
    "self.loss": "if step == 2: self.loss = nn.L1Loss()",
    "Counts.count": "trainer.callbacks[0].count += 1",
    "Counts.average": "c = trainer.callbacks[0]; c.average = vars(c).get('average') or nn.Linear(2, 2); "
    "c.average.weight.data.add_(1)",
    "trainer.accumulate_grad_batches": "trainer.accumulate_grad_batches += 1",
    "trainer.datamodule.filled": "trainer.datamodule.filled += 1",
}


@pytest.mark.parametrize("path", FORBIDDING)
def test_any_other_change_forbids_skipping(path):
    assert changes_of_third_step(FORBIDDING[path]) == ([path], "")


def test_a_worker_that_skips_copies_what_is_shared_and_keeps_what_is_its_own():
    declarations = {"shared_attributes": ["calls", "seen", "weights"], "own_attributes": ["total"]}
    code = "self.calls += 1; self.seen += 2; self.weights['kl'] = step; self.total += 1"
    changes = changes_of_third_step(code, **declarations)
    module = (trainer := make_trainer(**declarations)).lightning_module
    assert changes.forbidding == attributes_of(trainer).assign(from_json(changes.values)) == []
    assert (module.calls, module.seen, module.weights, module.total) == (3, 6, {"kl": 2}, 0)


@pytest.mark.parametrize("code", ["self.turns = torch.rand(2000)", "self.turns = [object(), step]"])
def test_a_shared_change_that_cannot_be_copied_forbids_skipping(code):
    assert changes_of_third_step(code, shared_attributes=["turns"]).forbidding == ["self.turns"]


def test_a_newcomer_gets_all_that_has_changed():
    code = """
self.step(); self.calls = 3; self.seen += 2; self.weights["kl"] = 0.5; self.by_class[7] += 1; self.net[1].p = 0.1
self.pool.add(torch.ones(2)); self.phase = "late"; trainer.callbacks[0].count = 4
"""
    trainer, transfer = joined(code)
    transfer.check_after_first_step()
    module = trainer.lightning_module
    assert (module.calls, module.seen, module.weights, module.by_class) == (3, 2, {"kl": 0.5}, {7: 1})
    assert (module.net[1].p, module.phase, module.outputs, trainer.callbacks[0].count) == (0.1, "late", [0.5], 4)
    assert (module.pool.filled, module.pool.pictures[0].tolist(), module.pictures.shape) == (1, [1, 1], (5, 1))


@pytest.mark.parametrize("picture", ["torch.ones(9999)", "object()"])
def test_a_join_that_would_lack_an_attribute_is_refused_with_the_flags(picture):
    with pytest.raises(StateLacking, match=r"pool has more than.*--shared-attribute pool.*--own-attribute pool"):
        joined(f"self.pool.add({picture})")
    module = joined(f"self.pool.add({picture})", own_attributes=["pool"])[0].lightning_module
    assert (module.pool.filled, module.pool.pictures) == (0, [])


def test_a_shared_attribute_is_sent_whatever_its_size_and_site():
    trainer, _ = joined("self.pool.add(torch.ones(9999))", is_private=True, shared_attributes=["pool"])
    assert len(trainer.lightning_module.pool.pictures[0]) == 9999


@pytest.mark.parametrize("code", ["self.turns[0] = 5", "self.weights['kl'] = 1.0"])
def test_a_join_from_another_site_is_refused_if_state_that_stays_there_has_changed(code):
    with pytest.raises(StateLacking, match=r"(turns may hold samples|weights holds numbers under keys).*--data shared"):
        joined(code, is_private=True)


def test_another_site_gets_a_number_that_the_training_has_added():
    trainer, transfer = joined("self.best_so_far = 0.5", is_private=True)
    transfer.check_after_first_step()
    assert trainer.lightning_module.best_so_far == 0.5


def test_another_site_collects_its_own_samples_in_its_first_step_or_is_refused():
    code = "self.pool.add(torch.ones(2)); self.calls = 3"
    trainer, transfer = joined(code, is_private=True)
    module = trainer.lightning_module
    assert (module.pool.filled, module.pool.pictures, module.calls) == (0, [], 3)
    run(code, trainer)
    transfer.check_after_first_step()
    with pytest.raises(StateLacking, match="pool may hold samples"):
        joined(code, is_private=True)[1].check_after_first_step()


def test_a_number_that_may_count_samples_which_stay_is_not_guessed_at():
    with pytest.raises(StateLacking, match="calls may count the items of outputs"):
        joined("self.outputs.append(torch.ones(2)); self.calls += 1", is_private=True)


def test_a_newcomer_whose_first_step_leaves_it_with_another_layer_is_refused():
    trainer, transfer = joined("self.loss = nn.L1Loss()")
    trainer.lightning_module.loss = torch.nn.L1Loss()
    transfer.check_after_first_step()
    with pytest.raises(StateLacking, match="have set loss to L1Loss"):
        joined("self.loss = nn.L1Loss()")[1].check_after_first_step()
