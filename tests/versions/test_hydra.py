"""The commands work around what Hydra 1.4 has changed. `make test-new-hydra` runs this file under that version."""

import subprocess
import sys


def printed_by_decgan(folder, *words):
    command = [sys.executable, "-m", "lightning_decgan.cli.main", *words]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=250)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def test_a_sweep_deletes_an_option_and_spawns_a_worker_and_no_command_warns_about_hydra(tmp_path):
    options = "debug=default image_size=8 workers=1 strategy.start_method=spawn ~callbacks.fidelity steps=2 logger=csv"
    printed = printed_by_decgan(tmp_path, "train", "-m", *options.split(), "hydra.sweep.dir=sweep")
    printed += printed_by_decgan(tmp_path, "sample", "sweep/0")
    assert "FidelityCallback" not in (tmp_path / "sweep" / "0" / "config.yaml").read_text()
    assert "deprecated" not in printed
