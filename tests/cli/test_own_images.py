"""`decgan train data=FOLDER`: what is chosen, what is said about the images, and a GAN of their classes."""

import shlex
import shutil
import subprocess
import sys

import numpy as np
import pytest
from hydra.core.config_store import ConfigStore
from omegaconf import OmegaConf
from PIL import Image

from lightning_decgan.cli.arguments import usable_cores
from lightning_decgan.gan import R3GANGenerator
from lightning_decgan.gan.networks.layers import ResizeConv2d
from lightning_decgan.gan_trainer.build import make
from lightning_decgan.gan_trainer.options.recipe import Folder, choose
from lightning_decgan.gan_trainer.runs.trained import load_trained
from lightning_decgan.metrics.cache import network_digest
from tests.cli.conftest import GOSSIP
from tests.cli.options import compose, told


def paint(folder, count, size=(20, 16), mode="RGB"):
    folder.mkdir(parents=True, exist_ok=True)
    pixels = np.random.default_rng([count, *folder.name.encode()]).integers(
        0, 256, (count, size[1], size[0], 4), dtype=np.uint8
    )
    for number, image in enumerate(pixels):
        Image.fromarray(image, "RGBA").convert(mode).save(folder / f"{number}.png")
    return folder


@pytest.fixture(scope="module")
def classes(tmp_path_factory):
    folder = tmp_path_factory.mktemp("own") / "shapes"
    for name, count in (("circle", 60), ("square", 57), ("rare", 3)):
        paint(folder / name, count)
    return folder


@pytest.fixture(autouse=True)
def resnet(monkeypatch):
    """Stands for the pretrained ResNet where a recipe looks whether it can be had. No test here trains with it."""
    monkeypatch.setattr("lightning_decgan.gan.networks.pretrained.feature_maps", lambda *_: [])
    return monkeypatch


@pytest.fixture(scope="module")
def photos(tmp_path_factory):
    return paint(tmp_path_factory.mktemp("own") / "photos", 200, size=(40, 40))


@pytest.mark.parametrize(("side", "size"), [(5, 8), (31, 31), (64, 64), (3000, 64)])
def test_the_size_is_that_of_the_images_as_far_as_the_networks_can(side, size):
    assert choose(Folder(1000, side, False, None), cores=2, gpus=0)["image_size"] == size


@pytest.mark.parametrize(("cores", "gpus"), [(1, 0), (2, 0), (96, 0), (8, 1), (8, 8)])
def test_every_worker_has_a_full_batch_also_of_few_images(cores, gpus):
    options = choose(Folder(64, 64, True, 2), cores, gpus)
    assert options["workers"] * options["batch_size"] <= 0.9 * 64


def test_a_sweep_is_scored_on_the_same_groups_whatever_classes_its_runs_have(tmp_path):
    told(["-m", f"data={paint(tmp_path / 'plain', 70)}", "num_classes=null,2"])
    configs = [compose(["experiment=own_images", f"num_classes={value}"]) for value in ("null", 2)]
    first, second = (
        make(config, "callbacks.fidelity.features", epochs=1, cache_dir=str(tmp_path / str(index)))
        for index, config in enumerate(configs)
    )
    assert network_digest(first) == network_digest(second)


@pytest.mark.parametrize(("size", "gpus"), [(16, 0), (64, 0), (64, 1), (128, 0), (128, 2)])
def test_typing_the_options_that_are_shown_changes_nothing(classes, monkeypatch, size, gpus):
    monkeypatch.setattr("torch.cuda.device_count", lambda: gpus)
    words = [f"data={classes}", f"image_size={size}"]
    shown = told(words).partition("yours to set:")[2].split()
    expected = compose(words)
    assert compose([*words, *shown]) == expected
    assert compose([*words, *(word for word in shown if word.startswith(("loss=", "model=")))]) == expected


def test_augmentation_goes_by_how_often_each_image_is_seen():
    def is_augmented(images, gpus, side=32, **typed):
        return choose(Folder(images, side, False, None), 2, gpus, **typed)["model.augment"] is not None

    assert (is_augmented(5000, gpus=0), is_augmented(5000, gpus=1)) == (False, True)
    assert (is_augmented(1360, gpus=0, steps=1000), is_augmented(1360, gpus=0)) == (False, True)
    assert is_augmented(50_000, gpus=0, model="projected")
    assert is_augmented(50_000, gpus=0, side=64), "the narrow networks always need it"


def test_on_a_gpu_larger_images_get_no_smaller_generator(classes, monkeypatch):
    monkeypatch.setattr("torch.cuda.device_count", lambda: 1)
    configs = [compose([f"data={classes}", f"image_size={size}"]) for size in (64, 256)]
    small, large = (sum(each.numel() for each in make(config, "model.generator").parameters()) for config in configs)
    assert 5e6 < small < large


def test_a_run_on_a_gpu_may_end_sooner_unless_its_steps_were_typed_or_others_may_join(classes, monkeypatch):
    def patience(*words):
        return compose([f"data={classes}", *words]).patience

    assert patience() is None
    monkeypatch.setattr("torch.cuda.device_count", lambda: 1)
    assert (patience(), patience("steps=50"), patience("callbacks=no_scores")) == (10, None, None)
    monkeypatch.setenv("DECGAN_INVITATIONS", "a file")
    assert patience() is None


def test_what_was_typed_decides_about_the_rest():
    folder = Folder(30_000, 1000, False, None)
    assert choose(folder, cores=2, gpus=0)["data.num_workers"] == 0
    assert choose(folder, cores=2, gpus=0, image_size=128)["data.num_workers"] == 2, "too many pixels to keep"
    assert choose(Folder(250, 64, False, None), cores=8, gpus=1, workers=4)["batch_size"] * 4 <= 0.9 * 250


def test_a_lone_worker_on_a_cpu_takes_the_batches_of_two(monkeypatch):
    folder = Folder(1448, 64, False, None)
    assert [choose(folder, cores=cores, gpus=0)["batch_size"] for cores in (1, 2)] == [16, 8]
    monkeypatch.setenv("DECGAN_INVITATIONS", "a file")
    assert choose(folder, cores=1, gpus=0)["batch_size"] == 8, "other machines may join"


@pytest.mark.parametrize("words", [["strategy=single"], []], ids=["alone", "by decgan run"])
def test_one_process_takes_the_whole_batch(classes, words, monkeypatch):
    if not words:
        monkeypatch.setenv("DECGAN_INVITATIONS", "a file")
    config = compose([f"data={classes}", "model=dcgan_spectral", *words])
    assert (config.workers, config.batch_size) == (1, 64)


@pytest.mark.parametrize("size", [100, 128, 256])
def test_the_size_is_all_that_large_images_need(classes, size):
    gan = make(compose([f"data={classes}", f"image_size={size}"]), "model")
    assert gan.sample(2, seed=0).shape == (2, 3, size, size)
    assert isinstance(gan.generator, R3GANGenerator)


@pytest.mark.parametrize(
    ("word", "loss", "weight"),
    [
        ("model=r3gan", "relativistic_pairing", 8),
        ("model=dcgan_spectral", "non_saturating", None),
        ("loss=wgan_gp", "wasserstein", None),
    ],
)
def test_the_loss_and_weight_for_large_images_belong_to_r3gan(classes, word, loss, weight):
    model = compose([f"data={classes}", "image_size=128", word]).model
    assert (model.loss, model.get("penalty_weight")) == (loss, weight)


@pytest.mark.parametrize("words", [[], ["model=projected"], ["optim=osgd"]])
def test_small_images_are_drawn_by_resizing_with_any_optimizer(classes, words):
    gan = make(compose([f"data={classes}", *words]), "model")
    assert any(isinstance(layer, ResizeConv2d) for layer in gan.generator.layers)
    assert gan.configure_optimizers()[0][0].defaults.get("betas") == (None if "optim=osgd" in words else [0.0, 0.99])


@pytest.mark.parametrize(
    ("words", "discriminator", "optimizer", "groups"),
    [
        ([], "Projected", "OptimisticSOAP", None),
        (["model.discriminator.width=4", "optim.betas=[0.5,0.9]"], "Projected", "OptimisticSOAP", None),
        (["model=patches"], "Patch", "OptimisticSOAP", None),
        (["model=dcgan_resize", "optim=osoap"], "DCGAN", "OptimisticSOAP", 2),
        (["image_size=32"], "DCGAN", "OptimisticAdam", 2),
        (["optim=adam"], "Projected", "Adam", None),
        (["optim.amsgrad=true"], "Projected", "OptimisticAdam", None),
        (["model=projected", "optim.amsgrad=true"], "Projected", "OptimisticAdam", None),
        (["~model.discriminator.spectral_norm"], "DCGAN", "OptimisticAdam", 2),
        (["loss=wgan_gp"], "DCGAN", "OptimisticAdam", 2),
        (["model.discriminator.spectral_norm=false"], "DCGAN", "OptimisticAdam", 2),
    ],
    ids=str,
)
def test_photographs_get_the_best_networks_that_the_typed_options_go_with(
    photos, words, discriminator, optimizer, groups
):
    gan = make(compose([f"data={photos}", *words]), "model")
    (chosen, _), _ = gan.configure_optimizers()
    found = type(gan.discriminator).__name__, type(chosen).__name__, gan.num_classes
    assert found == (f"{discriminator}Discriminator", optimizer, groups)


@pytest.mark.parametrize("gpus", [0, 1])
@pytest.mark.parametrize("size", [32, 64, 128])
def test_the_optimizer_changes_nothing_else(size, gpus):
    adam, soap, default = (
        choose(Folder(1000, 128, False, None), 2, gpus, size, optim=optim) | {"optim": None}
        for optim in ("oadam", "osoap", "")
    )
    assert adam == soap == default


def test_the_optimizer_of_the_users_own_defaults_is_not_replaced(photos, tmp_path):
    told(["--config-path", str(tmp_path), f"data={photos}"])
    defaults = ConfigStore.instance().load("experiment/own_images.yaml").node.defaults
    assert {"override /model": "dcgan_resize"} in defaults
    assert not any("override /optim" in each for each in defaults)


def test_grey_images_need_no_download():
    assert choose(Folder(1000, 64, True, None), cores=2, gpus=0)["model"] == "patches"


def test_without_the_resnet_one_line_says_that_the_other_networks_train(photos, resnet):
    def fail(*_):
        cause = ConnectionError("Network is unreachable")
        raise ValueError("weights must be a .safetensors file with a ResNet-18, or None to download it") from cause

    resnet.setattr("lightning_decgan.gan.networks.pretrained.feature_maps", fail)
    (line,) = [line for line in told([f"data={photos}"]).splitlines() if "ResNet" in line]
    assert "cannot be downloaded, so model=patches trains" in line
    assert line.endswith("The cause: Network is unreachable")
    assert compose([f"data={photos}"]).model == compose([f"data={photos}", "model=patches"]).model
    for word in ("model=projected", "model.discriminator.weights=mine.safetensors"):  # what was asked for stays
        assert compose([f"data={photos}", word]).model.discriminator._target_.endswith("ProjectedDiscriminator")


@pytest.mark.parametrize(
    "words",
    [["class_slots=null"], ["num_classes=null"], ["model=patches", "model.generator._target_=torch.nn.Identity"]],
    ids=str,
)
def test_decgan_run_adds_no_classes_against_the_users_wish_or_to_their_own_networks(photos, words, monkeypatch):
    alone = OmegaConf.to_container(compose([f"data={photos}", *words]).model, resolve=True)
    monkeypatch.setenv("DECGAN_INVITATIONS", "a file")
    assert OmegaConf.to_container(compose([f"data={photos}", *words]).model, resolve=True) == alone


def test_decgan_run_keeps_room_for_the_classes_of_sites_in_every_recipe(photos, classes, monkeypatch):
    monkeypatch.setenv("DECGAN_INVITATIONS", "a file")
    for word, own in {"model=projected": 1, "model=patches": 1, "image_size=16": 2, "image_size=128": 2}.items():
        networks = compose([f"data={photos}", word]).model
        assert networks.generator.num_classes == networks.discriminator.num_classes == own + 96
    assert compose([f"data={classes}"]).model.generator.num_classes == 3 + 96
    assert compose([f"data={photos}", "class_slots=20"]).model.generator.num_classes == 20


def test_groups_take_the_place_of_classes_where_there_are_images_enough(tmp_path):
    paint(tmp_path, 300)
    assert "3 groups of similar images take the place of classes" in told([f"data={tmp_path}"])
    for word, groups in (("seed=0", 3), ("num_classes=8", 8), ("num_classes=null", None)):
        config = compose([f"data={tmp_path}", word])
        assert (config.data.groups, config.num_classes) == (groups, groups)
        said = told([f"data={tmp_path}", word])
        assert (f"{groups} groups" in said) if groups else ("groups of" not in said)


def test_a_folder_of_classes_trains_a_gan_that_knows_their_names(classes, decgan, tmp_path):
    ended = decgan("train", f"data={classes}", *GOSSIP, "~callbacks.fidelity", "hydra.run.dir=run", cwd=tmp_path)
    assert ended.code == 0, ended.err
    lines = ended.err.splitlines()
    assert "shapes: 120 colour images of 16 pixels, cut to squares" in lines
    assert "3 classes: circle, rare, square" in lines
    assert "class rare has only 3 images: the GAN will learn little of it" in lines
    assert "image_size" not in " ".join(lines), "what was typed was not chosen"
    trained = load_trained(tmp_path / "run")
    assert (trained.class_names, trained.model.num_classes) == (["circle", "rare", "square"], 3)
    with Image.open(tmp_path / "run" / "samples" / "step-000004-consensus.png") as grid:
        assert grid.height == 3 * 50 + 2, "a row for each class"


def test_a_broken_image_is_named_once(tmp_path):
    paint(tmp_path / "photos" / "a", 160)
    (paint(tmp_path / "photos" / "b", 170) / "7.png").write_text("broken")
    # A process of its own: here pytest would take the warnings.
    command = [sys.executable, "-m", "lightning_decgan.cli.main", "train", "data=photos", *GOSSIP, "callbacks=default"]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True, timeout=300)
    assert (ended.stdout + ended.stderr).count("left out 1 file, no image in spite of the name: b/7.png") == 1


@pytest.mark.parametrize(
    ("folders", "line"),
    [
        ({".": 70}, None),
        ({"one": 70}, None),
        ({".": 4, "a": 40, "b": 40}, "no classes: 4 images beside the folders, not in the folder of a class"),
        ({"train/a": 40, "Test/a": 40}, "no classes: the folders are parts of a data set (Test, train)"),
        ({str(day): 8 for day in range(10)}, "no classes: 10 classes would have 8 images each on average"),
    ],
    ids=str,
)
def test_folders_that_are_no_classes_are_not_taken_for_some(tmp_path, folders, line):
    for name, count in folders.items():
        paint(tmp_path / name, count)
    assert compose([f"data={tmp_path}"]).num_classes is None
    said = told([f"data={tmp_path}"])
    assert "no classes" not in said if line is None else line in said


def test_the_folder_to_train_on_instead_can_be_copied_into_a_shell(tmp_path):
    for part, count in (("train", 50), ("test", 20)):
        paint(tmp_path / "my photos" / part, count)
    said = told([f"data={tmp_path / 'my photos'}"])
    assert f"data={tmp_path / 'my photos' / 'train'}" in shlex.split(said)


def test_a_folder_with_the_name_of_a_data_set_is_pointed_out(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    paint(tmp_path / "digits", 70)
    assert told(["data=digits"]) == "data=digits comes with the package; the folder is data=./digits"
    assert compose(["data=./digits"]).data.root == str(tmp_path / "digits")


def test_images_of_all_kinds_are_described(tmp_path):
    paint(tmp_path, 40, (64, 48), mode="RGBA")
    for image in tmp_path.glob("1*.png"):
        Image.new("L", (30, 200)).save(image)
    (tmp_path / "0.png").write_text("broken")
    paint(tmp_path / "more", 40)
    said = told([f"data={tmp_path}"])
    assert "colour and grey images of 16 to 48 pixels" in said
    assert "transparent pixels become white" in said


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        (["data=nowhere"], "data must be a folder of images or one of celeba, "),
        (["data=~nowhere"], "data must be a folder of images or one of celeba, "),
        (["data=digit"], "found digit; did you mean 'digits'?"),
        (["data=."], "data: root must have images that can be read, found none in "),
        (["data=few"], "data must have at least 64 images, better thousands, found 2 in "),
        (["data=few", "experiment=digits"], "data=few brings a recipe of its own, found experiment=digits as well"),
    ],
    ids=str,
)
def test_what_is_no_folder_of_images_is_answered_in_one_line(refused, tmp_path, words, reason):
    if words[0] == "data=few":
        paint(tmp_path / "few", 2)
    assert reason in refused("train", *words)


def test_a_refusal_says_why_files_were_left_out(refused, tmp_path):
    (paint(tmp_path / "photos", 3) / "IMG_1.HEIC").touch()
    assert refused("train", "photos").endswith(f"found 3 in {tmp_path / 'photos'}; left out 1 file, empty: IMG_1.HEIC")


def test_one_colour_image_among_grey_ones_keeps_its_colours(tmp_path):
    paint(tmp_path, 400, size=(8, 8), mode="L")
    assert compose([f"data={tmp_path}"]).channels == 1
    Image.new("RGB", (8, 8), "red").save(tmp_path / "7.png")
    assert compose([f"data={tmp_path}"]).channels == 3


@pytest.mark.usefixtures("recwarn")  # its input gets a warning
def test_the_options_that_a_message_names_change_what_is_read(tmp_path):
    paint(tmp_path, 64, mode="RGBA")
    rows = "".join(f"{number}.png;{number % 8};{'ab'[number % 2]}\n" for number in range(64))
    (tmp_path / "labels.csv").write_text(f"file;Größe (cm);kind\n{rows}")
    option = shlex.split(told([f"data={tmp_path}"]).partition("as in ")[2].splitlines()[0])
    data = make(compose([str(tmp_path), *option, "data.background=#ff0000"]), "data")
    assert data.class_names == tuple("01234567")
    assert "transparent pixels become #ff0000; data.background=COLOUR chooses another" in data.describe()


def test_the_code_page_and_the_case_of_labels_can_be_set(tmp_path):
    paint(tmp_path, 64)
    rows = "".join(f"{number}.png;{('Tűz', 'tűz')[number % 2]}\n" for number in range(64))
    (tmp_path / "labels.csv").write_text(f"file;label\n{rows}", "cp1250")
    config = compose([str(tmp_path), "data.encoding=1250", "data.ignore_case=false"])
    assert (config.num_classes, make(config, "data").class_names) == (2, ("Tűz", "tűz"))


@pytest.mark.usefixtures("recwarn")  # its input gets a warning
def test_names_are_text_from_the_archive_to_the_report_and_the_scores(decgan, tmp_path):
    for name, shade in (("${y}", 0), ("猫", 200)):
        for path in paint(tmp_path / "all" / name, 40, size=(8, 8), mode="L").iterdir():
            Image.open(path).point(lambda value, shade=shade: shade + value // 8).save(path)
    shutil.make_archive(tmp_path / "${x}", "zip", tmp_path / "all")
    words = ("--steps", "1", "strategy=single", "logger=none", "model.generator.width=2", "hydra.run.dir=run")
    ended = decgan("train", "${x}.zip", *words, "~callbacks.gossip_monitor", cwd=tmp_path)
    assert ended.code == 0, ended.err
    assert "2 classes: ${y}, 猫\nin pictures, #1 is 猫\n" in ended.err
    assert f"real images, as the networks get them: {tmp_path / 'run/samples/real.png'}" in ended.out
    sheet = np.asarray(Image.open(tmp_path / "run/samples/real.png"))[:, -48:-2]
    assert sheet[2:50].max() < 32 < 200 <= sheet[52:100].min(), "a dark class above a bright one"
    page = (tmp_path / "run/report.html").read_text()
    for part in ("Real images", "in pictures, #1 is 猫", "<td>data</td><td>${x}.zip</td>", "<td>steps</td><td>1</td>"):
        assert part in page
    assert "in pictures, #1 is 猫" in decgan("sample", "run", "--by-class", cwd=tmp_path).out
    assert decgan("evaluate", "run", "--samples", 8, "--features", "tests.pictures:PIXELS", cwd=tmp_path).code == 0
    assert make(compose([f"resume={tmp_path / 'run'}"]), "data").root == tmp_path / "${x}.zip"
    assert make(compose(["data=image_folder", f"data.root={tmp_path / '${x}.zip'}"]), "data").num_classes == 2
    assert "found a run; to go on: decgan train resume=run" in decgan("train", "run", cwd=tmp_path).err


def test_a_container_counts_the_cores_whose_time_it_was_given(monkeypatch):
    monkeypatch.setattr("os.sched_getaffinity", lambda _: range(64))
    for quota, cores in (("400000 100000", 4), ("50000 100000", 1), ("max 100000", 64)):
        with monkeypatch.context() as patch:
            patch.setattr("lightning_decgan.cli.arguments.Path.read_text", lambda _, quota=quota: quota)
            assert usable_cores() == cores


@pytest.mark.parametrize("name", ["2024", "Berlin, Mai", "[alt] Fotos"])
def test_a_folder_that_is_there_is_a_path_whatever_it_looks_like(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    (tmp_path / name).mkdir()
    assert compose(["data=image_folder", f"data.root={name}"]).data.root == name
