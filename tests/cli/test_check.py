"""`decgan check` passes on sound devices, and ends with a report whatever else happens."""

import getpass
import socket
from importlib import metadata
from pathlib import Path

import pytest
import torch

from lightning_decgan.cli.commands import check
from lightning_decgan.cli.selfcheck import check_parts
from lightning_decgan.cli.selfcheck.check_worker import PARTS, WIDTHS
from lightning_decgan.gossip.compression.auto import AutoCodec
from tests import standin

ROOT = Path(__file__).parents[2]


def statuses(ended):
    """What the report says of each part."""
    lines = {part: line for line in ended.out.splitlines() for part in PARTS if line.startswith(f"{part}  ")}
    return [lines[part].removeprefix(part).split()[0] for part in PARTS]


@pytest.mark.processes
@pytest.mark.parametrize(
    ("device", "options"),
    [("cpu", []), pytest.param("standin", ["--import", "tests.standin.loaded"], marks=standin.needs_compiler)],
)
def test_every_part_passes(decgan, device, options):
    ended = decgan("check", "--device", device, "--timeout", 600, *options, cwd=ROOT)
    assert (ended.code, statuses(ended)) == (0, ["ok"] * len(PARTS)), ended.out
    assert all(
        words in ended.out for words in (f"ok       {device}", f"torch {metadata.version('torch')}", "ms with it")
    )
    assert len(ended.err.splitlines()) == len(PARTS)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("source", "timeout", "words"),
    [
        ("raise OSError(f'no driver in {__file__}')", 100, "OSError: no driver in"),
        ("import os; os._exit(9)", 100, "the process ended with exit code 9"),
        ("import time; time.sleep(1000)", 1, "Timeout (0:00:01)"),
    ],
    ids=["error", "crash", "hang"],
)
def test_a_driver_that_fails_gives_a_report(decgan, tmp_path, source, timeout, words):
    (tmp_path / "driver.py").write_text(source)
    ended = decgan("check", "--import", "driver", "--timeout", timeout, cwd=tmp_path)
    assert (ended.code, statuses(ended)) == (1, ["failed"] + ["not"] * (len(PARTS) - 1))
    assert words in ended.out
    assert str(ROOT) not in ended.out


@pytest.mark.processes
def test_a_module_that_does_not_exist_is_refused(refused):
    assert "--import must name a module that can be imported, found 'nowhere'" in refused(
        "check", "--import", "nowhere"
    )


def test_a_device_that_the_machine_lacks_is_refused():
    with pytest.raises(check.UsageError, match=r"--device must be one of cpu.* on this machine, found 'cuda:99'"):
        check_parts.take_device("cuda:99", rank=0)


@pytest.mark.parametrize("bits", WIDTHS.values())
def test_an_exchange_fails_on_a_device_that_spoils_its_messages(monkeypatch, bits):
    assert check_parts.exchange(torch.device("cpu"), bits) == "the same as on the CPU"
    encode, calls = AutoCodec.encode, []

    def spoil(codec, number, snapshot, message):
        encode(codec, number, snapshot, message)
        calls.append(number)
        if len(calls) > 4:  # the CPU's result is made first
            message[-len(message) // 10 :] = 0

    monkeypatch.setattr(AutoCodec, "encode", spoil)
    with pytest.raises(RuntimeError, match="differs from the CPU's result"):
        check_parts.exchange(torch.device("cpu"), bits)


def test_an_error_names_neither_the_user_nor_the_machine(monkeypatch):
    monkeypatch.setattr(getpass, "getuser", lambda: "ada")
    monkeypatch.setattr(socket, "gethostname", lambda: "lab-7.example.org")
    text = 'File "C:\\Users\\ada\\adam.py": lab-7 cannot write /tmp/torchinductor_ada on lab-7.example.org'
    assert check.without_names(text) == 'File "adam.py": HOST cannot write /tmp/torchinductor_USER on HOST'
