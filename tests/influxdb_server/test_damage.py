"""The reader accepts and refuses the same damaged files as a real server of version 1.6, and reads the same data."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable

import pytest

from etcdmeta.influxdb import Rule, SourceUnreadable, decode, read_metadata
from tests.influxdb.damage import mutate, read_originals
from tests.influxdb_server.server import InfluxServer, ServerDidNotStart
from tests.influxdb_server.stored_data import fetch_data, to_comparable

pytestmark = pytest.mark.xdist_group("influxdb-server")

MUTATIONS = int(os.environ.get("ETCDMETA_MUTATIONS", "60"))
"""Each mutation starts a server. 3,000 were tried once. ``--seed N`` tries others."""


@pytest.mark.long
@pytest.mark.soak
def test_damaged_files_are_read_like_a_real_server_reads_them(
    start_server: Callable[..., InfluxServer], seed: int
) -> None:
    """Only the encoding matters here. Version 1.6 does not check the content."""
    files = read_originals()
    accepted: Counter[bool] = Counter()
    for number in range(MUTATIONS):
        what, blob = mutate(number, seed, files)
        try:
            ours = decode(blob)
        except SourceUnreadable as invalid:
            print(f"mutation {number} ({what}): {invalid}")
            with pytest.raises(ServerDidNotStart, match=r"proto: |unexpected EOF"):
                start_server(meta=blob)
            accepted[False] += 1
            continue
        try:
            server = start_server(meta=blob)
        except ServerDidNotStart:
            # The only difference: InfluxDB refuses numbers of more than 64 bits. Protobuf's runtime truncates them, and
            # so does etcdmeta. An import lists them, and refuses them with --strict.
            assert read_metadata(blob, now=1)[1].counts[Rule.ODD_ENCODING], what
            continue
        assert to_comparable(fetch_data(server)) == to_comparable(ours), f"mutation {number} ({what})"
        server.stop()
        accepted[True] += 1
    print(accepted)
    assert accepted[True]
    assert accepted[False]
