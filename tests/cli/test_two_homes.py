"""What `decgan run` tells friends at the command line: private addresses, and flags in the wrong place."""

import errno
from unittest.mock import Mock

import pytest

from lightning_decgan.launch.invitation import WrongKey, explain_failed_call

JOIN = "127.0.0.1:7117/the-key-of-this-run"


@pytest.fixture(autouse=True)
def started(tmp_path, monkeypatch):
    """The commands of the workers, which are not really started."""
    commands = []
    (tmp_path / "script.py").write_text("")
    monkeypatch.setattr(
        "lightning_decgan.cli.commands.run.Supervisor",
        lambda command, *_: commands.append(command) or Mock(wait=lambda _: 0),
    )
    monkeypatch.setattr("lightning_decgan.cli.agent.inviting.own_address", lambda: "192.168.1.2")
    return commands


def test_the_first_machine_says_that_its_address_is_private_unless_the_user_has_chosen_it(decgan, tmp_path):
    out = decgan("run", "script.py", cwd=tmp_path).out
    assert all(text in out for text in ("192.168.1.2 is a private address", "ssh -N -R", "Tailscale or WireGuard"))
    assert "private" not in decgan("run", "--address", "10.0.0.1", "script.py", cwd=tmp_path).out


@pytest.mark.parametrize(
    "error", [TimeoutError(), ConnectionRefusedError(), OSError(errno.ENETUNREACH, "Network is unreachable")]
)
def test_a_friend_who_calls_a_private_address_in_vain_is_told_what_to_do(error):
    text = explain_failed_call(error, "192.168.1.2", 7200)
    assert "192.168.1.2 is a private address" in text
    assert "ssh -N -R 7200:localhost:7200 SERVER" in text
    assert "ssh" not in explain_failed_call(error, "192.168.1.2", 7200, is_final=False), "the first may only be late"
    assert "private" not in explain_failed_call(error, "203.0.113.5", 7200)
    assert "private" not in explain_failed_call(error, "192.168.1.2", 7200, meets=True), "a cluster has such addresses"


def test_a_wrong_key_is_not_blamed_on_a_private_address():
    assert "private" not in explain_failed_call(WrongKey(), "192.168.1.2", 7117)


@pytest.mark.parametrize(
    ("line", "right"),
    [
        (f"script.py --join {JOIN}", "--join ADDRESS:PORT/KEY script.py"),
        (f"script.py --epochs 3 --join={JOIN}", "--join ADDRESS:PORT/KEY script.py"),
        (f"-m package.train --join {JOIN}", "--join ADDRESS:PORT/KEY -m package.train"),
        ("script.py --max-mbit 5", "--max-mbit MBIT script.py"),
        ("script.py --min-workers 2", "--min-workers N script.py"),
        ("script.py --pace equal", "--pace PACE script.py"),
        ("train data=digits --workers 2", "--workers N train"),
    ],
)
def test_a_flag_behind_the_script_is_told_its_place(refused, line, right):
    text = refused("run", *line.split())
    assert text.endswith(f": decgan run {right} ...")
    assert "the-key" not in text


@pytest.mark.parametrize(
    ("source", "before", "behind"),
    [
        ("", "", "--workers 8 --port 6006 --join inner --pace 0.5"),
        ("parser.add_argument('--join')", "", "--join database:5432"),
        ("def main(min_workers: int): ...", "", "--min-workers 2"),
        ("from options import parser", "--min-workers 1", "--min-workers 2"),
    ],
)
def test_a_script_gets_its_own_flags_of_the_same_names(decgan, tmp_path, started, source, before, behind):
    (tmp_path / "script.py").write_text(source)
    assert decgan("run", *before.split(), "script.py", *behind.split(), cwd=tmp_path).code == 0
    assert started[0][2:] == behind.split()
