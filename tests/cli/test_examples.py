"""The examples run as they are written, and so does the Python code in the documents."""

import os
import re
import runpy
import statistics
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from PIL import Image

from lightning_decgan.data.fashion_mnist import SYSTEM_FOLDER
from tests.distributed.workers import free_port
from tests.pages import python_code, run_page

ROOT = Path(__file__).parents[2]
PAGES = [*sorted(ROOT.glob("docs/*.md")), *(ROOT / f"docs/reference/{name}.md" for name in ("programs", "extending"))]
EXAMPLES = ROOT / "examples"


def run(name, *arguments, **environment):
    command = [sys.executable, EXAMPLES / name, *arguments]
    return subprocess.Popen(
        command, env=os.environ | environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.processes
@pytest.mark.new_interpreters
def test_an_existing_gan_trains_on_two_workers_without_an_import():
    assert "lightning_decgan" not in (EXAMPLES / "01_existing_gan.py").read_text()
    process = run("01_existing_gan.py", "--epochs=1", "--workers=2")
    output, _ = process.communicate(timeout=600)
    assert process.returncode == 0, output
    assert "The average of 2 workers" in output
    assert len(Image.open("outputs/digits.png").getcolors()) > 20  # grey levels


@pytest.mark.processes
def test_a_tokenizer_uses_its_codebook_on_two_workers():
    process = run("codebook_autoencoder.py", "--epochs=7", "--workers=2")
    output, _ = process.communicate(timeout=600)
    assert process.returncode == 0, output
    used, error = re.search(r"(\d+) of 64 codes in use, squared error (\S+)", output).groups()
    assert int(used) > 48
    assert float(error) < 0.15  # the mean digit has 0.29


TORCHRUN = "-m torch.distributed.run --nproc-per-node 2 --master-port PORT"
DECGAN_RUN = "-m lightning_decgan.cli.main run --address 127.0.0.1 --workers 2"


def radii_of(starter, name, options):
    """Run an example that learns a ring, and return the radii that it reports for two workers."""
    command = [sys.executable, *starter.replace("PORT", str(free_port())).split(), EXAMPLES / name, *options.split()]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=600)
    assert ended.returncode == 0, ended.stderr
    assert list(Path().glob("*.pt"))
    return [float(each) for each in re.findall(r"workers: 2, radius (\S+)", ended.stdout)]


@pytest.mark.processes
@pytest.mark.parametrize(
    ("starter", "name", "options"),
    [("", "fabric_gan.py", "--devices=2"), (DECGAN_RUN, "plain_loop.py", "--steps=1500")],
    ids=["Fabric", "plain loop"],
)
def test_a_gan_in_a_loop_of_its_own_learns_a_ring_on_two_workers(starter, name, options):
    radii = radii_of(starter, name, options)
    assert statistics.median(radii[len(radii) // 2 :]) == pytest.approx(1.0, abs=0.5), "the players circle around 1"


@pytest.mark.processes
def test_a_fabric_gan_that_torchrun_has_begun_goes_on_under_decgan_run():
    assert len(radii_of(TORCHRUN, "fabric_gan.py", "--devices=2 --epochs=1")) == 1
    assert len(radii_of(DECGAN_RUN, "fabric_gan.py", "--epochs=3")) == 2


def save_tiny_language_model(folder, words):
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

    tokenizer = Tokenizer(models.WordLevel({word: number for number, word in enumerate(words)}, words[0]))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(folder)
    sizes = {"vocab_size": len(words), "n_positions": 8, "n_embd": 32, "n_layer": 1, "n_head": 2}
    torch.manual_seed(0)
    GPT2LMHeadModel(GPT2Config(**sizes, initializer_range=0.2)).save_pretrained(folder)


@pytest.mark.processes
def test_two_workers_fine_tune_a_language_model_and_save_its_adapter():
    from peft import AutoPeftModelForCausalLM

    words = ["one", "two", "three", "four"]
    save_tiny_language_model("tiny", words)
    Path("book.txt").write_text(" ".join(words * 400))
    options = "book.txt --model=tiny --steps=60 --validate-every=30 --length=8"
    command = [sys.executable, *DECGAN_RUN.split(), EXAMPLES / "lora.py", *options.split()]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=600)
    assert ended.returncode == 0, ended.stderr

    model, tokens = AutoPeftModelForCausalLM.from_pretrained("outputs/adapter"), torch.arange(8)[None] % 4
    loss = model(input_ids=tokens, labels=tokens).loss.item()
    assert loss == pytest.approx(float(re.search(r"validation loss: (\S+)", ended.stdout)[1]), abs=1e-3)
    with model.disable_adapter():
        assert loss < 0.5 * model(input_ids=tokens, labels=tokens).loss


@pytest.mark.skipif(not SYSTEM_FOLDER.exists(), reason="needs Debian's dataset-fashion-mnist")
def test_a_generator_with_an_input_fills_a_hole(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["inpainting.py", "--batches=200", "--workers=1"])
    runpy.run_path(str(EXAMPLES / "inpainting.py"), run_name="__main__")
    before, after = re.search(r"gone from (\S+) to (\S+)", capsys.readouterr().out).groups()
    assert float(after) < float(before)
    assert Image.open("outputs/inpainting.png").size == (12 * 32, 3 * 32)


def test_a_classifier_learns_digits(monkeypatch, capsys):
    torch.manual_seed(0)
    monkeypatch.setattr(sys, "argv", ["03_classifier.py", "--epochs=3", "--workers=1"])
    runpy.run_path(str(EXAMPLES / "03_classifier.py"), run_name="__main__")
    assert float(capsys.readouterr().out.split()[-1]) > 0.8


@pytest.mark.processes
def test_lightning_cli_takes_the_strategy_from_yaml():
    pytest.importorskip("jsonargparse")
    process = run("lightning_cli.py", "fit", f"--config={EXAMPLES / 'lightning_cli.yaml'}", "--trainer.max_epochs=2")
    output, _ = process.communicate(timeout=600)
    assert process.returncode == 0, output
    assert "the steps of Adam are scaled by 1.4" in output  # the file says "auto", which is √2
    assert float(re.search(r"all workers: (\S+)", output)[1]) > 0.8


@pytest.mark.processes
def test_two_machines_train_one_gan_and_draw_a_grid_of_samples():
    address = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "DECGAN_KEY": "secret"}
    machines = [
        run("02_new_gan.py", "--epochs=1", "--machines=2", "--workers=1", NODE_RANK=str(rank), **address)
        for rank in range(2)
    ]
    outputs = [machine.communicate(timeout=600)[0] for machine in machines]
    assert [machine.returncode for machine in machines] == [0, 0], outputs
    assert "The average of 2 workers" in outputs[0]
    assert list(Path("outputs/samples").glob("*.png"))


@pytest.mark.processes
@pytest.mark.parametrize("page", [*filter(python_code, PAGES)], ids=lambda page: page.stem)
def test_the_python_code_of_a_page_runs_as_a_script_and_trains(page):
    run_page(page)
