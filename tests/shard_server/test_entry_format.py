"""Entries arrive as they were sent, or not at all."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from etcdmeta.errors import PointsRefused
from etcdmeta.shard_server.engine import Entry
from etcdmeta.shard_server.entry_format import decode_entries, encode_entries


@given(st.lists(st.builds(Entry, st.integers(-(2**63), 2**63 - 1), st.text(), st.binary()), max_size=4))
def test_entries_arrive_unchanged(entries):
    assert decode_entries(encode_entries(entries)) == entries


def test_a_cut_entry_is_refused():
    body = encode_entries([Entry(5, "größe", b"data")])
    for length in range(1, len(body)):
        with pytest.raises(PointsRefused):
            decode_entries(body[:length])
