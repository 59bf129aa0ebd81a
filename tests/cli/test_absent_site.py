"""`decgan run train` keeps the classes of a site that has left, and lets it join the resumed run."""

import atexit
import contextlib
import re
import shlex
import signal
import time

import torch
from lightning.pytorch import Callback

from lightning_decgan.callbacks.batches import training_batches
from lightning_decgan.gan_trainer.options.stored_run import trained_steps
from lightning_decgan.gan_trainer.runs.trained import load_trained
from tests.distributed.lab import Lab, lab  # noqa: F401
from tests.pictures import fill


class FirstLeaves(Callback):
    """The first worker leaves when the other already waits in a validation, and its process is slow to end."""

    def on_train_batch_end(self, trainer, *_):
        if training_batches(trainer) >= 40 and not trainer.ckpt_path:
            trainer.strategy.min_workers = 1
            if trainer.strategy.worker == 0:
                time.sleep(2)
                atexit.register(time.sleep, 2)
                signal.raise_signal(signal.SIGTERM)

    def on_train_end(self, trainer, gan):
        if gan.class_table is None:
            print(f"replayed: {sum(gan.class_replay.shares.values()):.1f}")
        else:
            print("replayed:", [gan.class_table.names[slot] for slot in gan.class_replay.shares])


def test_networks_without_classes_replay_the_share_of_a_site_that_has_left_also_when_resumed(lab: Lab):  # noqa: F811
    words = [f"callbacks.leaves._target_={__name__}.FirstLeaves", "logger=none", "hydra.run.dir=run", "steps=60"]
    words += [
        "callbacks=no_scores",
        "validate_every_steps=25",
        "model.generator.width=2",
        "model.discriminator.width=2",
    ]
    first = "--address", "127.0.0.1", "--port", str(lab.port), "--pace", "equal"
    places = {"anna": (*first, "--min-workers", "2"), "benedict": ("--join", lab.invitation)}
    for owner, place in places.items():
        photos = fill(lab.folder / owner / "photos", {".": 20 * len(owner)})
        with contextlib.chdir(photos.parent):
            arguments = ["photos", "class_slots=null", "num_classes=null", *words]
            lab.start(*place, "--restarts", "0", script="train", arguments=arguments)
        lab.wait_until(lambda: "decgan run --join" in lab.log(0).read_text())
    assert [machine.wait(400) for machine in lab.machines] == [143, 0], lab.log(1).read_text()
    assert "replayed: 0.3" in lab.log(1).read_text()
    assert "before-site-left-step-000025.ckpt" in lab.log(1).read_text(), "Anna was not in the validation at step 50"
    with contextlib.chdir(photos.parent):
        lab.start(*first, script="train", arguments=["resume=run", "steps=+5"])
    lab.machines[2].wait(400)
    assert "replayed: 0.3" in lab.log(2).read_text()


def test_the_site_that_stays_keeps_and_names_the_last_common_checkpoint(lab: Lab):  # noqa: F811
    words = [f"callbacks.leaves._target_={__name__}.FirstLeaves", "logger=none", "hydra.run.dir=run", "steps=90"]
    words += ["validate_every_steps=30", "model.generator.width=2", "model.discriminator.width=2"]
    first = "--address", "127.0.0.1", "--port", str(lab.port), "--min-workers", "2", "--pace", "equal"
    for owner, place in {"anna": first, "ben": ("--join", lab.invitation)}.items():
        photos = fill(lab.folder / owner / "photos", {"cats": 50, owner: 20 * len(owner)})
        with contextlib.chdir(photos.parent):
            lab.start(*place, "--restarts", "0", script="train", arguments=["photos", *words])
        lab.wait_until(lambda: "decgan run --join" in lab.log(0).read_text())
    assert [machine.wait(400) for machine in lab.machines] == [143, 0], lab.log(1).read_text()
    folder = lab.folder / "ben" / "run" / "checkpoints"
    kept = folder / "before-site-left-step-000030.ckpt"
    steps = {file: trained_steps(file) for file in folder.iterdir()}
    assert steps == {kept: 30, folder / "best.ckpt": 30, folder / "last.ckpt": 90}, "later scores lack Anna's site"
    assert "(batch 30); the last scores lack one of its sites" in lab.log(1).read_text()
    annas, bens = (
        load_trained(lab.folder / owner / "run/checkpoints/best.ckpt").model.generator for owner in ("anna", "ben")
    )
    assert all(map(torch.equal, annas.parameters(), bens.parameters()))
    assert lab.log(1).read_text().count(str(kept)) == 2, "when the site leaves, and at the end"
    assert load_trained(kept).config["data"]["root"] == str(photos)
    left = lab.folder / "anna" / "run" / "checkpoints" / "last.ckpt"
    assert trained_steps(left) == 40
    assert f"resume={left}" in lab.log(0).read_text()
    assert "replayed: ['anna']" in lab.log(1).read_text()

    with contextlib.chdir(photos.parent):
        lab.start(*first, script="train", arguments=["resume=run", "steps=+20", "~callbacks.leaves"])
    lab.wait_until(lambda: "decgan run --join" in lab.log(2).read_text())
    printed = shlex.split(re.search(r"--join \S+ train (.*)", lab.log(2).read_text())[1])
    assert printed == ["data=photos"]
    with contextlib.chdir(lab.folder / "anna"):
        lab.start("--join", lab.invitation, script="train", arguments=printed)
    assert [machine.wait(400) for machine in lab.machines[2:]] == [0, 0], lab.log(3).read_text()
    assert sorted(map(trained_steps, (lab.folder / "anna").rglob("last.ckpt"))) == [40, 110]
