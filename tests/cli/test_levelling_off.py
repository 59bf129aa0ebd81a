"""`patience=N` ends a run whose score has levelled off."""

import json

from tests.cli.conftest import GOSSIP, SCORED


def test_all_workers_stop_and_keep_their_best_and_a_resume_takes_the_steps_that_it_is_given(
    decgan, tmp_path, monkeypatch
):
    def steps_of(run):
        return json.loads((tmp_path / run / "summary.json").read_text())["steps"]

    monkeypatch.setattr("lightning_decgan.gan_trainer.callbacks.levelling_off._LEAST_GAIN", 1)  # no gain is enough
    words = "steps=20", "validate_every_steps=2", "patience=1"
    ended = decgan("train", *GOSSIP, SCORED, *words, "hydra.run.dir=first", cwd=tmp_path)
    assert (ended.code, steps_of("first")) == (0, 4), ended.err
    assert "the run ends at step 4" in (tmp_path / "first" / "train.log").read_text()
    assert {path.name for path in (tmp_path / "first" / "checkpoints").glob("*.ckpt")} == {"best.ckpt", "last.ckpt"}
    ended = decgan("train", "resume=first", "steps=+4", "hydra.run.dir=on", cwd=tmp_path)
    assert (ended.code, steps_of("on")) == (0, 8), ended.err


def test_a_patience_of_no_validation_is_refused(refused):
    assert refused("train", "patience=0").startswith("patience must be")
