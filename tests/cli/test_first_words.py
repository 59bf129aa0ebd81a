"""A command says something before it imports torch, which takes several seconds."""

import subprocess
import sys

import pytest

UNTIL_IT_SPEAKS = """
import os, sys

class Terminal:
    def write(self, text):
        os.write(1, f"{'torch' in sys.modules} {text}".encode())
        os._exit(0)

sys.stdout = sys.stderr = Terminal()
from lightning_decgan.cli.main import main
main(sys.argv[1:])
"""


@pytest.mark.parametrize(
    "line",
    [
        "train",
        "train --help",
        "sample",
        "interpolate",
        "evaluate",
        "export -o generator.pt2",
        "report .",
        "plan --mbit 20 --step-ms 100 --megabytes 10",
    ],
)
def test_a_command_speaks_before_it_imports_torch(line, tmp_path):
    command = [sys.executable, "-c", UNTIL_IT_SPEAKS, *line.split()]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert ended.stdout.startswith("False "), ended.stdout + ended.stderr
    assert "error" not in ended.stdout
