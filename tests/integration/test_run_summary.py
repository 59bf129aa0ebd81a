"""What a summary says of a run that ends well, that fails, that goes on later; and the scores that it quotes."""

import json
import math
import os
import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import EarlyStopping, EMAWeightAveraging
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from lightning_decgan.callbacks import BatchProgressBar, BestCheckpoint, FidelityCallback, RunSummary, StopAfterBatches
from lightning_decgan.callbacks.batches import training_batches
from lightning_decgan.data import DigitsDataModule
from lightning_decgan.gan import DCGANDiscriminator, DCGANGenerator, DecentralizedGANModule
from lightning_decgan.metrics import ClassifierFeatures
from lightning_decgan.utils.files import write_json_atomically


class Toy(LightningModule):
    """A 'generator' with one number: the brightness of its images. The real ones are white (1.0)."""

    def __init__(self, fail_at=None):
        super().__init__()
        self.automatic_optimization = False
        self.brightness = nn.Parameter(torch.tensor(-0.9))
        self.fail_at = fail_at
        self.sizes = []

    def sample(self, n):
        self.sizes.append(n)
        return (self.brightness + 0.05 * torch.randn(n, 1, 8, 8)).clamp(-1, 1)

    def configure_optimizers(self):
        return [torch.optim.SGD(self.parameters(), lr=0.1) for _ in range(2)]

    def training_step(self, batch, batch_idx):
        if training_batches(self.trainer) == self.fail_at:
            raise RuntimeError("what a worker said:\n  File a.py\nValueError: this is the line that counts")
        for optimizer in self.optimizers():
            optimizer.zero_grad()
            self.manual_backward((self.brightness - batch[0].mean()).square())
            optimizer.step()

    def validation_step(self, batch, batch_idx):
        pass


def images(count):
    white = (0.9 + 0.05 * torch.randn(count, 1, 8, 8)).clamp(-1, 1)
    white[:, :, 0, 0] = -0.01  # or they would look like images from 0 to 1
    return white


def features():
    torch.manual_seed(0)
    return ClassifierFeatures(channels=1, image_size=8, num_classes=10, name="untrained_cnn")


def fit(folder, module, *, steps=6, callbacks=(), ckpt_path=None, sanity=-1, **settings):
    trainer = Trainer(
        accelerator="cpu",
        max_epochs=-1,
        check_val_every_n_epoch=None,
        val_check_interval=3,
        num_sanity_val_steps=sanity,
        callbacks=[StopAfterBatches(steps), RunSummary(folder / "summary.json"), *callbacks],
        logger=False,
        default_root_dir=folder,
        enable_checkpointing=settings.pop("enable_checkpointing", False),
        enable_progress_bar=any(isinstance(callback, BatchProgressBar) for callback in callbacks),
        enable_model_summary=False,
        **settings,
    )
    train = DataLoader(TensorDataset(images(20), torch.zeros(20, dtype=torch.int64)), batch_size=5)
    validate = DataLoader(TensorDataset(images(32), torch.zeros(32, dtype=torch.int64)), batch_size=16)
    trainer.fit(module, train, validate, ckpt_path=ckpt_path, weights_only=True)
    return trainer


def read(folder):
    return json.loads((folder / "summary.json").read_text())


def test_a_finished_run_says_how_long_it_was_in_batches_and_images(tmp_path):
    trainer = fit(tmp_path, Toy(), steps=6)
    summary = read(tmp_path)
    assert trainer.global_step == 12, "Lightning counts the steps of both optimizers"
    assert summary["status"] == "finished"
    assert (summary["steps"], summary["images_seen"], summary["workers"]) == (6, 30, 1)
    assert 0 < summary["validation_seconds"] < summary["seconds"] < 60
    training_seconds = summary["seconds"] - summary["validation_seconds"]
    assert summary["images_per_second"] == pytest.approx(30 / training_seconds, rel=0.2, abs=0.2)
    assert summary["versions"]["torch"] == torch.__version__


def test_what_does_not_apply_to_a_strategy_is_null(tmp_path):
    fit(tmp_path, Toy())
    summary = read(tmp_path)
    for field in ("topology", "spectral_gap", "rounds", "bytes_sent_per_worker", "consensus_distance", "scores"):
        assert summary[field] is None, field
    assert summary["strategy"] == "SingleDeviceStrategy"


def test_the_run_stops_after_so_many_batches_in_the_middle_of_an_epoch_and_validates_once_more(tmp_path):
    callback = FidelityCallback(features(), samples=40, kernel_subset_size=16)
    trainer = fit(tmp_path, Toy(), steps=7, callbacks=[callback])
    assert training_batches(trainer) == 7, "an epoch has four"
    assert [entry["step"] for entry in callback.history] == [0, 3, 6, 7]


def test_a_failed_run_says_why_in_one_line(tmp_path):
    with pytest.raises(RuntimeError):
        fit(tmp_path, Toy(fail_at=4))
    summary = read(tmp_path)
    assert summary["status"] == "failed"
    assert summary["error"] == "ValueError: this is the line that counts"
    assert (summary["steps"], summary["images_seen"]) == (4, 20)


def test_scores_before_and_after_are_of_the_same_network_and_get_better_as_the_images_do(tmp_path):
    module = Toy()
    callback = FidelityCallback(features(), samples=40, batch_size=16, kernel_subset_size=16)
    trainer = fit(tmp_path, module, steps=30, callbacks=[callback])
    summary = read(tmp_path)
    assert summary["features"] == "untrained_cnn"
    assert set(summary["scores"]) == {"frechet_distance", "kernel_distance", "inception_score"}
    assert summary["scores"]["frechet_distance"] < 0.1 * summary["scores_before"]["frechet_distance"]
    assert module.sizes[:3] == [16, 16, 8], "40 images, at most 16 at a time"
    logged = trainer.callback_metrics["fidelity/untrained_cnn/frechet_distance"]
    assert float(logged) == pytest.approx(summary["scores"]["frechet_distance"])
    assert "fidelity/untrained_cnn/frechet_distance" in trainer.progress_bar_metrics


@pytest.mark.parametrize("sanity", [0, -1, 1])
def test_too_few_validation_images_for_a_score_are_found_before_training(tmp_path, sanity):
    module = Toy()
    score = FidelityCallback(features(), samples=100, kernel_subset_size=100)
    with pytest.raises(ValueError, match=r"kernel_subset_size=100 needs .* found 32"):
        fit(tmp_path, module, callbacks=[score], sanity=sanity)
    assert module.brightness.item() == pytest.approx(-0.9)


def test_a_part_of_the_validation_images_is_scored_in_smaller_subsets(tmp_path):
    callback = FidelityCallback(features(), samples=128)
    fit(tmp_path, Toy(), callbacks=[callback], limit_val_batches=1, sanity=0)
    assert callback.scores["frechet_distance"] > 0


@pytest.mark.parametrize(
    ("score", "better"), [("frechet_distance", min), ("kernel_distance", min), ("inception_score", max)]
)
def test_the_best_of_a_score_is_kept_whichever_way_it_is_better(tmp_path, score, better):
    scores, best = FidelityCallback(features(), samples=40, kernel_subset_size=16), BestCheckpoint(tmp_path, score)
    fit(tmp_path, Toy(), steps=30, callbacks=[scores, best], enable_checkpointing=True)
    found = [entry[score] for entry in scores.history if entry["step"]]
    assert min(found) < max(found)
    assert float(best.best_model_score) == pytest.approx(better(found))


def test_a_sanity_check_on_a_part_of_the_images_is_not_scored(tmp_path):
    callback = FidelityCallback(features(), samples=40, kernel_subset_size=16)
    fit(tmp_path, Toy(), callbacks=[callback], sanity=1)
    assert [entry["step"] for entry in callback.history] == [3, 6]


def test_two_batches_of_a_loader_without_a_length_are_not_taken_for_all_images(tmp_path):
    class Stream(IterableDataset):
        def __iter__(self):
            return iter(images(32))

    callback = FidelityCallback(features(), samples=40, kernel_subset_size=16)
    settings = {"limit_train_batches": 2, "enable_checkpointing": False, "enable_progress_bar": False, "logger": False}
    trainer = Trainer(accelerator="cpu", max_epochs=1, callbacks=[callback], default_root_dir=tmp_path, **settings)
    trainer.fit(Toy(), DataLoader(TensorDataset(images(20)), batch_size=5), DataLoader(Stream(), batch_size=4))
    assert [entry["step"] for entry in callback.history] == [2]


def test_batches_that_a_data_set_has_ready_are_not_taken_for_images():
    callback = FidelityCallback(features(), samples=40, kernel_subset_size=16)
    trainer = Trainer(accelerator="cpu", callbacks=[callback], logger=False, enable_progress_bar=False)
    trainer.validate(Toy(), DataLoader(images(32).split(16), batch_size=None), verbose=False)
    assert callback.scores["frechet_distance"] > 0


def test_kept_real_images_are_taken_anew_once_they_are_dealt_to_fewer_workers(tmp_path):
    callback = FidelityCallback(features(), samples=40, kernel_subset_size=16, reset_real_features=False)
    trainer = fit(tmp_path, Toy(), callbacks=[callback])
    kept = len(callback.fidelity.real_features)
    callback.on_validation_epoch_start(trainer, trainer.lightning_module)
    assert len(callback.fidelity.real_features) == kept > 0
    trainer.val_dataloaders.sampler.num_replicas = 3
    callback.on_validation_epoch_start(trainer, trainer.lightning_module)
    assert callback.fidelity.real_features == []


def test_real_images_that_are_kept_give_the_same_scores_and_are_seen_once(tmp_path):
    histories, seen = [], []
    for again in (True, False):
        callback = FidelityCallback(features(), samples=40, kernel_subset_size=16, reset_real_features=again)
        update = callback.fidelity.update
        calls = []
        callback.fidelity.update = lambda images, real, calls=calls, update=update: (
            calls.append(real),
            update(images, real),
        )
        torch.manual_seed(1)
        fit(tmp_path, Toy(), callbacks=[callback])
        histories.append(callback.history)
        seen.append(sum(calls))
    assert histories[0] == histories[1]
    assert seen[0] == len(histories[0]) * seen[1] > 0


def test_a_later_evaluation_compares_with_the_images_that_it_is_given(tmp_path):
    callback = FidelityCallback(features(), samples=40, kernel_subset_size=16, reset_real_features=False)
    trainer = fit(tmp_path, Toy(), callbacks=[callback])
    module = trainer.lightning_module
    trainer.validate(module, DataLoader(TensorDataset(-images(32)), batch_size=16), verbose=False)
    after_fit = callback.scores
    fresh = FidelityCallback(features(), samples=40, kernel_subset_size=16)
    Trainer(accelerator="cpu", callbacks=[fresh], logger=False, enable_progress_bar=False).validate(
        module, DataLoader(TensorDataset(-images(32)), batch_size=16), verbose=False
    )
    assert after_fit["frechet_distance"] == pytest.approx(fresh.scores["frechet_distance"], rel=0.2)


def test_a_moving_average_is_scored_wherever_it_stands_among_the_callbacks(tmp_path):
    def last_distance(place):
        scores = FidelityCallback(features(), samples=40, kernel_subset_size=16)
        callbacks = [scores]
        if place is not None:
            callbacks.insert(place, EMAWeightAveraging(decay=1.0))  # which keeps the model of the first step
        torch.manual_seed(1)
        fit(tmp_path, Toy(), steps=30, callbacks=callbacks)
        return scores.scores["frechet_distance"]

    assert last_distance(0) == last_distance(1) > 2 * last_distance(None)


def test_of_several_validation_loaders_the_first_is_scored():
    gan, found = DecentralizedGANModule(DCGANGenerator(width=2), DCGANDiscriminator(width=2)), []
    first, second = (DataLoader(sign * images(32), batch_size=16) for sign in (1, -1))
    for loaders in (first, [first, second]):
        callback = FidelityCallback(features(), samples=40, kernel_subset_size=16)
        trainer = Trainer(accelerator="cpu", callbacks=[callback], logger=False, enable_progress_bar=False)
        trainer.validate(gan, loaders, verbose=False)
        found.append(callback.scores)
    assert found[0] == pytest.approx(found[1])


def test_images_from_0_to_1_are_pointed_out(tmp_path):
    callback = FidelityCallback(features(), samples=40, kernel_subset_size=16, images=lambda batch: batch[0].abs())
    with pytest.warns(match=r"images in \[-1, 1\], and no real one has a value below 0"):
        fit(tmp_path, Toy(), callbacks=[callback])


def test_a_score_can_be_watched_by_its_short_name_and_the_best_checkpoint_is_kept(tmp_path):
    score = FidelityCallback(features(), samples=40, kernel_subset_size=16)
    best = BestCheckpoint(tmp_path)
    stopping = EarlyStopping("frechet_distance", mode="min", patience=1, min_delta=1e9)
    trainer = fit(tmp_path, Toy(), steps=30, callbacks=[score, best, stopping], enable_checkpointing=True)
    assert [entry["step"] for entry in score.history] == [0, 3, 6], "nothing is better by a billion: stopped"
    assert [path.name for path in tmp_path.glob("*.ckpt")] == ["best.ckpt"]
    distances = [entry["frechet_distance"] for entry in score.history if entry["step"]]
    assert float(best.best_model_score) == pytest.approx(min(distances))
    assert "frechet_distance" in trainer.callback_metrics
    assert "frechet_distance" not in trainer.logged_metrics, "in files a score goes with the name of its features"


def test_a_resumed_run_in_another_folder_knows_the_best_score_of_the_same_features(tmp_path):
    def best(folder):
        scores, callback = FidelityCallback(features(), samples=40, kernel_subset_size=16), BestCheckpoint(folder)
        fit(folder, Toy(), callbacks=[scores, callback], enable_checkpointing=True)
        return callback

    first, second = best(tmp_path / "first"), best(tmp_path / "second")
    state = first.state_dict()
    second.load_state_dict(state | {"best_model_score": -1.0})
    assert second.best_model_score == -1.0
    second.load_state_dict(state | {"best_model_score": -2.0, "features": "others"})
    assert second.best_model_score == -1.0


def test_a_fit_without_scores_does_not_change_what_a_later_one_keeps(tmp_path):
    best = BestCheckpoint(tmp_path)
    for scores in ([], [FidelityCallback(features(), samples=40, kernel_subset_size=16)]):
        fit(tmp_path, Toy(), callbacks=[*scores, best], enable_checkpointing=True)
    assert (tmp_path / "best.ckpt").is_file()


def test_subsets_grow_again_where_there_are_more_images():
    callback, sizes = FidelityCallback(features()), []
    for count in (20, 5000):
        callback.check_real_images(count)
        sizes.append(callback.fidelity.settings.kernel_subset_size)
    assert sizes == [20, 100]


def test_without_scores_there_is_no_best_checkpoint_and_no_error(tmp_path):
    fit(tmp_path, Toy(), callbacks=[BestCheckpoint(tmp_path)], enable_checkpointing=True)
    assert not list(tmp_path.glob("*.ckpt"))


def test_scoring_does_not_change_the_training(tmp_path):
    class Noisy(Toy):
        def training_step(self, batch, batch_idx):
            super().training_step((batch[0] + torch.randn(()),), batch_idx)

    values = []
    for callbacks in ([], [FidelityCallback(features(), samples=40, kernel_subset_size=16)]):
        torch.manual_seed(1)
        module = Noisy()
        fit(tmp_path, module, callbacks=callbacks, sanity=0)
        values.append(module.brightness.item())
    assert values[0] == values[1]


def test_a_resumed_run_goes_on_counting_and_remembers_where_it_began(tmp_path):
    first = FidelityCallback(features(), samples=40, kernel_subset_size=16)
    trainer = fit(tmp_path, Toy(), steps=6, callbacks=[first])
    trainer.save_checkpoint(tmp_path / "half.ckpt")
    seconds = read(tmp_path)["seconds"]
    second = FidelityCallback(features(), samples=40, kernel_subset_size=16)
    fit(tmp_path, Toy(), steps=10, callbacks=[second], ckpt_path=tmp_path / "half.ckpt")
    summary = read(tmp_path)
    assert (summary["steps"], summary["images_seen"]) == (10, 50)
    assert summary["seconds"] > seconds
    assert second.scores_before == first.scores_before
    assert [entry["step"] for entry in second.history] == [0, 3, 6, 9, 10]


def test_a_second_fit_with_the_same_callbacks_goes_on_counting(tmp_path):
    summary, found = RunSummary(tmp_path / "summary.json"), []
    settings = {"enable_checkpointing": False, "enable_progress_bar": False, "logger": False}
    for _ in range(2):
        trainer = Trainer(accelerator="cpu", max_epochs=1, callbacks=[summary], default_root_dir=tmp_path, **settings)
        trainer.fit(Toy(), DataLoader(TensorDataset(images(20)), batch_size=5))
        found.append(read(tmp_path))
    once, twice = found
    assert twice["seconds"] > once["seconds"]
    assert (once["images_seen"], twice["images_seen"]) == (20, 40)
    training_seconds = twice["seconds"] - twice["validation_seconds"]
    assert twice["images_per_second"] == pytest.approx(twice["images_seen"] / training_seconds, rel=0.2, abs=0.2)


@pytest.mark.parametrize(("before", "after", "share"), [(4, 2, 200.0), (2, 4, 50.0), (4, 4, 100.0), (None, 4, 100.0)])
def test_other_workers_go_on_counting_what_all_had_seen(tmp_path, before, after, share):
    summary = RunSummary(tmp_path / "summary.json")
    summary.load_state_dict({"images": 100, "workers": before, "seconds": 1.0, "validation_seconds": 0.0})
    summary.on_train_start(SimpleNamespace(world_size=after), None)
    assert (summary.state_dict()["images"], summary.state_dict()["workers"]) == (share, after)


def test_what_a_lost_worker_saw_is_not_counted_later(tmp_path):
    summary = RunSummary(tmp_path / "summary.json")
    summary._written = math.inf  # no file is due
    summary.on_train_start(SimpleNamespace(world_size=4), None)
    summary.on_train_batch_end(SimpleNamespace(world_size=3, strategy=None), None, None, images(5), 0)
    summary.on_train_start(SimpleNamespace(world_size=3), None)
    assert summary.state_dict()["images"] == 5


def test_one_bar_runs_from_the_first_batch_to_the_last(tmp_path):
    bar = BatchProgressBar(steps=10, refresh_rate=1)
    seen = []

    class Watch(Toy):
        def on_train_batch_end(self, *_):
            seen.append((bar.train_progress_bar.n, bar.train_progress_bar.total))

    fit(tmp_path, Watch(), steps=10, callbacks=[bar])
    assert seen == [(n, 10) for n in range(1, 11)]


def test_a_log_file_gets_plain_lines_and_a_terminal_a_bar(tmp_path, capsys, monkeypatch):
    class Talks(Toy):
        def on_train_end(self):
            self.print("done", 1)

    monkeypatch.setattr("lightning_decgan.callbacks.batches.LINE_SECONDS", 0)
    fit(tmp_path, Talks(), steps=6, callbacks=[BatchProgressBar(steps=6, refresh_rate=3)])
    first, second, said, end = capsys.readouterr().out.split("\n")
    assert (first.isprintable(), first[:18]) == (True, "step 3 of 6, 0:00:")
    assert (second[:25], said, end) == ("step 6 of 6, 0:00:00 left", "done 1", "")
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    fit(tmp_path, Toy(), steps=6, callbacks=[BatchProgressBar(steps=6, refresh_rate=3)])
    assert "\rTraining: 100%" in capsys.readouterr().out


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
def test_a_summary_is_json_for_every_reader_also_when_a_score_is_not_finite(tmp_path, value):
    path = write_json_atomically(tmp_path / "a.json", {"scores": {"frechet_distance": value}, "list": [value, 1]})
    strict = json.loads(path.read_text(), parse_constant=lambda name: pytest.fail(f"{name} is no JSON"))
    assert strict == {"scores": {"frechet_distance": None}, "list": [None, 1]}


def test_results_can_be_written_to_what_is_no_file(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    reader = os.open(tmp_path / "pipe", os.O_RDWR | os.O_NONBLOCK)
    write_json_atomically(tmp_path / "pipe", {"steps": 3})
    assert json.loads(os.read(reader, 100)) == {"steps": 3}
    os.close(reader)


@pytest.mark.parametrize("bad", [0, -5, 2.5])
def test_a_number_of_batches_that_is_no_count_is_refused(bad):
    with pytest.raises(ValueError if type(bad) is int else TypeError, match="steps must be an integer >= 1"):
        StopAfterBatches(bad)
    with pytest.raises(ValueError if type(bad) is int else TypeError, match="samples must be an integer >= 2"):
        FidelityCallback(features(), samples=bad)


def test_features_must_be_a_network():
    with pytest.raises(TypeError, match=r"features must be a torch\.nn\.Module"):
        FidelityCallback("inception")


def test_results_come_after_what_is_in_the_file_behind_standard_output(tmp_path):
    write = "from lightning_decgan.utils.files import write_json_atomically as w; print('table'); w('/dev/stdout', {})"
    for _ in range(2):
        with (tmp_path / "log").open("a") as log:
            subprocess.run([sys.executable, "-c", write], stdout=log, check=True)
    assert (tmp_path / "log").read_text().split() == ["table", "{}"] * 2


@pytest.mark.parametrize(("wanted", "scored"), [(0, 36), (20, 36), (100, 100), (5000, 1797)])
def test_training_images_fill_up_the_real_ones(wanted, scored):
    scores = FidelityCallback(features(), min_real_images=wanted, reset_real_features=False)
    data = DigitsDataModule(validation_fraction=0.02)
    Trainer(accelerator="cpu", callbacks=[scores], logger=False).validate(Toy(), data)
    real = torch.cat(scores.fidelity.real_features)
    assert len(real) == len(real.unique(dim=0)) == scored


def test_filling_up_the_real_images_needs_a_data_module(tmp_path):
    with pytest.raises(ValueError, match="min_real_images needs a DataModule with a train_dataset, found None"):
        fit(tmp_path, Toy(), callbacks=[FidelityCallback(features(), min_real_images=100)])
