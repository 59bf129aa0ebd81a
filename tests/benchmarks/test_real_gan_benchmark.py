"""The GAN of the README is what its benchmark says."""

import json
from pathlib import Path

import pytest
import real_gan
from support import harness, homes, real_gan_report
from support.real_gan_report import seconds_to, speed_ups

from lightning_decgan.payoff.worth import gain


@pytest.fixture(scope="module")
def results():
    stored = json.loads((harness.RESULTS / "real_gan.json").read_text())["results"]
    return homes.mark_better_rates(stored, real_gan_report.late_score)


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


def test_one_machine_counts_from_when_it_first_had_the_score_and_is_repeated_if_it_never_had_it():
    curve = [[10, 10.0, 8.0], [20, 20.0, 4.0], [30, 30.0, 6.0], [30, 30.0, 6.0]]
    assert speed_ups({homes.ALONE: curve, homes.GOSSIP: [[4, 4.0, 4.0], [4, 5.0, 4.0]]})[homes.GOSSIP] == 20 / 5
    alone = {"form": homes.ALONE, "batch": 4, "seed": 0, "is_best": True, "curve": curve}
    for score, expected in [(4.0, []), (3.0, [alone])]:
        assert real_gan_report.too_short([alone, alone | {"form": homes.GOSSIP, "score": score}]) == expected


def test_the_estimate_of_plan_covers_the_mean_speed_up_with_each_batch_size(results):
    least, most = gain(others=real_gan_report.MACHINES - 1, bits=homes.BITS)
    rows = [line.split("|") for line in real_gan_report.table(results).splitlines() if " gossip |" in line]
    means = [float(row[-2].split()[0]) for row in rows if row[-2].strip()]
    assert len(means) == len(real_gan.LONGER)
    assert 1 + least <= min(means) <= max(means) <= 1 + most


def test_the_stored_table_is_that_of_the_stored_runs(results):
    assert real_gan_report.table(results) in (harness.RESULTS / "real_gan.md").read_text()
