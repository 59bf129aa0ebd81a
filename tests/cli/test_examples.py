"""The examples run as they are written, and so does the Python code in the documents."""

import os
import pkgutil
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

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "examples"


def run(name, *arguments, **environment):
    command = [sys.executable, EXAMPLES / name, *arguments]
    return subprocess.Popen(
        command, env=os.environ | environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.new_interpreters
def test_an_existing_gan_trains_on_two_workers_without_an_import():
    assert "lightning_decgan" not in (EXAMPLES / "01_existing_gan.py").read_text()
    process = run("01_existing_gan.py", "--epochs=1", "--workers=2")
    output, _ = process.communicate(timeout=600)
    assert process.returncode == 0, output
    assert "The average of 2 workers" in output
    assert len(Image.open("outputs/digits.png").getcolors()) > 20  # grey levels


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    ("starter", "name", "options"),
    [("", "fabric_gan.py", "--devices=2"), (DECGAN_RUN, "plain_loop.py", "--steps=3000")],
    ids=["Fabric", "plain loop"],
)
def test_a_gan_in_a_loop_of_its_own_learns_a_ring_on_two_workers(starter, name, options):
    radii = radii_of(starter, name, options)
    assert statistics.median(radii[len(radii) // 2 :]) == pytest.approx(1.0, abs=0.5), "the players circle around 1"


@pytest.mark.slow
@pytest.mark.processes
def test_a_fabric_gan_that_torchrun_has_begun_goes_on_under_decgan_run():
    assert len(radii_of(TORCHRUN, "fabric_gan.py", "--devices=2 --epochs=1")) == 1
    assert len(radii_of(DECGAN_RUN, "fabric_gan.py", "--epochs=3")) == 2


@pytest.mark.slow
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


@pytest.mark.slow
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


def python_code(page):
    blocks = re.findall(r"^```python\n(.*?)^```", page.read_text(), flags=re.MULTILINE | re.DOTALL)
    return "\n".join(block for block in blocks if "import ray" not in block and "from ray" not in block)  # a guest


PAGES = [page for page in (ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))) if python_code(page)]
TRAINS_TWO_BATCHES = """
import lightning.pytorch as pl

def fit_briefly(trainer, module, fit=pl.Trainer.fit, **data):
    before = [weight.detach().clone() for weight in module.parameters()]
    trainer.fit_loop.max_epochs, trainer.limit_train_batches, trainer.limit_val_batches = 1, 2, 1
    fit(trainer, module, **data)
    if not all(now.equal(then) for now, then in zip(module.parameters(), before)):
        print("the weights have changed")

pl.Trainer.fit = fit_briefly
"""


@pytest.mark.processes
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_the_python_code_of_a_page_runs_as_a_script_and_trains(page):
    if "photos" in python_code(page):
        Path("photos").mkdir()
        for number in range(300):
            Image.new("RGB", (64, 64), (number % 256, number // 2, 0)).save(f"photos/{number}.png")
    Path("page.py").write_text(TRAINS_TWO_BATCHES + python_code(page))
    ended = subprocess.run([sys.executable, "page.py"], capture_output=True, text=True, timeout=600)
    assert ended.returncode == 0, ended.stderr
    assert ("the weights have changed" in ended.stdout) == (".fit(" in python_code(page))


@pytest.mark.parametrize("page", ["README.md", "CONTRIBUTING.md", "CHANGELOG.md", "benchmarks/README.md"])
def test_links_to_files_lead_somewhere(page):
    text = (ROOT / page).read_text()
    links = re.findall(r"\]\(([^)#]+)", text) + re.findall(r'src="([^"]+)"', text)
    broken = [link for link in links if "://" not in link and not (ROOT / page).parent.joinpath(link).exists()]
    assert not broken


def test_functions_that_the_algorithms_page_names_exist():
    rows = re.findall(r"\| `(\S+)\.py` \| `(\S+)` \|", (ROOT / "docs/how-it-works.md").read_text())
    assert rows
    for file, name in rows:
        assert callable(pkgutil.resolve_name(f"lightning_decgan.{file.replace('/', '.')}:{name}"))


def test_files_that_the_architecture_names_exist():
    names = re.findall(r"`([a-z_/]+(?:\.py|/))`", (ROOT / "docs/architecture.md").read_text())
    missing = [name for name in names if not any((ROOT / place / name).exists() for place in ("lightning_decgan", "."))]
    assert names
    assert not missing
