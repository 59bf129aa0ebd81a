"""Processes of one machine take turns. Each use of a lock opens its file anew, so threads can stand in for them."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from lightning_decgan.utils.locks import lock, try_lock


def test_the_second_user_of_a_lock_says_that_it_waits_and_then_holds_it(tmp_path):
    file, is_waiting = tmp_path / "lock", threading.Event()

    def second():
        with lock(file, on_wait=is_waiting.set), try_lock(file) as is_free:
            return is_free

    with ThreadPoolExecutor() as pool, lock(file, on_wait=pytest.fail):
        result = pool.submit(second)
        assert is_waiting.wait(30)
        assert not result.done()
    assert result.result() is False
