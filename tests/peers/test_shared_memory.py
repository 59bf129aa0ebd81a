"""Large swaps between the workers of one machine pass through shared memory. The workers are threads of one process."""

import errno
import math
import os
import stat
from concurrent.futures import ThreadPoolExecutor
from secrets import token_hex
from types import SimpleNamespace

import pytest
import torch

from lightning_decgan.peers.protocols import shared_memory
from lightning_decgan.peers.rendezvous.meeting import meet
from lightning_decgan.peers.transport.link import Lane
from lightning_decgan.peers.transport.place import Place

SECONDS, SIZE = 60.0, 1_000_000
_MARK = "of-this-test-"


@pytest.fixture
def pair(request, monkeypatch):
    monkeypatch.setattr(shared_memory, "_ANSWER_SECONDS", SECONDS)
    monkeypatch.setattr(shared_memory, "secrets", SimpleNamespace(token_hex=lambda size: _MARK + token_hex(size)))
    places = [Place.on_this_machine(worker, 2, f"{request.node.name} {os.getpid()}") for worker in range(2)]
    with ThreadPoolExecutor() as pool:
        both = [*pool.map(lambda place: meet(place, SECONDS, SECONDS), places)]
    yield both
    monkeypatch.setattr("lightning_decgan.peers.transport.mesh.TICK_SECONDS", 0.02)  # closing takes one tick
    for peers in both:
        peers.swaps.memory.free()
    settle(both)
    for peers in both:
        peers.mesh.close()
    assert not open_files()


def settle(pair):
    """Return when each worker has handled all that the other has sent."""
    for peers in (*pair, *pair):
        assert peers.mesh.ask(1 - peers.mesh.worker, "ping", None, SECONDS, Lane.BULK)


def swap(pair, number, size_bytes=SIZE):
    """Let worker w send bytes of the value 2 * number + w; returns what each has received."""
    for worker, peers in enumerate(pair):
        assert peers.swaps.begin(number, [1 - worker])
        peers.swaps.post(1 - worker, [], torch.full((size_bytes,), 2 * number + worker, dtype=torch.uint8))
    return [peers.swaps.take(1 - worker).payload for worker, peers in enumerate(pair)]


def values(payloads):
    return [payload.unique().tolist() for payload in payloads]


def open_files():
    """Return the descriptors of the segments that this test has made, by the segments' names."""
    paths = [f"/proc/self/fd/{descriptor}" for descriptor in os.listdir("/proc/self/fd")]
    targets = {os.readlink(path): path for path in paths if os.path.lexists(path)}
    return {target: path for target, path in targets.items() if target.startswith(f"/memfd:decgan-{_MARK}")}


def test_only_a_reference_crosses_the_link_and_the_memory_is_used_again(pair):
    for number in range(5):
        assert values(swap(pair, number)) == [[2 * number + 1], [2 * number]]
        settle(pair)
    assert all(peers.mesh.bytes_sent < SIZE / 10 for peers in pair)
    assert [peers.swaps.memory.bytes_lent for peers in pair] == [5 * SIZE] * 2
    assert len(open_files()) == 2
    assert {stat.S_IMODE(os.stat(path).st_mode) for path in open_files().values()} == {0o600}


def test_a_message_is_not_overwritten_while_any_view_of_it_is_left(pair):
    views = [payload[10:20] for payload in swap(pair, 0)]
    for number in range(1, 4):
        settle(pair)
        swap(pair, number)
    assert values(views) == [[1], [0]]
    assert len(open_files()) == 4


def test_a_message_that_is_written_in_place_is_not_copied_and_stays_while_its_sender_has_it(pair):
    sender, reader = (peers.swaps for peers in pair)
    payload = sender.new_payload(SIZE).fill_(7)
    for swaps, other, its in ((sender, 1, payload), (reader, 0, payload[:0].clone())):
        swaps.begin(0, [other])
        swaps.post(other, [], its)
    assert values([reader.take(0).payload]) == [[7]]
    assert len(open_files()) == 1
    settle(pair)
    sender.new_payload(SIZE).fill_(8)
    assert values([payload]) == [[7]]


def test_a_refused_swap_gives_its_memory_back(pair):
    sender, reader = (peers.swaps for peers in pair)
    reader.close()
    for number in range(3):
        sender.begin(number, [1])
        sender.post(1, [], torch.ones(SIZE, dtype=torch.uint8))
        assert sender.take(1) is None
        settle(pair)
    assert len(open_files()) == 1


def test_larger_messages_replace_the_memory_and_none_is_left_at_the_end(pair):
    for number in range(3):
        assert [*map(len, swap(pair, number, SIZE << number))] == [SIZE << number] * 2
        settle(pair)
    assert len(open_files()) == 2
    last = swap(pair, 3)
    for peers in pair:
        peers.swaps.memory.free()
    settle(pair)
    assert values(last) == [[7], [6]]
    del last
    assert not open_files()


def test_after_a_break_a_message_that_may_still_be_read_is_never_overwritten(pair):
    kept = swap(pair, 0)
    with pair[0].mesh.changed:
        pair[0].mesh.note_break(pair[1].mesh.members.own.name)
    settle(pair)
    for number in (1, 2):
        assert values(swap(pair, number)) == [[2 * number + 1], [2 * number]]
        settle(pair)
    assert values(kept) == [[1], [0]]
    del kept
    assert len(open_files()) == 2
    assert all(peers.mesh.bytes_sent < SIZE / 10 for peers in pair)


def refuse(*_):
    raise OSError(errno.ENOSPC, "refused")


@pytest.mark.parametrize("obstacle", ["another container", "another user", "no memory", "an emulated network"])
def test_workers_that_cannot_share_memory_use_the_link(pair, obstacle, monkeypatch):
    open_segment = shared_memory._open_segment
    if obstacle == "another container":  # there, the numbers name another file
        monkeypatch.setattr(shared_memory, "_open_segment", lambda pid, _, name: open_segment(pid, 1, name))
    elif obstacle == "another user":
        monkeypatch.setattr(shared_memory, "_open_segment", refuse)
    elif obstacle == "no memory":
        monkeypatch.setattr(os, "posix_fallocate", refuse)
    else:
        for peers in pair:
            peers.mesh.line = SimpleNamespace(send=lambda size_bytes: None, delays_swaps=False)
    for number in range(2):
        assert values(swap(pair, number)) == [[2 * number + 1], [2 * number]]
    assert all(peers.mesh.bytes_sent > 2 * SIZE for peers in pair)
    assert not pair[0].swaps.memory.is_shared_with(1)


def test_shared_memory_counts_as_infinitely_fast_where_the_link_would_be_measured(pair):
    pair[0].mesh.place.file, file = None, pair[0].mesh.place.file  # as under `decgan run`
    assert pair[0].swaps.measure(1) is None
    swap(pair, 0)
    assert pair[0].swaps.measure(1).bytes_a_second == math.inf
    pair[0].mesh.place.file = file


def test_each_segment_is_pinned_once_at_both_ends_and_unpinned_at_the_end(pair):
    pinned = []

    def pin(array):
        pinned.append(address := array.ctypes.data)
        return lambda: pinned.remove(address)

    for peers in pair:
        peers.swaps.memory.pin = pin
    for number in range(3):
        addresses = {payload.data_ptr() for payload in swap(pair, number)}
        settle(pair)
    assert len(pinned) == 4
    assert addresses < {*pinned}
    for peers in pair:
        peers.swaps.memory.free()
    assert not pinned


def test_a_forked_process_that_drops_a_message_does_not_give_it_back(pair, monkeypatch):
    received = swap(pair, 0)
    with monkeypatch.context() as patch:
        patch.setattr(os, "getpid", lambda: 0)
        del received
    settle(pair)
    swap(pair, 1)
    assert len(open_files()) == 4
