"""The benchmark of sites trains what it says, and its stored table is that of its stored runs."""

import json

import own_data
import torch
from support import harness, site_tasks


def test_each_seed_learns_the_classes_of_all_sites_in_its_own_way(monkeypatch):
    labels = torch.arange(400) // 40
    pictures = 4 * torch.nn.functional.one_hot(labels, 64).float()
    monkeypatch.setattr(site_tasks, "clothes", lambda is_test=False, size=8: (pictures, labels))
    monkeypatch.setattr(site_tasks.Classifier, "steps", 96)
    monkeypatch.setattr(torch, "set_flush_denormal", bool)  # other tests share this process
    case = dict(zip(own_data.KEYS, ("classifier", "sorted", own_data.WIDE, True), strict=True))
    first, second = own_data.simulate(case, seeds=2)["curves"]
    assert first != second
    assert first[-1] == second[-1] == 100  # one site has three of the ten classes


def test_the_stored_table_is_that_of_the_stored_runs():
    results = json.loads((harness.RESULTS / "own_data.json").read_text())["results"]
    assert own_data.table(results) in (harness.RESULTS / "own_data.md").read_text()
