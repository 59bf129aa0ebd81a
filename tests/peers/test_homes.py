"""What the workers of `decgan run` log: where to join, who was refused, other scripts, and their progress."""

import asyncio
import socket
import sys
import threading
import time
from dataclasses import replace

import numpy as np
import pytest
import torch
from lightning.pytorch import Trainer
from lightning.pytorch.demos.boring_classes import BoringModel

from lightning_decgan.peers.membership.members import CLOSED, Endpoint, Row, State, View
from lightning_decgan.peers.membership.tables import encode
from lightning_decgan.peers.rendezvous import progress
from lightning_decgan.peers.rendezvous.entrance import Entrance
from lightning_decgan.peers.rendezvous.script import digest_script, warn_of_other_script
from lightning_decgan.peers.transport import dial, refusals
from lightning_decgan.peers.transport.link import Lane
from lightning_decgan.peers.transport.mesh import Mesh
from lightning_decgan.peers.transport.place import Place
from lightning_decgan.peers.transport.security import Key
from lightning_decgan.strategy.outputs.progress import TrainerDetails
from tests.peers.processes import KEY
from tests.peers.stranger import guess


def worker(number, host, address="192.168.1.2", **fields):
    return Row(number + 1, number, State.ACTIVE, endpoint=Endpoint(address, 7117 + number, host, host), **fields)


ANNA = worker(0, "anna", "203.0.113.5")
BEN, CLARA = (worker(number, host, status={"is_behind_router": True}) for number, host in ((1, "ben"), (2, "clara")))


def logged_by(own, views, caplog):
    entrance, known = Entrance(ANNA.endpoint[:2]), [row for view in views for row in view]
    for active in views:
        entrance.follow(own, active, known)
    return caplog.messages


@pytest.mark.parametrize(
    ("ben", "clara"),
    [(BEN, CLARA), (replace(BEN, status={}, apart=(CLARA.name,)), replace(CLARA, status={}, apart=(BEN.name,)))],
    ids=["routers", "firewalls"],
)
def test_when_the_only_reachable_machine_dies_no_address_is_printed(ben, clara, caplog):
    again = replace(ANNA, name=9, number=3)
    gone, back = logged_by(ben, [[ANNA, ben, clara], [ben, clara], [ben], [ben, again]], caplog)
    assert "anna (worker 0) is gone or cut off" in gone
    assert "with the old key" in gone
    assert "192.168" not in gone
    assert back == "the run can be reached again, on anna"


@pytest.mark.parametrize(("address", "who"), [("203.0.113.9", "others"), ("10.0.0.9", "machines of the same network")])
def test_the_new_address_is_that_of_a_machine_that_can_be_reached(address, who, caplog):
    server = worker(2, "server", address)
    *lines, if_moved = logged_by(BEN, [[ANNA, BEN, server], [BEN, server]], caplog)
    assert lines == [f"{who} can join from now on by: decgan run --join {address}:7119/KEY ..."]
    assert "--join NEW_ADDRESS:7117/KEY" in if_moved


@pytest.mark.parametrize("own", [ANNA, BEN])
def test_both_sides_of_a_lost_connection_say_what_to_type_if_the_address_has_changed(own, caplog):
    (line,) = logged_by(own, [[ANNA, BEN], [own], [own]], caplog)
    assert "decgan run --join NEW_ADDRESS:7117/KEY" in line


def wait_until(ready):
    until = time.perf_counter() + 60
    while not ready():
        assert time.perf_counter() < until
        time.sleep(0.01)


@pytest.fixture
def first():
    mesh = Mesh(Place(-1, 0, [], {Key.SECRET: KEY}, 0, "127.0.0.1"))
    yield mesh
    mesh.close()


def test_a_closed_connection_to_another_machine_is_not_taken_for_the_end_of_its_process(first, monkeypatch):
    monkeypatch.setattr("lightning_decgan.peers.transport.mesh.machine_name", lambda: "another machine")
    friend = Mesh(Place(-1, 0, [first.members.own.endpoint[:2]], {Key.SECRET: KEY}), timeout=5.0)
    name = first.members.own.name
    wait_until(lambda: name in friend.links)

    async def refuse(*_):
        raise ConnectionRefusedError

    monkeypatch.setattr(dial, "call", refuse)  # as a server does whose tunnel has ended
    friend.later(0.0, friend.links[name].writer.transport.abort)
    wait_until(lambda: name in friend.members.lost)
    assert friend.members.lost[name].reason == CLOSED
    friend.close()


@pytest.mark.parametrize(("seen_at", "is_behind_router"), [("203.0.113.7", True), ("127.0.0.1", False)])
def test_a_machine_that_is_seen_at_another_address_is_behind_a_router(first, monkeypatch, seen_at, is_behind_router):
    monkeypatch.setattr("lightning_decgan.peers.transport.switchboard.is_private", lambda address: True)
    monkeypatch.setattr(dial, "address_of_caller", lambda writer: seen_at)
    friend = Mesh(Place(-1, 0, [first.members.own.endpoint[:2]], {Key.SECRET: KEY}))
    wait_until(lambda: friend.members.own.endpoint.address)
    assert friend.members.own.status.get("is_behind_router", False) == is_behind_router
    friend.close()


def test_a_friend_who_mistypes_the_key_again_and_again_costs_one_line(first, caplog):
    for key in ("a typo", "a typo", "another typo"):
        with pytest.raises(dial.FAILURES):
            asyncio.run(dial.call(*first.members.own.endpoint[:2], Key.SECRET, key, {}))
    wait_until(lambda: first.board.door.refusals.log() or caplog.messages)
    assert caplog.messages == [
        "a caller on this machine or through a tunnel was refused: it has not shown this run's key"
    ]


def test_a_caller_that_has_waited_in_vain_is_not_said_to_lack_the_key(first, caplog):
    with first.changed:  # this stops the mesh's thread, as if its process slept
        first.later(0.0, lambda: None)
        with socket.create_connection(first.members.own.endpoint[:2]) as caller:
            caller.sendall(guess(KEY))
    wait_until(lambda: first.board.door._guesses_expire and not first.board.door._strangers)
    first.board.door.refusals.log()
    assert caplog.messages == []


def test_asyncio_says_nothing_when_a_worker_dies_before_a_large_message(first, caplog, monkeypatch):
    # In older Pythons TLS does not notice at once that the connection below it has ended.
    monkeypatch.setattr(asyncio.sslproto._SSLProtocolTransport, "is_closing", lambda transport: transport._closed)

    async def call_and_wait():
        link, _ = await dial.call(*first.members.own.endpoint[:2], Key.SECRET, KEY, greeting)
        while BEN.name not in first.links:
            await asyncio.sleep(0.01)
        has_begun, has_died, sent = threading.Event(), threading.Event(), threading.Event()

        def send():  # the worker dies while the mesh's thread is busy, so that it writes before it reads
            has_begun.set()
            has_died.wait(60)
            first.links[BEN.name].post({}, np.zeros(1 << 24, np.uint8), Lane.BULK, sent)

        first.later(0.0, send)
        has_begun.wait(60)
        link.writer.transport.abort()
        await asyncio.sleep(0.05)
        has_died.set()
        assert sent.wait(60)

    greeting = {"table": encode([(BEN, 0.0)]), "workers": 0, "to": 0}
    asyncio.run(call_and_wait())
    assert [record.message for record in caplog.records if record.name == "asyncio"] == []


def test_many_strangers_neither_fill_the_log_nor_hide_a_friend(caplog, monkeypatch):
    refused = refusals.Refusals()
    for number in range(200):
        refused.note(f"a caller at 203.0.113.{number}", "it has no key", has_key=False)
        refused.log()
    refused.note("a worker on ben", "it has other code")
    monkeypatch.setattr(refusals, "_PERIOD_SECONDS", 0.0)  # an hour later
    refused.note("a caller at 203.0.113.7", "it has no key", has_key=False)
    refused.log()
    assert len(caplog.messages) == 7
    assert caplog.messages[4].endswith("(at most 5 such lines are logged in an hour)")
    assert caplog.messages[5] == "a worker on ben was refused: it has other code"


@pytest.mark.parametrize(("text", "warnings"), [(b"MARGIN = 2\n", 1), (b"MARGIN = 1\r\n", 0)], ids=["constant", "CRLF"])
def test_a_machine_with_another_script_is_warned_once(tmp_path, monkeypatch, caplog, text, warnings):
    script, rows = tmp_path / "train.py", []
    monkeypatch.setattr(sys.modules["__main__"], "__file__", str(script), raising=False)
    for row, content in ((BEN, text), (ANNA, b"MARGIN = 1\n")):
        script.write_bytes(content)
        rows.append(replace(row, status={"script": digest_script()}))
    for _ in range(2):  # workers
        warn_of_other_script(*rows, tmp_path / "warned")
    assert [line.partition(". ")[0] for line in caplog.messages] == [
        "train.py differs from the script on anna"
    ] * warnings


@pytest.mark.parametrize(
    ("limit", "logged", "line"),
    [
        (
            {"max_steps": 8},
            {"lr": {}, "d_loss": {}, "acc": {"prog_bar": True}},
            "(50 %), workers: 2, acc: 0.25, d_loss: 0.25",
        ),
        ({"max_epochs": 4}, {"loss": {"on_epoch": True}}, "(25 %), workers: 2, loss_step: 0.25"),
        ({"max_epochs": 1}, {"error": {}}, "(100 %), workers: 2, error: 0.25"),
        (  # both would take 101 columns
            {"max_epochs": 1},
            {"a" * 29: {}, "b" * 30: {}},
            f"(100 %), workers: 2, {'a' * 29}: 0.25",
        ),
    ],
)
def test_a_machine_without_a_bar_logs_its_progress_and_what_the_script_logs(monkeypatch, caplog, limit, logged, line):
    shown, own = progress.Progress(), replace(BEN, step=4)

    class Model(BoringModel):
        def training_step(self, batch, batch_idx):
            for name, options in logged.items():
                self.log(name, torch.tensor(0.25), **options)
            return super().training_step(batch, batch_idx)

        def on_train_epoch_end(self):
            for seconds in (3600.0, 0.0, 0.0):  # too early, due, and nothing new
                monkeypatch.setattr(progress, "_LINE_SECONDS", seconds)
                shown.follow(own, View((0, 1), {0: ANNA, 1: own}))

    off = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    trainer = Trainer(accelerator="cpu", limit_train_batches=4, limit_val_batches=0, **off, **limit)
    shown.details = TrainerDetails(trainer)
    trainer.fit(Model())
    assert [each for each in caplog.messages if each.startswith("step")] == [f"step 4 {line}"]
