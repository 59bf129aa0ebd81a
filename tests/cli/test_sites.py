"""`decgan run train FOLDER` on machines with pictures of their own: options, classes, samples, and what is sent."""

import asyncio
import hashlib
import json
import os
import subprocess
import sys
from collections import Counter
from dataclasses import asdict
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch import Callback

from lightning_decgan import DecentralizedGossipStrategy, load_generator
from lightning_decgan.callbacks import FidelityCallback
from lightning_decgan.callbacks.batches import find_callback
from lightning_decgan.data.class_table import Claim, ClassTable, NoRoom
from lightning_decgan.gan_trainer import build
from lightning_decgan.gan_trainer.build import make, make_run
from lightning_decgan.gan_trainer.callbacks.embed_config import EmbedConfig
from lightning_decgan.gan_trainer.drawn import drawn_batches
from lightning_decgan.gan_trainer.options import joining
from lightning_decgan.gan_trainer.runs.embedded import TABLE_KEY
from lightning_decgan.gan_trainer.runs.trained import load_trained
from lightning_decgan.peers.rendezvous.elastic import ElasticLauncher
from lightning_decgan.utils.errors import UsageError
from lightning_decgan.utils.local_state import LOCAL_KEY
from tests.cli.options import compose, settled, told
from tests.distributed.workers import free_port
from tests.pictures import fill

TINY = ("model.generator.width=2", "model.discriminator.width=2", "logger=none")
ANNA, BEN = Claim("anna", ["a"], 300, ["cats", "dogs"]), Claim("ben", ["b"], 100, ["ants", "cats"])


def table_of(*claims, size=16):
    table = ClassTable(size)
    for claim in claims:
        table.add(claim)
    return table


# ---- the table of classes ----


def test_a_site_that_comes_back_has_its_slots_and_another_of_its_name_gets_new_ones():
    table = table_of(ANNA, unlabelled := Claim("ben", ["b"], 100, groups=3))
    assert table.add(unlabelled._replace(host="laptop")) == [2, 3, 4]
    assert table.add(unlabelled._replace(keys=["other pictures"])) == [5, 6, 7]
    assert [site.name for site in table.sites] == ["anna", "ben", "ben-2"]


def test_an_umlaut_of_a_mac_is_the_same_class():
    assert table_of(ANNA._replace(classes=["Vögel"])).add(BEN._replace(classes=["Vo\u0308gel"])) == [0]


def test_groups_share_slots_where_few_are_left_and_new_classes_are_refused_in_a_sentence():
    table = table_of(ANNA, size=6)
    assert table.add(Claim("ben", ["b"], 100, groups=5)) == [2, 3, 2, 3, 2]
    before = table.state_dict()
    with pytest.raises(NoRoom, match=r"new classes \(x, y, z\), and the run has room for 2 more: .* class_slots=7"):
        table.add(Claim("cleo", ["c"], 100, ["cats", "x", "y", "z"]))
    assert table.state_dict() == before


def test_sites_are_drawn_in_proportion_however_many_classes_they_have_and_a_newcomer_only_once_it_has_trained():
    table = table_of(ANNA, Claim("ben", ["b"], 100, groups=32), size=128)
    table.add(Claim("cleo", ["c"], 900, ["owls"]), has_trained=False)
    assert Counter(table.names[slot].split("/")[0] for slot in table.draw(16)) == {"cats": 6, "dogs": 6, "ben": 4}
    assert sum(table.shares().values()) == pytest.approx(1)


@pytest.mark.parametrize("change", [{"slots": [99]}, {"weight": float("nan")}, {"name": 3}, {"more": 1}])
def test_a_damaged_table_is_refused(change):
    state = table_of(ANNA).state_dict()
    state["sites"][0] |= change
    with pytest.raises(ValueError, match="damaged"):
        ClassTable.from_state(state)


# ---- the run's options ----


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    root = tmp_path_factory.mktemp("sites")
    fill(root / "annas_photos", {"cats": 100, "dogs": 100})
    fill(root / "bens_photos", {"ants": 40, "cats/more": 40})
    fill(root / "only_cats", {"cats": 70})
    return root


@pytest.fixture
def in_run(monkeypatch, tmp_path):
    monkeypatch.setenv("DECGAN_INVITATIONS", str(tmp_path / "invitations"))


def offer_of(*words):
    config = compose(words)
    return joining.RunOffer.parse(json.dumps(asdict(joining.make_offer(config, make(config, "data")))))


def join(offer, *words):
    return settled(words, offer=offer)


def test_a_machine_leaves_it_to_the_first_whether_validations_are_fast(monkeypatch):
    """Only one of them may have a callback of the user's, and all must evaluate alike."""
    launcher = ElasticLauncher.__new__(ElasticLauncher)
    launcher.options = {}
    monkeypatch.setattr(build, "current_launcher", lambda: launcher)
    strategy = DecentralizedGossipStrategy(pace="own")
    build._declare_speed(compose(["experiment=digits"]), SimpleNamespace(strategy=strategy, callbacks=[]))
    assert (strategy.evaluate, launcher.options) == ("consensus", {"evaluate": "fast"})


def test_a_machine_takes_the_runs_options_and_keeps_its_own(folders, in_run, tmp_path):
    (weights := tmp_path / "net.pt").touch()
    first = ("image_size=16", "channels=1", "loss=r1", "steps=50", "lr=0.01", "strategy.rounds=2", "callbacks=default")
    own = ("batch_size=4", "model.compile_networks=true", "strategy.max_mbit=5", f"model.generator.start={weights}")
    offer = offer_of(f"data={folders / 'annas_photos'}", *first, *own, *TINY)
    assert "annas_photos" not in str(offer)
    assert str(tmp_path) not in str(offer)
    config = join(offer, f"data={folders / 'bens_photos'}", "batch_size=6", "strategy.max_mbit=9")
    gan, data = make(config, "model"), make(config, "data")
    assert (gan.generator.image_size, data.image_size, data.channels, gan.generator_lr) == (16, 16, 1, 0.01)
    assert (config.model.penalty, config.strategy.rounds, config.callbacks.stop.steps) == ("r1", 2, 50)
    assert (data.batch_size, config.strategy.max_mbit, gan.compile_networks) == (6, 9, False)
    assert ("fidelity" in config.callbacks, data.name, data.class_names) == (True, "images", ("ants", "cats"))
    config.steps = 70
    assert config.model.lr_scheduler.total_iters == 70, "so that it can be resumed for longer"


@pytest.mark.parametrize(("words", "all_layers"), [((), True), ((f"~{joining.ALL_LAYERS}",), False)])
def test_a_machine_scores_on_the_runs_features_which_an_earlier_release_may_have_chosen(
    folders, in_run, words, all_layers
):
    folder = f"data={folders / 'annas_photos'}"
    assert join(offer_of(folder, *words), folder).callbacks.fidelity.features.all_layers is all_layers


def test_a_function_of_the_user_that_makes_features_gets_no_option_of_the_classifier(folders):
    config = compose([f"data={folders / 'annas_photos'}", "callbacks.fidelity.features._target_=mine.features"])
    assert set(config.callbacks.fidelity.features) == {"_target_", "datamodule"}


def test_a_run_cannot_undo_own_data_or_declare_what_a_machine_shares(folders, in_run):
    offer = offer_of(f"data={folders / 'annas_photos'}", "strategy.data=shared")
    offer.options["strategy"]["shared_attributes"] = ["*"]
    config = join(offer, f"data={folders / 'bens_photos'}", "strategy.data=own")
    assert (config.strategy.data, config.strategy.get("shared_attributes")) == ("own", None)
    assert join(offer, f"data={folders / 'bens_photos'}").strategy.data is None


def test_a_single_class_that_the_run_knows_is_kept(folders, in_run):
    config = join(offer_of(f"data={folders / 'annas_photos'}"), f"data={folders / 'only_cats'}")
    assert make(config, "data").class_names == ("cats",)


def test_a_machine_with_classes_can_join_a_run_without_and_is_told_how_to_keep_them(folders, in_run, monkeypatch):
    offer, words = offer_of(f"data={folders / 'only_cats'}", "class_slots=null"), [f"data={folders / 'annas_photos'}"]
    assert "the run has none: to use them, begin the run with class_slots=" in told(words, offer)
    config = join(offer, *words, "callbacks=no_scores")
    monkeypatch.delenv("DECGAN_INVITATIONS")  # the Trainer would look for the run
    _, gan, _ = make_run(config)
    assert gan.num_classes is None


def test_a_machine_with_the_same_pictures_makes_as_many_groups(folders, in_run):
    words = (f"data={folders / 'annas_photos'}", "data.labels=false")
    assert join(offer_of(*words, "num_classes=5"), *words).data.groups == 5


@pytest.mark.parametrize(
    ("options", "words", "message"),
    [
        ({"model": {"_target_": "os.getcwd"}}, (), "asks to call 'os.getcwd' at model._target_"),
        ({"optim": {"_target_": "lightning_decgan.gan.module.torch.load"}}, (), "asks to call"),
        ({"lr": "${oc.env:HOME}"}, (), "interpolation at lr"),
        ({"model": {"loss": ["${data.root}"]}}, (), r"interpolation at model.loss\[0\]"),
        ({"run_dir": "elsewhere"}, (), "have in common, found 'run_dir'"),
        ({"steps": 50}, ("steps=60",), "steps must be the run's, 50, found 60"),
    ],
)
def test_what_cannot_be_taken_from_a_run_is_refused(options, words, message):
    offer = joining.RunOffer(options, "lightning_decgan.data.DigitsDataModule", "", [], 0, 0)
    with pytest.raises(UsageError, match=message):
        join(joining.RunOffer.parse(json.dumps(asdict(offer))), *words)


def test_a_machine_that_names_no_folder_does_not_bring_digits():
    with pytest.raises(UsageError, match="add this machine's folder"):
        join(joining.RunOffer({}, "lightning_decgan.data.ImageFolderDataModule", "", [], 0, 0))


def test_a_run_that_was_begun_without_room_for_classes_says_so(folders, monkeypatch, tmp_path):
    offer = offer_of(f"data={folders / 'annas_photos'}")
    monkeypatch.setenv("DECGAN_INVITATIONS", str(tmp_path / "invitations"))
    with pytest.raises(UsageError, match="has the classes cats, dogs and no room for others, found ants, cats here"):
        join(offer, f"data={folders / 'bens_photos'}")


@pytest.mark.filterwarnings("ignore:GossipMonitor has nothing to show")
def test_more_classes_than_slots_are_refused_in_a_sentence(folders, in_run, monkeypatch, tmp_path, caplog):
    words = [f"data={folders / 'annas_photos'}", "class_slots=1", "strategy=single", "trainer.num_sanity_val_steps=1"]
    config = compose([*words, *TINY], tmp_path)
    monkeypatch.delenv("DECGAN_INVITATIONS")
    trainer, gan, data = make_run(config)
    with pytest.raises(SystemExit):
        trainer.fit(gan, data)
    assert "this machine has new classes (dogs), and the run has room for 0 more" in caplog.text


# ---- samples ----


@pytest.fixture(scope="module")
def checkpoint(folders):
    """Of Anna and Ben; between their slots is one that a site has asked for and never trained."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DECGAN_INVITATIONS", "a file")
        config = compose([f"data={folders / 'annas_photos'}", *TINY])
    gan, table = make(config, "model"), table_of(ANNA, size=config.class_slots)
    table.add(Claim("cleo", ["c"], 900, ["owls"]), has_trained=False)
    table.add(BEN)
    for parameter in gan.ema_generator.parameters():
        parameter.normal_()  # classes are alike at first
    content = {"state_dict": gan.state_dict(), TABLE_KEY: table.state_dict()}
    EmbedConfig(config).on_save_checkpoint(None, None, content)
    torch.save(content, folders / "gan.ckpt")
    return folders / "gan.ckpt"


@pytest.mark.parametrize(
    ("words", "slots"),
    [
        (["-n", 8], {0: 4, 1: 3, 3: 1}),
        (["-n", 8, "--site", "ben"], {0: 4, 3: 4}),
        (["-n", 8, "--class", "ants"], {3: 8}),
        (["--by-class"], {0: 8, 1: 8, 3: 8}),
        (["--by-class", "--site", "ben"], {0: 8, 3: 8}),
        (["--by-site"], {0: 8, 1: 4, 3: 4}),
    ],
)
def test_samples_are_of_the_classes_that_sites_have_trained(decgan, checkpoint, monkeypatch, words, slots):
    drawn = Counter()

    def forward(self, latent, labels):
        return labels.div(8).view(-1, 1, 1, 1).expand(-1, 3, 8, 8)

    def counted(*arguments, **how):  # the generator also draws samples that only fill its batch
        for batch in drawn_batches(*arguments, **how):
            drawn.update(batch[:, 0, 0, 0].mul(8).round().int().tolist())
            yield batch

    monkeypatch.setattr("lightning_decgan.gan.DCGANGenerator.forward", forward)
    monkeypatch.setattr("lightning_decgan.gan_trainer.drawn.drawn_batches", counted)
    assert decgan("sample", checkpoint, *words, cwd=checkpoint.parent).code == 0
    assert drawn == slots


def test_an_unknown_site_is_refused(refused, checkpoint):
    assert refused("sample", checkpoint, "--site", "cleo") == "--site must be one of anna, ben, found cleo"


def test_an_exported_generator_has_no_unused_class(decgan, checkpoint, tmp_path):
    generator, latent = load_generator(checkpoint), torch.randn(2, 64)
    assert (generator.class_names, generator.class_shares.tolist()) == (["cats", "dogs", "ants"], [0.5, 0.375, 0.125])
    ants = load_trained(checkpoint).model.render(latent, labels=3)
    assert torch.equal(generator(latent, torch.tensor([2, 2])), ants)
    ended = decgan("export", checkpoint, "--site", "ben", "-o", "ben.ckpt", cwd=tmp_path)
    assert "0 cats 50.0%, 1 ants 50.0%" in ended.out
    assert load_generator(tmp_path / "ben.ckpt").class_names == ["cats", "ants"]


def test_a_generator_for_other_programs_has_the_same_classes(decgan, checkpoint, tmp_path):
    assert "int64 from 0 to 2" in decgan("export", checkpoint, "-o", "all.pt2", cwd=tmp_path).out


# ---- whole runs ----


class Listener(Callback):
    """Writes down what this worker has sent of its site, before TLS, and the classes that it has trained."""

    own_attributes = ("sent", "secrets", "slots")

    def __init__(self):
        self.sent, self.secrets, self.slots, write = bytearray(), {}, set(), asyncio.StreamWriter.write

        def listen(writer, piece):
            self.sent.extend(bytes(piece))
            write(writer, piece)

        def inflate(head, dumps=json.dumps, **options):  # heads of messages are compressed
            text = dumps(head, **options)
            if sys._getframe(1).f_globals["__name__"].endswith("peers.transport.link"):
                self.sent.extend(text.encode())
            return text

        asyncio.StreamWriter.write, json.dumps = listen, inflate

    def on_train_batch_end(self, trainer, gan, outputs, batch, batch_idx):
        if gan.class_table is not None:
            self.slots.update(gan.real_labels(batch).tolist())
        self.secrets["a picture"] = batch[0][0].flatten()[:16]

    def on_train_start(self, trainer, gan):
        def note(network, images, features):  # the first that it gets are real images
            self.secrets.setdefault("features", features[0])

        if scores := find_callback(trainer, FidelityCallback):
            scores.fidelity.network.register_forward_hook(note)

    def on_fit_end(self, trainer, gan):
        data = trainer.datamodule
        if data.groups:
            self.secrets["groups"] = data.state_dict()["_centers"][0, :4]
        if local := trainer.optimizers[1].state[gan.generator.layers[0].weight].get(LOCAL_KEY):
            self.secrets["a basis"] = local["bases"][1][0]
        secrets = {name: values.numpy().tobytes() for name, values in self.secrets.items()}
        secrets |= {"the folder": data.root.name.encode(), "a file": Path(data.load().paths[0]).name.encode()}
        if trainer.strategy.settings.data == "own":
            secrets["a hash"] = hashlib.sha256(repr(data.fingerprint()).encode()).hexdigest()[:12].encode()
            secrets["a hash of names"] = str(data.partition_digest()).encode()
            secrets["the run folder"] = os.getcwd().encode()
        found = {
            "leaks": [name for name, secret in secrets.items() if secret in self.sent],
            "secrets": [*secrets],
            "hears heads": b'"offer"' in self.sent or b'"table"' in self.sent,
            "classes": sorted(gan.class_table.names[slot] for slot in self.slots),
        }
        Path("heard.json").write_text(json.dumps(found))


def train_together(tmp_path, first, second, *words, of_first=()):
    """Two machines on this one; returns each one's output, run folder and `Listener`'s findings."""
    port = free_port()
    decgan = [sys.executable, "-m", "lightning_decgan.cli.main", "run"]
    both = ["callbacks.listener._target_=tests.cli.test_sites.Listener", "logger=none", "hydra.run.dir=run", *words]
    own = [*TINY[:2], *of_first, "steps=60", "validate_every_steps=30"]
    commands = [
        [*decgan, "--address", "127.0.0.1", "--port", str(port), "--min-workers", "2", "train", first, *both, *own],
        [*decgan, "--join", f"127.0.0.1:{port}", "train", second, *both],
    ]
    environment = {**os.environ, "DECGAN_KEY": "a-key-for-this-test"}
    homes, processes = [tmp_path / "first", tmp_path / "second"], []
    try:
        for home, command in zip(homes, commands, strict=True):
            home.mkdir()
            pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
            processes.append(subprocess.Popen(command, cwd=home, env=environment, **pipes))
            processes[-1].stdout.readline()  # the second calls while the first is still starting
        outputs = [process.communicate(timeout=300)[0] for process in processes]
    finally:
        for process in processes:
            process.kill()
    assert [process.returncode for process in processes] == [0, 0], "\n".join(outputs)
    heard = [json.loads((home / "heard.json").read_text()) for home in homes]
    return [*zip(outputs, (home / "run" for home in homes), heard, strict=True)]


def test_friends_with_other_classes_train_one_gan_and_send_nothing_of_their_pictures(decgan, folders, tmp_path):
    data = [folders / "annas_photos", folders / "bens_photos"]
    words = "callbacks=default", "callbacks.fidelity.features.epochs=1", "strategy.data=own"
    anna, ben = train_together(tmp_path, *data, *words)
    for (output, run, heard), root in zip((anna, ben), data, strict=True):
        assert (heard["leaks"], heard["hears heads"], "features" in heard["secrets"]) == ([], True, True)
        assert f"checkpoint: {run / 'checkpoints' / 'last.ckpt'}" in output
        assert f"samples:    {run / 'samples' / 'step-000060-consensus.png'}" in output
        assert "stay at this site" not in output, "the package declares its own state"
        assert "other images are held back" not in output
        assert (run / "samples" / "real.png").is_file()
        assert load_trained(run).config["data"]["root"] == str(root)
    assert (anna[2]["classes"], ben[2]["classes"]) == (["cats", "dogs"], ["ants", "cats"])
    first, second = (load_generator(run) for _, run, _ in (anna, ben))
    latent, labels = torch.randn(3, 64), torch.arange(3)
    torch.testing.assert_close(first(latent, labels), second(latent, labels))
    assert first.class_names == second.class_names == ["cats", "dogs", "ants"]
    assert first.class_shares[2] == pytest.approx(80 / 280 / 2)

    ended = decgan("train", f"resume={ben[1]}", "steps=+2", "callbacks=no_scores", "hydra.run.dir=on", cwd=tmp_path)
    assert ended.code == 0, ended.err
    assert load_trained(tmp_path / "on").model.class_table == load_trained(ben[1]).model.class_table
    assert decgan("evaluate", ben[1], "--samples", 16, "--scorer", "torchmetrics", cwd=tmp_path).code == 0


@pytest.mark.parametrize(("other", "groups"), [({"holiday": 310}, [2, 3]), ({"garden": 290}, [2])], ids=["own", "same"])
def test_without_labels_each_site_has_groups_of_its_own(tmp_path, other, groups):
    first, second = fill(tmp_path / "annas_photos", {"garden": 290}), fill(tmp_path / "bens_photos", other)
    (_, run, anna), (_, _, ben) = train_together(tmp_path, first, second)
    assert [site.groups for site in load_trained(run).model.class_table.sites] == groups
    if len(groups) == 1:
        assert anna["classes"] == ben["classes"]
        assert ("groups" in anna["secrets"], anna["leaks"]) == (True, []), "each machine finds them itself"
    else:
        assert anna["leaks"] == ben["leaks"] == []
        assert (len(anna["classes"]), len({*anna["classes"], *ben["classes"]})) == (2, 5)


def test_sites_without_classes_train_one_gan_with_soap_and_send_no_bases(tmp_path):
    first, second = fill(tmp_path / "annas_photos", {"garden": 90}), fill(tmp_path / "bens_photos", {"holiday": 110})
    anna, ben = train_together(tmp_path, first, second, "strategy.data=own", of_first=["model=patches"])
    assert [heard["leaks"] for *_, heard in (anna, ben)] == [[], []]
    assert "a basis" in anna[2]["secrets"]
    latent, sites = torch.randn(2, 64), torch.arange(2)
    torch.testing.assert_close(*(load_generator(run)(latent, sites) for _, run, _ in (anna, ben)))
    assert len(load_generator(anna[1])(latent)) == 2, "classes may be left out"
