"""`DecodedRecordCache`: its size is limited, and it never returns an outdated record."""

from __future__ import annotations

import threading
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from etcdmeta.model.tables import DecodedRecordCache


class CountingDecoder:
    """A decoder that counts its calls and returns a new object each time."""

    def __init__(self) -> None:
        self.calls = 0

    def __call__(self, *arguments: Any) -> tuple[Any, ...]:
        self.calls += 1
        return arguments


def row(number: int) -> tuple[int]:
    """A row that is equal to others with this number, but a new object each time."""
    return (int(str(number)),)


def test_row_is_decoded_once() -> None:
    cache, decode, one = DecodedRecordCache(), CountingDecoder(), row(1)
    model = cache.get("key", one, decode, one, 7)
    assert model == (one, 7)
    assert cache.get("key", one, decode, one, 7) is model
    assert decode.calls == 1


def test_equal_row_is_decoded_again() -> None:
    """After a restore of etcd, an equal row can have another meaning."""
    cache, decode = DecodedRecordCache(), CountingDecoder()
    first, second = row(1), row(1)
    assert first == second
    assert cache.get("key", first, decode, first) is not cache.get("key", second, decode, second)
    assert decode.calls == 2


def test_same_row_under_two_keys() -> None:
    cache, decode, one = DecodedRecordCache(), CountingDecoder(), row(1)
    assert cache.get("a", one, decode, one, "a") == (one, "a")
    assert cache.get("b", one, decode, one, "b") == (one, "b")


@pytest.mark.long
@given(st.lists(st.integers(0, 30), max_size=300), st.integers(1, 8))
def test_size_is_at_most_twice_the_limit(requested: list[int], limit: int) -> None:
    cache, decode = DecodedRecordCache(limit), CountingDecoder()
    rows = [row(number) for number in range(31)]
    for number in requested:
        assert cache.get(number, rows[number], decode, number) == (number,)
        assert cache_size(cache) <= 2 * limit
    assert decode.calls >= len(set(requested))


def cache_size(cache: DecodedRecordCache) -> int:
    return len(cache._current) + len(cache._previous)


def test_used_record_stays_during_a_scan() -> None:
    """A record that is used all the time stays in the cache, even if a scan reads all others."""
    cache, decode, hot = DecodedRecordCache(10), CountingDecoder(), row(0)
    model = cache.get("hot", hot, decode, hot)
    for number in range(1, 200):
        cache.get(number, row(number), decode, number)
        assert cache.get("hot", hot, decode, hot) is model
    assert decode.calls == 200


def test_thread_safety() -> None:
    cache, rows = DecodedRecordCache(4), [row(number) for number in range(20)]
    wrong: list[object] = []
    gate = threading.Barrier(4)

    def work(step: int) -> None:
        gate.wait(10)
        for step_number in range(3000):
            number = (step_number * step) % 20
            found = cache.get(number, rows[number], CountingDecoder(), rows[number], number)
            if found != (rows[number], number):
                wrong.append((number, found))

    threads = [threading.Thread(target=work, args=(step,)) for step in (1, 3, 7, 11)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
        assert not thread.is_alive()
    assert wrong == []
