"""A signal may interrupt a worker anywhere, and the worker must still be able to say goodbye."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from lightning_decgan.strategy.signals.leaving import Leaving


@pytest.mark.parametrize("moment", [("__enter__", "return"), ("__exit__", "call")], ids=["taken", "to be released"])
def test_a_signal_leaves_no_lock_held(moment):
    leaving = Leaving(SimpleNamespace(trainer=SimpleNamespace(interrupted=False), is_outside=True))
    leaving.is_asked, condition = True, threading.Condition()

    def signal_at_moment(frame, event, _):
        if (frame.f_code.co_name, event) == moment:
            leaving.see_signal(frame)

    def work():
        sys.setprofile(signal_at_moment)
        try:
            with condition:
                pass
        finally:
            sys.setprofile(None)
        leaving.see_signal(sys._getframe())  # the signal is repeated

    with pytest.raises(SystemExit):
        work()
    with ThreadPoolExecutor(1) as other_thread:
        assert other_thread.submit(condition.acquire, False).result()
