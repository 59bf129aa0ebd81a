"""Stands in for gloo among the processes of a machine, so that a group waits on the virtual clock."""

from collections import defaultdict

import torch

from lightning_decgan.engine import gradients
from tests.simulation import kernel

POLL_SECONDS, CONNECT_SECONDS = 0.25, 60.0
_stores = defaultdict(dict)  # the members of each group, by their ranks


class Backend:
    """Has the methods of `LocalBackend`."""

    name = "gloo"
    is_idle = True

    def __init__(self, file, rank, size, gpu=None):
        self._process, self._members, self._size = kernel.getcurrent().process, _stores[file], size
        self._posted, self._calls, self._news = {}, 0, kernel.Signal()
        self._members[rank] = self
        deadline = self._process.kernel.now + CONNECT_SECONDS

        def check():
            if self._process.kernel.now > deadline:
                raise RuntimeError("Wait timeout")

        self.all_gather(torch.empty(0), check)

    def device_for(self, tensor):
        return torch.device("cpu")

    def all_gather(self, own, check):
        number, members = self._calls, self._members
        self._calls += 1
        self._posted = {number - 1: self._posted.get(number - 1), number: own.clone()}
        for member in members.values():
            member._news.send()
        poll_at = self._process.kernel.now + POLL_SECONDS
        while sum(number in member._posted for member in members.values()) < self._size:
            if not all(member._process.is_alive or number in member._posted for member in members.values()):
                raise RuntimeError("Connection closed by peer")
            if self._process.kernel.now >= poll_at:
                check()
                poll_at = self._process.kernel.now + POLL_SECONDS
            else:
                self._news.wait(poll_at - self._process.kernel.now)
        gathered = [members[rank]._posted[number] for rank in range(self._size)]
        assert {tensor.shape for tensor in gathered} == {own.shape}, "the members have made different calls"
        return gathered

    def sum(self, flat, check):
        flat.copy_(sum(self.all_gather(flat, check)))

    def broadcast(self, flat, source, check):
        flat.copy_(self.all_gather(flat, check)[source])

    def drain(self):
        return self.is_idle

    def close(self):
        pass


def call_back_after_backward():
    """Let a group average its gradients when autograd has returned. Its engine cannot switch between processes."""
    queued, backward = [], torch.autograd.backward

    def backward_then_call_back(*arguments, **options):
        backward(*arguments, **options)
        if torch._C._current_graph_task_id() < 0:  # otherwise this pass is a part of another
            for callback in [queued.pop(0) for _ in queued[:]]:
                callback()

    torch.autograd.backward, gradients.after_backward = backward_then_call_back, queued.append
