"""Readers that ask all the time, and require that each answer is complete or is a failure."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import NamedTuple

from etcdmeta.errors import ClusterProblem, Unavailable
from tests.rigs.waiting import wait_until


class Read(NamedTuple):
    """``ask`` returns the answer or a `Failure`, or raises an error.

    ``complete``: the only right answer; None if there is none.
    """

    name: str
    ask: Callable[[], object]
    complete: object

    def run(self):
        try:
            answer = self.ask()
        except (Unavailable, ClusterProblem) as error:
            return Failure(error)
        assert isinstance(answer, Failure) or answer == self.complete, f"{self.name} is short: {answer}"
        return answer


class Failure(str):
    """The words with which a read has failed."""

    __slots__ = ()


@contextmanager
def reading(reads, pause=0.03):
    """Repeats the reads during the block."""
    has_ended = threading.Event()

    def repeat():
        for read in itertools.cycle(reads):
            read.run()
            if has_ended.wait(pause):
                return

    with ThreadPoolExecutor(1) as threads:
        repeating = threads.submit(repeat)
        try:
            yield
        finally:
            has_ended.set()
    repeating.result()


def wait_for_answers(reads, cause=None):
    """Returns when each read has been complete, or with ``cause``, when each has failed with these words."""
    for read in reads:
        answers = []

        def has_outcome(read=read, answers=answers):
            answers.append(answer := read.run())
            return (cause is not None and cause in answer) if isinstance(answer, Failure) else cause is None

        wait_until(has_outcome, lambda read=read, answers=answers: f"{read.name}: {answers[-1]}")
