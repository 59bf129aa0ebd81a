"""The GAN of the README is what its benchmark says."""

import argparse
import json
import re
import statistics

import four_homes
import pytest
import real_gan
from support import harness, homes, real_gan_report
from support.real_gan_report import seconds_to, smoothed, speed_ups

TABLES = [path.stem for path in harness.RESULTS.glob("real_gan*.md") if "sites" not in path.stem]
MANUAL = (harness.ROOT / "docs" / "results.md").read_text()


def stored(name):
    results = json.loads((harness.RESULTS / f"{name}.json").read_text())["results"]
    return homes.mark_best_rates(results, real_gan_report.late_score)


@pytest.mark.parametrize("text", ["1e-3/0", "1e-3,5e-4"])
def test_rates_that_could_not_be_trained_as_typed_are_refused(text):
    with pytest.raises(argparse.ArgumentTypeError, match=f"as in 1e-3/5e-4, found {text}"):
        real_gan.learning_rates(text)


def test_the_final_average_counts_also_for_a_score_that_was_reached_before_it():
    curve = [[10, 5.0, 8.0], [20, 10.0, 4.0], [20, 11.0, 3.0]]
    assert [seconds_to(target, curve) for target in (9.0, 6.0, 3.5)] == [6.0, 8.5, 11.0]


def test_a_speed_up_is_taken_at_the_worst_of_the_last_scores():
    alone = [[10, 10.0, 8.0], [20, 20.0, 4.0], [20, 20.0, 4.0]]
    worse, better = [[5, 4.0, 6.0], [5, 5.0, 6.0]], [[4, 4.0, 4.0], [8, 8.0, 2.0], [8, 9.0, 2.0]]
    assert speed_ups({homes.ALONE: alone, "better": better})["better"] == 20 / 5
    assert [*speed_ups({homes.ALONE: alone, "worse": worse, "better": better}).values()] == [1, 15 / 5, 15 / 5]


def test_one_lucky_score_counts_as_reached_unless_the_curve_is_smoothed():
    lucky = [[10, 10.0, 8.0], [20, 20.0, 4.0], [30, 30.0, 6.0], [40, 40.0, 4.0], [40, 40.0, 4.0]]
    assert [seconds_to(4.0, curve) for curve in (lucky, smoothed(lucky))] == [20, 40]


def speed_ups_of(name, form, **options):
    return [each[form] for each in real_gan_report.speed_ups_by_seed(stored(name), **options)]


@pytest.mark.parametrize(
    ("name", "row"),
    [
        ("real_gan", "| SOAP |"),
        ("real_gan_adam", "| the same | Adam"),
        ("real_gan_clothes", "Fashion-MNIST, 1.2 M"),
    ],
)
def test_the_manual_states_the_stored_speed_ups_to_their_last_digit(name, row):
    (line,) = [line for line in MANUAL.splitlines() if row in line]
    for form, cell in zip((homes.GOSSIP, homes.DDP), line.split("|")[-3:-1], strict=True):
        found, stated = speed_ups_of(name, form), re.findall(r"\d\.\d+", cell)
        assert len(found) == 3, "three seeds"
        for value, text in zip((statistics.fmean(found), min(found), max(found)), stated, strict=True):
            assert f"{value:.{len(text) - 2}f}" == text


def test_with_soap_four_homes_learn_cifar_about_twice_as_fast_as_one_machine_and_with_adam_no_faster():
    with_soap = speed_ups_of("real_gan", homes.GOSSIP)
    assert round(statistics.fmean(with_soap)) == 2
    assert min(with_soap) > 1.5
    assert 2.75 < statistics.fmean(speed_ups_of("real_gan", homes.GOSSIP, alone=homes.ALONE_WITH_ADAM)) < 3
    assert max(speed_ups_of("real_gan_adam", homes.GOSSIP)) < 1


def test_the_manual_states_the_speed_up_of_the_four_homes():
    (run,) = json.loads((harness.RESULTS / "four_homes.json").read_text())["results"]
    assert f"they were {four_homes.speed_up(run):.1f} times as fast with smoothed curves" in MANUAL
    assert four_homes.table(run) in (harness.RESULTS / "four_homes.md").read_text()


@pytest.mark.parametrize("name", TABLES)
def test_the_stored_table_is_that_of_the_stored_runs(name):
    assert real_gan_report.table(stored(name)) in (harness.RESULTS / f"{name}.md").read_text()
