"""The GAN of the README is what its benchmark says."""

import json
from pathlib import Path

import harness
import homes
import pytest
import real_gan
import real_gan_report
from real_gan_report import seconds_to, speed_ups


@pytest.fixture(scope="module")
def results():
    return homes.mark_better_rates(json.loads((harness.RESULTS / "real_gan.json").read_text())["results"])


def test_the_gan_has_the_weights_that_the_results_say():
    weights = homes.count_weights(real_gan.Clothes(step_seconds=0).module(1e-3, steps=1))
    assert f"DCGAN with {weights / 1e6:.1f} M weights" in (Path(__file__).parents[2] / "docs/results.md").read_text()


def test_the_last_mean_counts_also_for_a_score_that_was_reached_before_it():
    curve = [[10, 5.0, 8.0], [20, 10.0, 4.0], [20, 11.0, 3.0]]
    assert [seconds_to(target, curve) for target in (9.0, 6.0, 3.5)] == [6.0, 8.5, 11.0]


def test_a_speed_up_is_taken_at_the_worst_of_the_last_scores():
    alone = [[10, 10.0, 8.0], [20, 20.0, 4.0], [20, 20.0, 4.0]]
    worse, better = [[5, 4.0, 6.0], [5, 5.0, 6.0]], [[4, 4.0, 4.0], [8, 8.0, 2.0], [8, 9.0, 2.0]]
    assert speed_ups({homes.ALONE: alone, "better": better})["better"] == 20 / 5
    assert [*speed_ups({homes.ALONE: alone, "worse": worse, "better": better}).values()] == [1, 15 / 5, 15 / 5]


def test_the_stored_table_is_that_of_the_stored_runs(results):
    assert real_gan_report.table(results) in (harness.RESULTS / "real_gan.md").read_text()
