"""Entries arrive as they were sent, or not at all."""

import gc
import sys
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from etcdmeta.errors import PointsRefused
from etcdmeta.shard_server import Entry
from etcdmeta.shard_server.entries import check_entries, count_bytes, cut_into_batches, decode_entries, encode_entries

ENTRIES = st.builds(Entry, st.integers(-(2**63), 2**63 - 1), st.text(), st.binary())


@given(st.lists(ENTRIES, max_size=4))
def test_entries_arrive_unchanged(entries):
    decoded = decode_entries(encode_entries(entries))
    assert [(entry.time, entry.series, entry.data) for entry in decoded] == entries


def test_a_body_with_another_length_is_refused():
    body = encode_entries([Entry(5, "größe", b"data")])
    for wrong in [*(body[:length] for length in range(len(body))), body + b"!", b"\xff" * 40]:
        with pytest.raises(PointsRefused):
            decode_entries(wrong)


@given(st.lists(ENTRIES, max_size=12))
def test_a_batch_ends_with_the_entry_that_fills_it(entries):
    with patch.multiple("etcdmeta.shard_server.entries", BATCH_ENTRIES=3, BATCH_BYTES=10):
        batches = cut_into_batches(entries)
    assert [entry for batch in batches for entry in batch] == entries
    assert all(0 < len(batch) <= 3 and count_bytes(batch[:-1]) < 10 for batch in batches)
    assert all(len(batch) == 3 or count_bytes(batch) >= 10 for batch in batches[:-1])


def test_no_python_code_runs_for_each_entry():
    entries, lines = [Entry(number, "größe", b"data") for number in range(5000)], []

    def trace(*_):
        lines.append(None)
        return trace

    previous = sys.gettrace()
    gc.disable()  # A collection would run the code of other tests' finalizers.
    sys.settrace(trace)
    try:
        check_entries(entries)
        (batch,) = cut_into_batches(entries)
        decoded = decode_entries(encode_entries(batch))
    finally:
        sys.settrace(previous)
        gc.enable()
    assert decoded == entries
    assert len(lines) < 500
