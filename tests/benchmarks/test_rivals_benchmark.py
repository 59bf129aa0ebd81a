"""What the race against other libraries rests on. The libraries themselves are not installed with the tests."""

from __future__ import annotations

import threading
from pathlib import Path
from types import SimpleNamespace

import pytest
import quality_rivals
import torch
from support import harness, quality_rivals_report, quality_tasks


def test_ballast_makes_the_model_larger_and_leaves_its_training_as_it_is() -> None:
    torch.manual_seed(0)
    plain = [matrix.requires_grad_() for matrix in quality_tasks.initial_weights()]
    torch.manual_seed(0)
    model = quality_rivals.BallastedTransformer(copies=3)
    batch = torch.randint(quality_tasks.LETTERS, (6, quality_tasks.CONTEXT + 1))
    (model(batch) + quality_tasks.loss([matrix[None] for matrix in plain], batch[None])).backward()
    torch.optim.SGD([*plain, *model.parameters()], 1.0).step()
    torch.testing.assert_close(model.matrices(model.vector()), plain)
    assert sum(each.numel() for each in model.parameters()) == 3 * sum(each.numel() for each in plain)


def test_a_late_step_is_made_up_for_and_a_wait_in_a_library_is_not(monkeypatch: pytest.MonkeyPatch) -> None:
    passed: list[float] = []
    monkeypatch.setattr(quality_rivals, "time", SimpleNamespace(perf_counter=lambda: sum(passed), sleep=passed.append))
    monkeypatch.setattr(quality_rivals, "_unhindered_seconds", lambda: sum(passed))
    pace = quality_rivals.Pace(10)
    for computed, waited in (14, 0), (1, 7), (1, 0):
        passed.append(computed)
        with pace.after_step():
            passed.append(waited)
    assert (sum(passed), pace.late_seconds) == (37, [4, 0, 0])


@pytest.mark.parametrize(("loss", "seconds"), [(5.0, 10), (3.5, 12.5), (2.0, 20), (1.9, None)])
def test_the_time_to_a_loss_is_where_the_curve_first_reaches_it(loss: float, seconds: float | None) -> None:
    assert quality_rivals_report.seconds_to(loss, [[10, 4.0], [20, 2.0], [30, 3.0], [40, 2.0]]) == seconds


def test_cases_run_side_by_side_and_one_may_fail(tmp_path: Path) -> None:
    all_running = threading.Barrier(3, timeout=60)

    def measure(case: harness.Result) -> harness.Result:
        all_running.wait()
        if case["seed"] == 1:
            raise harness.WorkerFailed("lost")
        return {"loss": -case["seed"]}

    options = harness.make_parser("", "some").parse_args(["--output", str(tmp_path)])
    results = harness.measure_all([{"seed": seed} for seed in range(3)], measure, options, together=3)
    assert results == [{"seed": 0, "loss": 0}, {"seed": 2, "loss": -2}]
