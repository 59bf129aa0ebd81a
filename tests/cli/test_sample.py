"""Pictures of runs: samples, walks and timelines; and what is refused to be made of a file."""

import csv
import pickle
import shutil

import numpy as np
import pytest
import torch
from PIL import Image

from lightning_decgan.gan.sampling import in_proportion, taking_turns
from lightning_decgan.gan_trainer.commands.interpolate import slerp, walk
from lightning_decgan.gan_trainer.drawing.pictures import save_animation
from lightning_decgan.gan_trainer.drawn import draw, latents_of
from lightning_decgan.gan_trainer.runs.trained import load_trained
from tests.checkpoints import tiny_checkpoint


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    """A conditional GAN of a few thousand weights, trained in one process."""
    return tiny_checkpoint(tmp_path_factory.mktemp("trained"), "num_classes=10")


def size_of(path):
    with Image.open(path) as image:
        image.load()
        return image.size


# Samples


def test_a_runs_folder_and_its_last_checkpoint_are_the_same_to_every_command(run, decgan, tmp_path):
    pictures = []
    for name in (run, run / "checkpoints" / "last.ckpt"):
        ended = decgan("sample", name, "-n", 6, "--columns", 3, cwd=tmp_path)
        assert ended.out == f"{run / 'samples.png'}\n"
        assert size_of(run / "samples.png") == (3 * 50 + 2, 2 * 50 + 2)
        pictures.append((run / "samples.png").read_bytes())
    assert pictures[0] == pictures[1]
    assert list(tmp_path.iterdir()) == []


def test_a_checkpoint_can_be_sampled_alone_wherever_it_is(checkpoint, decgan, tmp_path):
    shutil.copy(checkpoint, tmp_path / "moved.ckpt")
    assert decgan("sample", "moved.ckpt", cwd=tmp_path).out == f"{tmp_path / 'samples.png'}\n", "beside the checkpoint"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["moved.ckpt", "samples.png"]


def test_samples_for_another_scorer_are_those_that_evaluate_scores(checkpoint, decgan, refused, tmp_path):
    for output in ("many/", "many.npz"):
        assert decgan("sample", checkpoint, "-n", 300, "-o", output, cwd=tmp_path).code == 0
    files = np.stack([np.asarray(Image.open(path)) for path in sorted((tmp_path / "many").iterdir())])
    scored = draw(load_trained(checkpoint).model, 300, labels=taking_turns(in_proportion(torch.arange(10), 300)))
    np.testing.assert_array_equal(files, scored[:, 0].add(1).mul(127.5).round())
    np.testing.assert_array_equal(np.load(tmp_path / "many.npz")["arr_0"], files[..., None])
    assert refused("sample", checkpoint, "-o", "many").startswith("--output must be a new or empty folder")
    assert "-o FOLDER/" in refused("sample", checkpoint, "-n", 50_000)


def test_files_and_arrays_have_the_classes_in_turn_and_tell_their_names(checkpoint, decgan, tmp_path):
    names = ["a, b", "猫", *"23456789"]
    torch.save(torch.load(checkpoint, weights_only=True) | {"decgan_classes": names}, tmp_path / "gan.ckpt")
    for words in (("-o", "all/"), ("-o", "all.npz"), ("-o", "cats.npz", "--class", "猫")):
        assert decgan("sample", "gan.ckpt", "-n", 12, *words, cwd=tmp_path).code == 0
    with (tmp_path / "all.labels.csv").open(encoding="utf-8") as file:
        assert [*csv.reader(file)] == [["file", "label"], *([f"{n:02}.png", names[n % 10]] for n in range(12))]
    array, cats = np.load(tmp_path / "all.npz"), np.load(tmp_path / "cats.npz")
    assert array["class_names"][array["arr_1"]].tolist() == [*names, *names[:2]]
    assert cats["arr_1"].tolist() == [1] * 12
    np.testing.assert_array_equal(cats["arr_0"][1::10], array["arr_0"][1::10])


def test_truncation_shrinks_the_latents_of_samples_and_of_walks(run, decgan, tmp_path):
    model = load_trained(run).model
    assert decgan("sample", run, "-n", 3, "--truncation", 0.5, "-o", "half.npz", cwd=tmp_path).code == 0
    half = model.render(0.5 * latents_of(model, seed=0, batch=0)[:3]).add(1).mul(127.5).permute(0, 2, 3, 1)
    np.testing.assert_allclose(np.load(tmp_path / "half.npz")["arr_0"], half, atol=0.51)
    assert decgan("interpolate", run, "--truncation", 0, "--walks", 2, "-o", "still.png", cwd=tmp_path).code == 0
    strip = np.asarray(Image.open(tmp_path / "still.png"))
    np.testing.assert_array_equal(strip[2:50, 2:50], strip[52:100, -50:-2])


def test_a_seed_stands_for_its_images(checkpoint, decgan, tmp_path):
    for name, seed in (("a.png", 1), ("b.png", 1), ("c.png", 2)):
        assert decgan("sample", checkpoint, "-n", 4, "--seed", seed, "-o", name, cwd=tmp_path).code == 0
    a, b, c = ((tmp_path / f"{name}.png").read_bytes() for name in "abc")
    assert a == b != c


def test_a_picture_for_the_home_folder_gets_there_where_the_shell_leaves_the_tilde(
    checkpoint, decgan, tmp_path, monkeypatch
):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    assert decgan("sample", checkpoint, "--output=~/a.png", cwd=tmp_path).out == f"{tmp_path / 'home' / 'a.png'}\n"
    assert [path.name for path in tmp_path.iterdir()] == ["home"]


def test_one_class_alone(checkpoint, decgan, refused, tmp_path):
    for name, words in (("3", ["--class", 3]), ("4", ["--class", 4]), ("all", [])):
        assert decgan("sample", checkpoint, "-n", 8, *words, "-o", f"{name}.png", cwd=tmp_path).code == 0
    assert len({(tmp_path / f"{name}.png").read_bytes() for name in ("3", "4", "all")}) == 3
    assert decgan("interpolate", checkpoint, "--class", 3, "-o", "walk.png", cwd=tmp_path).code == 0
    assert refused("sample", checkpoint, "--class", "cats").startswith("--class must be one of ")


def test_a_class_is_found_also_if_its_umlaut_was_written_in_two_parts(checkpoint, decgan, tmp_path):
    content = torch.load(checkpoint, weights_only=True)
    torch.save(content | {"decgan_classes": ["a\u0308pfel", *"123456789"]}, tmp_path / "gan.ckpt")
    assert decgan("sample", "gan.ckpt", "--class", "\u00e4pfel", cwd=tmp_path).code == 0


def test_a_row_for_each_class_and_for_each_worker(checkpoint, run, decgan, tmp_path):
    assert decgan("sample", checkpoint, "--by-class", "--columns", 3, "-o", "c.png", cwd=tmp_path).code == 0
    assert size_of(tmp_path / "c.png")[1] == 10 * 50 + 2, "ten rows, no larger than their images"
    lines = decgan("sample", run, "--per-worker", "-o", "w.png", cwd=tmp_path).out.splitlines()
    assert [line.split(":")[0] for line in lines] == ["worker 0", "worker 1", "w.png"]
    assert all(0 < float(line.split()[6]) < 1 for line in lines[:2]), "near each other, and not the same"
    assert size_of(tmp_path / "w.png")[0] > 400


def test_long_names_of_classes_leave_room_for_the_images(checkpoint, decgan, tmp_path):
    content = torch.load(checkpoint, weights_only=True)
    worm = "Animalia_Annelida_Clitellata_Haplotaxida_Lumbricidae_Lumbricus_terrestris"
    names = [*(f"{number:05}_{worm}" for number in range(9)), 50 * worm]
    torch.save(content | {"decgan_classes": names}, tmp_path / "gan.ckpt")
    ended = decgan("sample", "gan.ckpt", "--by-class", "--columns", 3, cwd=tmp_path)
    assert ended.out.splitlines()[:-1] == [f"in pictures, #9 is {50 * worm}"]
    assert 400 < size_of(tmp_path / "classes.png")[0] - 3 * 50 < 800


@pytest.mark.parametrize(
    ("words", "images"),
    [
        ("sample CKPT -n 21", 21),
        ("sample CKPT --by-class", 80),
        ("sample RUN --per-worker", 24),
        ("interpolate CKPT", 80),
    ],
)
def test_a_picture_that_is_too_large_is_refused_at_once(run, checkpoint, refused, monkeypatch, words, images):
    monkeypatch.setattr("lightning_decgan.gan_trainer.drawn._MOST_PICTURE_PIXELS", 20 * 48 * 48)
    monkeypatch.delattr("lightning_decgan.gan_trainer.drawn.drawn_batches")
    line = refused(*(str({"RUN": run, "CKPT": checkpoint}.get(word, word)) for word in words.split()))
    assert f"a picture holds at most 20 images of 8 x 8 pixels, found {images}; lower --" in line


# Walks


def test_slerp_moves_at_a_constant_angle_and_keeps_the_length():
    a, b = np.random.default_rng(0).standard_normal((2, 5, 32))
    b *= np.linalg.norm(a, axis=1, keepdims=True) / np.linalg.norm(b, axis=1, keepdims=True)
    whole = np.arccos((a * b).sum(1) / np.linalg.norm(a, axis=1) ** 2)
    for fraction in (0.0, 0.25, 0.7, 1.0):
        point = slerp(torch.from_numpy(a), torch.from_numpy(b), fraction).numpy()
        np.testing.assert_allclose(np.linalg.norm(point, axis=1), np.linalg.norm(a, axis=1), rtol=1e-12)
        cosine = (a * point).sum(1) / np.linalg.norm(a, axis=1) ** 2
        np.testing.assert_allclose(np.arccos(np.clip(cosine, -1, 1)), fraction * whole, atol=1e-7)
    parallel = torch.from_numpy(a)
    torch.testing.assert_close(slerp(parallel, 2 * parallel, 0.5), 1.5 * parallel)


def test_a_walk_passes_through_its_points_and_a_closed_one_comes_back():
    points = torch.randn(4, 2, 16)
    there, round_trip = walk(points, 5, closed=False), walk(points, 5, closed=True)
    assert (len(there), len(round_trip)) == (16, 20)
    torch.testing.assert_close(there[::5], points)
    torch.testing.assert_close(round_trip[::5], points)
    torch.testing.assert_close(round_trip[16], slerp(points[3], points[0], 0.2))


def test_the_first_image_of_a_strip_is_a_sample(run, decgan, tmp_path):
    words = ("--walks", 3, "--steps", 4, "--seed", 7, "-o", "strip.png")
    assert decgan("interpolate", run, *words, cwd=tmp_path).out == "strip.png\n"
    with Image.open(tmp_path / "strip.png") as image:
        assert image.size == (5 * 50 + 2, 3 * 50 + 2)
        strip = np.array(image)
    model = load_trained(run).model
    first = draw(model, 1, seed=7)[0, 0].add(1).mul(127.5).round().clamp(0, 255).numpy()
    np.testing.assert_array_equal(strip[2:50:6, 2:50:6], first.astype(np.uint8))


def test_an_animation_of_walks(run, decgan, tmp_path):
    words = ("--walks", 4, "--points", 3, "--steps", 2, "-o", "walk.gif")
    assert decgan("interpolate", run, *words, cwd=tmp_path).code == 0
    assert size_of(tmp_path / "walk.gif") == (2 * 50 + 2, 2 * 50 + 2)


@pytest.mark.parametrize("ending", ["gif", "webp"])
@pytest.mark.parametrize("mode", ["L", "RGB"])
def test_an_animation_has_all_frames_and_begins_again_for_ever(tmp_path, ending, mode):
    frames = [Image.new("L", (12, 8), shade).convert(mode) for shade in (10, 120, 250)]
    with Image.open(save_animation(frames, tmp_path / f"shades.{ending}", 70)) as image:
        assert (image.n_frames, image.info["loop"], image.size) == (3, 0, (12, 8))
        shades = []
        for number in range(3):
            image.seek(number)
            shades.append(image.convert("L").getpixel((5, 5)))
    assert shades == pytest.approx([10, 120, 250], abs=3)


# What a run has logged and drawn


def test_the_timeline_of_a_run(run, decgan, tmp_path):
    assert decgan("timeline", run, "-o", "t.gif", cwd=tmp_path).code == 0
    with Image.open(tmp_path / "t.gif") as image:
        assert image.n_frames == 3, "one a grid; the last, repeated, becomes one that lasts longer"
        assert size_of(run / "samples" / "step-000004-consensus.png") == image.size


def test_a_timeline_of_large_grids_has_fewer_frames(run, decgan, tmp_path, monkeypatch):
    width, height = size_of(run / "samples" / "step-000004-consensus.png")
    monkeypatch.setattr("lightning_decgan.gan_trainer.commands.timeline.MOST_PIXELS", 2 * width * height)
    assert decgan("timeline", run, "-o", "t.gif", cwd=tmp_path).code == 0
    with Image.open(tmp_path / "t.gif") as image:
        assert image.n_frames == 2


# What is refused


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("sample RUN --by-class", "--by-class needs a conditional GAN, found one without classes"),
        ("sample CKPT --per-worker", "--per-worker needs a checkpoint of several decentralized workers"),
        ("sample RUN -n 0", "argument -n/--samples: must be an integer from 1 to 100000000, found 0"),
        ("sample RUN --seed -1", "argument --seed: must be an integer from 0"),
        (
            "sample RUN -o x.jpg",
            "argument -o/--output: must end in .png, in .npz, or for a folder in a slash, found x.jpg",
        ),
        ("sample RUN -o /proc/x.png", "/proc/x.png: No such file or directory"),
        ("sample nowhere", "argument RUN: must be a run's folder or a checkpoint, found no nowhere"),
        ("sample .", ". must be a run's folder or a checkpoint, found no checkpoints/last.ckpt"),
        ("interpolate RUN --points 99 --steps 99", "points * steps must be at most 1000, found 9801"),
        ("interpolate RUN -o walk.mp4", "must end in .png or .gif or .webp, found walk.mp4"),
        ("timeline .", "has no sample grids (samples/step-*.png); the callback SampleGrid draws them"),
    ],
)
def test_words_that_cannot_be_used_are_answered_in_one_line(run, checkpoint, refused, words, message):
    assert message in refused(*(str({"RUN": run, "CKPT": checkpoint}.get(word, word)) for word in words.split()))


@pytest.fixture
def altered(checkpoint, tmp_path):
    """Writes the checkpoint anew with other options in it."""

    def write(change):
        content = torch.load(checkpoint, weights_only=True)
        content["decgan"] = change(content["decgan"])
        torch.save(content, tmp_path / "altered.ckpt")
        return tmp_path / "altered.ckpt"

    return write


@pytest.mark.parametrize(
    "target",
    [
        *("os.system", "builtins.eval", "lightning_decgan.gan.module.torch.load", "lightning_decgan.ganx.Thing"),
        *("lightning_decgan.gan.DecentralizedGANModule.load_from_checkpoint", "lightning_decgan.data.base.os.system"),
        *("torch.optim.lr_scheduler.warnings.warn", "torch.load"),
    ],
)
def test_code_of_other_packages_is_not_run_for_a_checkpoint(altered, refused, target):
    for replaced in ("lightning_decgan.gan.DCGANGenerator", "lightning_decgan.data.DigitsDataModule"):
        line = refused("sample", altered(lambda text, replaced=replaced: text.replace(replaced, target)))
        assert f"asks to call '{target}'" in line
        assert line.endswith("add --trust-targets")


OWN_GENERATOR = """
from torch import nn
class Generator(nn.Sequential):
    latent_dim = 4
    def __init__(self, channels, image_size, num_classes, width):
        shape = channels, image_size, image_size
        super().__init__(nn.Linear(4, channels * image_size**2), nn.Tanh(), nn.Unflatten(1, shape))
"""


def test_a_generator_of_ones_own_is_drawn_from_once_its_file_is_trusted(decgan, refused, tmp_path, monkeypatch):
    (tmp_path / "own_generator.py").write_text(OWN_GENERATOR)
    monkeypatch.syspath_prepend(tmp_path)
    path = tiny_checkpoint(tmp_path, "model.generator._target_=own_generator.Generator")
    assert refused("sample", path).endswith("add --trust-targets")
    assert decgan("sample", path, "--trust-targets", cwd=tmp_path).code == 0
    assert size_of(tmp_path / "samples.png") == (8 * 50 + 2, 8 * 50 + 2)


def test_a_user_who_trusts_a_file_gets_what_it_names(altered, refused):
    path = altered(lambda text: text.replace("lightning_decgan.gan.DCGANGenerator", "pathlib.PurePath"))
    line = refused("sample", path, "--trust-targets")
    assert "no model can be made of" in line, "it was called now, and refused its arguments"


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda text: text.replace("image_size: 8", "image_size: ${oc.env:HOME}"), "must be resolved"),
        (lambda text: text.replace("image_size: 8", r'image_size: "\x24{oc.env:HOME}"'), "must be resolved"),
        (lambda text: text.replace("image_size: 8", "image_size: !!pairs [a: {_target_: os.system}]"), "asks to call"),
        (lambda text: text.replace("gan.DCGANGenerator", "data.DigitsDataModule"), "asks to call"),
        (lambda text: "model: [", "are not valid YAML"),
        (lambda text: "model: {}", "must have the sections 'model' and 'data'"),
        (lambda text: text.replace("width: 4", "width: 8"), "no model can be made of"),
        (lambda text: text.replace("width: 4", "widht: 4"), "unexpected keyword argument 'widht'"),
        (lambda text: None, "was not written by decgan train"),
    ],
)
def test_options_in_a_checkpoint_that_are_none_are_refused(altered, refused, change, message):
    assert message in refused("sample", altered(change))


def test_a_file_that_is_no_checkpoint_is_refused_and_nothing_in_it_is_run(checkpoint, tmp_path, refused):
    class Bomb:
        def __reduce__(self):
            return (open, (str(tmp_path / "exploded"), "w"))

    (tmp_path / "text").write_text("hello")
    (tmp_path / "opcode").write_text("seed: 0")  # text that pickle takes for instructions
    (tmp_path / "half").write_bytes(checkpoint.read_bytes()[:5000])
    (tmp_path / "pickle").write_bytes(pickle.dumps({"state_dict": Bomb()}))
    torch.save({"decgan": "", "state_dict": Bomb()}, tmp_path / "bomb")
    for name in ("text", "opcode", "half", "pickle"):
        assert "is damaged, cut short or no checkpoint" in refused("sample", tmp_path / name)
    assert "cannot be read as a checkpoint" in refused("sample", tmp_path / "bomb")
    assert not (tmp_path / "exploded").exists()


def test_what_an_older_version_saved_and_this_one_cannot_read_says_which_one_can(checkpoint, tmp_path, refused):
    content = torch.load(checkpoint, weights_only=True)
    content["decgan_version"], content["decgan"] = "0.0.7", content["decgan"].replace("width", "size")
    torch.save(content, tmp_path / "old.ckpt")
    assert refused("sample", tmp_path / "old.ckpt").endswith("; install lightning_decgan 0.0.7, which saved it")


def test_a_run_that_has_not_saved_anything_yet_says_so(tmp_path, refused):
    (tmp_path / "config.yaml").write_text("seed: 0")
    assert "has no checkpoint: the callback `checkpoint` saves one at each validation" in refused("sample", tmp_path)
