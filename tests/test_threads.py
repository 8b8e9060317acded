"""Work in threads: limits, cancellation, the end of threads, and their replacement."""

import asyncio
import contextvars
import subprocess
import sys
import threading
from concurrent.futures import CancelledError
from unittest.mock import Mock

import pytest

from etcdmeta.threads import Threads, replace_threads, run_in_thread

TIMEOUT = 60


def test_one_thread_does_consecutive_work_and_ends_with_close():
    threads = Threads("test", 1, are_kept=True)
    (used,) = {threads.submit(threading.current_thread).result(TIMEOUT) for _ in range(20)}
    threads.close()
    threads.join()
    assert not used.is_alive()
    with pytest.raises(RuntimeError, match="closed"):
        threads.submit(print)


def test_an_idle_thread_ends_and_later_work_gets_another(monkeypatch):
    monkeypatch.setattr("etcdmeta.threads._IDLE_SECONDS", 0.0001)
    threads = Threads("test", 2)
    for _ in range(300):  # Some of these meet a thread that is about to end.
        used = threads.submit(threading.current_thread).result(TIMEOUT)
    used.join(TIMEOUT)
    assert not used.is_alive()
    assert threads.submit(len, "ab").result(TIMEOUT) == 2


def test_only_work_beyond_the_limit_waits_and_can_be_cancelled():
    threads, together, done = Threads("test", 3), threading.Barrier(4), []
    running = [threads.submit(together.wait, TIMEOUT) for _ in range(3)]
    cancelled = threads.submit(done.append, "cancelled")
    threads.cancel_waiting()
    threads.submit(done.append, "waited")
    threads.close()
    assert cancelled.cancelled()
    assert not any(future.cancelled() for future in running)
    together.wait(TIMEOUT)
    threads.join()
    assert done == ["waited"]


def test_work_has_the_context_of_its_caller_and_passes_on_any_error():
    variable = contextvars.ContextVar("variable")

    async def ask():
        variable.set("mine")
        return await run_in_thread(variable.get)

    assert asyncio.run(ask()) == "mine"
    assert isinstance(Threads("test").submit(sys.exit).exception(TIMEOUT), SystemExit)


class OwnEnd(StopIteration):
    """asyncio accepts a subclass, and would take it for the result."""


@pytest.mark.parametrize("kind", [StopIteration, OwnEnd, CancelledError, asyncio.CancelledError])
def test_an_error_that_is_a_signal_to_asyncio_arrives_as_a_failure(kind):
    async def fail():
        await asyncio.wait_for(run_in_thread(Mock(side_effect=kind)), TIMEOUT)

    with pytest.raises(RuntimeError, match=kind.__name__) as caught:
        asyncio.run(fail())
    assert isinstance(caught.value.__cause__, kind)


def test_map_runs_its_calls_together_and_keeps_their_order():
    together = threading.Barrier(3)

    def add(left, right):
        together.wait(TIMEOUT)
        return left + right

    with Threads("test") as threads:
        assert threads.map(add, "abc", "xyz") == ["ax", "by", "cz"]
    with pytest.raises(RuntimeError, match="closed"):
        threads.submit(print)


def test_a_kept_thread_keeps_its_own_context():
    threads, connection = Threads("test", 1, are_kept=True), contextvars.ContextVar("connection")
    threads.submit(connection.set, "open")
    assert threads.submit(connection.get).result(TIMEOUT) == "open"
    threads.close()


def test_a_replacement_decides_when_work_runs():
    threads, calls = Threads("test"), []

    def hold(asked, call):
        if asked is threads:
            calls.append(call)
        else:  # Agents of other tests may still run in this process.
            threading.Thread(target=call).start()

    with replace_threads(hold):
        result = threads.submit(threading.current_thread)
    assert not result.done()
    calls.pop()()
    assert result.result() is threading.current_thread()
    assert threads.submit(threading.current_thread).result(TIMEOUT) is not threading.current_thread()


@pytest.mark.long
def test_a_forked_process_has_threads_and_hanging_work_does_not_keep_a_process_alive():
    script = """if 1:
        import asyncio, os, threading
        from etcdmeta.threads import Threads, run_in_thread
        asyncio.run(run_in_thread(int))
        if os.fork():
            os.wait()
        else:
            print(asyncio.run(asyncio.wait_for(run_in_thread(len, "abc"), 20)))
        Threads("test").submit(threading.Event().wait)"""
    assert subprocess.check_output([sys.executable, "-c", script], timeout=TIMEOUT) == b"3\n"
