"""Which method reaches a score soonest, on curves whose answer is known."""

import csv
import math
from dataclasses import replace

import numpy as np
import pytest

from lightning_decgan.cli.race import Contender, Goal, races
from lightning_decgan.cli.results_file import write_results

LOSS = Goal("loss")


def validations(step_seconds, losses):
    return [
        {
            "step": 100 * n,
            "seconds": 100 * n * step_seconds,
            "bytes_sent": n,
            "distance": None,
            "values": {"loss": loss},
        }
        for n, loss in enumerate(losses)
    ]


def contender(name, step_seconds, *seeds, network="slow"):
    return Contender(name, name.split()[0], network, [validations(step_seconds, losses) for losses in seeds])


def three_seeds(name, step_seconds, losses, scatter=1 / 64, **options):
    return contender(name, step_seconds, *([loss + n * scatter for loss in losses] for n in (-1, 0, 1)), **options)


SINGLE = three_seeds("single", 1, [9, 8, 7, 6, 5])
GOSSIP = three_seeds("gossip", 1, [9, 7, 5, 4, 3])
DDP = three_seeds("ddp", 300, [9, 6, 4, 3, 2])


def test_the_target_is_what_the_two_leaders_reach_and_not_what_ddp_reaches_days_later():
    (race,) = races([DDP, SINGLE, GOSSIP], LOSS)
    assert [each.name for each in race.contenders] == ["gossip", "single", "ddp"]
    assert race.verdict == "gossip reached loss = 5 soonest: after 200 s, 2 times as soon as single (emulated: slow)."


def test_a_longer_run_of_the_rival_moves_the_target_to_the_winners_best():
    (race,) = races([three_seeds("single", 1, [9, 8, 7, 6, 5, 4, 3, 2]), GOSSIP], LOSS)
    assert race.verdict.startswith("gossip reached loss = 3 soonest: after 400 s, 1.5 times as soon as single")


def test_the_winner_is_compared_with_the_best_setting_of_another_method():
    (race,) = races([three_seeds("gossip lr=2", 1, [9, 7, 5.1, 4, 3]), SINGLE, GOSSIP], LOSS)
    assert "2 times as soon as single" in race.verdict
    assert race.verdict.endswith("Its lead over gossip lr=2 may be chance.")
    assert [each.name for each in race.leaders_first] == ["gossip", "single", "gossip lr=2"]


def test_seeds_are_averaged_and_a_target_between_two_validations_is_interpolated():
    both = contender("gossip", 1, [9, 7, 5], [9, 9, 3])
    assert both.seconds_to(LOSS._replace(target=5)) == pytest.approx(175)
    assert both.seconds_to(LOSS._replace(target=3)) == math.inf


def test_a_score_that_is_maximized_gives_the_same_race():
    mirrored = [three_seeds("single", 1, [1, 2, 3, 4, 5]), three_seeds("gossip", 1, [1, 3, 5, 6, 7])]
    (race,) = races(mirrored, Goal("loss", is_maximized=True))
    assert race.verdict.startswith("gossip reached loss = 5 soonest: after 200 s, 2 times")


@pytest.mark.parametrize(
    ("target", "words"), [(4, "after 300 s, and single did not"), (1, "Nothing has reached loss = 1")]
)
def test_a_named_target_may_be_out_of_reach(target, words):
    (race,) = races([SINGLE, GOSSIP], LOSS._replace(target=target))
    assert words in race.verdict


def test_each_network_has_a_race_of_its_own_and_one_contender_has_no_verdict():
    slow, fast = races([SINGLE, GOSSIP, contender("ddp", 1, [9, 1], network="fast")], LOSS)
    assert "ddp" not in slow.verdict
    assert fast.verdict == ""


def test_a_run_that_has_diverged_loses():
    (race,) = races([contender("ddp", 0.1, [9, None, None]), SINGLE, GOSSIP], LOSS)
    assert race.verdict.startswith("gossip reached")


def verdict(*contenders):
    (race,) = races(contenders, LOSS)
    return race.verdict


def test_runs_that_have_trained_alike_have_no_winner_whatever_their_clocks_say():
    line = verdict(*(three_seeds(name, seconds, [9, 5], network="") for name, seconds in (("a", 1), ("b", 4))))
    assert line.startswith("No winner: a reached loss = 5 after 100 s, and b after 400 s. Both have the same scores")


@pytest.mark.parametrize(("network", "step_ms", "wins"), [("slow", 100, True), ("slow", 110, False), ("", 100, False)])
def test_a_small_lead_counts_only_if_both_clocks_share_the_time_of_a_step(network, step_ms, wins):
    first = replace(three_seeds("a", 1, [9, 7, 5], network=network), step_ms=100)
    second = replace(three_seeds("b", 1.2, [9, 7.1, 5], network=network), step_ms=step_ms)
    assert verdict(first, second).endswith("within the scatter of the clocks.") is not wins


def test_one_seed_wins_only_by_far_faster_steps():
    lucky = contender("a", 1, [9, 1.0, 1.1, 1.1, 1.1, 1.1])
    assert "One seed cannot tell" in verdict(lucky, contender("b", 1, [9, 1.1, 1.1, 1.1, 1.1, 1.0]))
    assert "10 times as soon as b" in verdict(lucky, contender("b", 10, [9, 1.0]))


def test_a_seed_that_is_repeated_counts_once():
    assert "One seed cannot tell" in verdict(SINGLE, three_seeds("gossip", 1, [9, 7, 5, 4, 3], scatter=0))


@pytest.mark.parametrize(("speed", "least", "most"), [(1, 0, 10), (3, 180, 200)])
def test_equal_methods_rarely_get_a_winner_and_a_better_one_mostly_does(speed, least, most):
    random = np.random.default_rng(0)

    def noisy(name, speed):
        curves = (1 + 8 / (1 + speed * np.arange(10))) * random.lognormal(0, 0.04, (3, 10))
        return contender(name, 1, *(curves * random.lognormal(0, 0.04, (3, 1))).tolist())

    winners = sum("soonest" in verdict(noisy("a", speed), noisy("b", 1)) for _ in range(200))
    assert least <= winners <= most


def test_the_results_have_a_row_for_each_validation_and_no_formula(tmp_path):
    write_results([({"strategy": "=1+1"}, validations(2, [9, -1]))], tmp_path / "results.csv")
    with (tmp_path / "results.csv").open(newline="") as file:
        assert [*csv.reader(file)] == [
            ["strategy", "step", "seconds", "bytes_sent", "distance", "loss"],
            ["'=1+1", "0", "0", "0", "", "9"],
            ["'=1+1", "100", "200", "1", "", "-1"],
        ]
