"""Reads one of very many series, each of which has more values than fit into a block."""

from collections.abc import Iterator
from functools import partial

from tests.benchmarks.ingest.client import wait_until_idle
from tests.benchmarks.ingest.loads import PreparedLoad
from tests.benchmarks.ingest.readers import Answer, Reader, Scope
from tests.benchmarks.ingest.side_by_side import WARM_UP_ROUNDS
from tests.benchmarks.ingest.tsbs import INTERVAL
from tests.benchmarks.measure import Result, Scale
from tests.benchmarks.old_shards.building import HOUR, OldShard
from tests.benchmarks.old_shards.dashboard import ask_all, average, compare, start_servers

VALUES = 200
_SERIES_PER_ROUND = 4


def run(scale: Scale) -> Iterator[Result]:
    shard = OldShard("Parquet", VALUES * INTERVAL / HOUR, series=scale.groups)
    first_body = next(shard.make_bodies())
    hosts = PreparedLoad(str(shard), shard.series * VALUES, [first_body]).draw_hosts()
    with start_servers(shard) as servers:
        wait_until_idle(*{pid for server in servers.values() for pid in server.pids})
        rounds = []
        for _ in range(WARM_UP_ROUNDS + scale.rounds):
            scopes = [Scope(shard.end, tags=next(hosts)) for _ in range(_SERIES_PER_ROUND)]
            rounds.append(
                average([ask_all(servers, partial(_read, scope=scope), has_exact_values=True) for scope in scopes])
            )
    return compare("one series by its ten tags", str(shard), rounds[WARM_UP_ROUNDS:])


def _read(reader: Reader, scope: Scope) -> Answer:
    answer = reader.read_points(scope)
    assert len(answer.rows) == VALUES, f"{reader} has {len(answer.rows)} values for {scope}"
    return answer
