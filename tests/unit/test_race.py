"""Which method reaches a score soonest, on curves whose answer is known."""

import csv
import math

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


SINGLE = contender("single", 1, [9, 8, 7, 6, 5])
GOSSIP = contender("gossip", 1, [9, 7, 5, 4, 3])
DDP = contender("ddp", 300, [9, 6, 4, 3, 2])


def test_the_target_is_what_the_two_leaders_reach_and_not_what_ddp_reaches_days_later():
    (race,) = races([DDP, SINGLE, GOSSIP], LOSS)
    assert [each.name for each in race.contenders] == ["gossip", "single", "ddp"]
    assert race.verdict == "gossip reached loss = 5 soonest: after 200 s, 2 times as soon as single (emulated: slow)."


def test_a_longer_run_of_the_rival_moves_the_target_to_the_winners_best():
    (race,) = races([contender("single", 1, [9, 8, 7, 6, 5, 4, 3, 2]), GOSSIP], LOSS)
    assert race.verdict.startswith("gossip reached loss = 3 soonest: after 400 s, 1.5 times as soon as single")


def test_the_winner_is_compared_with_the_best_setting_of_another_method():
    (race,) = races([contender("gossip lr=2", 1, [9, 7, 5.1, 4, 3]), SINGLE, GOSSIP], LOSS)
    assert "2 times as soon as single" in race.verdict
    assert [each.name for each in race.leaders_first] == ["gossip", "single", "gossip lr=2"]


def test_seeds_are_averaged_and_a_target_between_two_validations_is_interpolated():
    both = contender("gossip", 1, [9, 7, 5], [9, 9, 3])
    assert both.seconds_to(LOSS._replace(target=5)) == pytest.approx(175)
    assert both.seconds_to(LOSS._replace(target=3)) == math.inf


def test_a_score_that_is_maximized_gives_the_same_race():
    mirrored = [contender("single", 1, [1, 2, 3, 4, 5]), contender("gossip", 1, [1, 3, 5, 6, 7])]
    (race,) = races(mirrored, Goal("loss", is_maximized=True))
    assert race.verdict.startswith("gossip reached loss = 5 soonest: after 200 s, 2 times")


@pytest.mark.parametrize(
    ("target", "words"), [(4, "after 300 s, and no other has reached it"), (1, "Nothing has reached loss = 1")]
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


def test_the_results_have_a_row_for_each_validation_and_no_formula(tmp_path):
    write_results([({"strategy": "=1+1"}, validations(2, [9, -1]))], tmp_path / "results.csv")
    with (tmp_path / "results.csv").open(newline="") as file:
        assert [*csv.reader(file)] == [
            ["strategy", "step", "seconds", "bytes_sent", "distance", "loss"],
            ["'=1+1", "0", "0", "0", "", "9"],
            ["'=1+1", "100", "200", "1", "", "-1"],
        ]
