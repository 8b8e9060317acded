"""Selections and queries. Of three nodes, the one that does not own the shard gets all requests."""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import cycle, islice
from operator import methodcaller
from urllib.parse import urlencode

import pyarrow as pa

from etcdmeta.node.data.batches import NO_ROWS
from etcdmeta.node.data.queries import ShardQuery
from etcdmeta.node.data.selection import Selection
from etcdmeta.reference.aggregates import Aggregation
from etcdmeta.reference.parquet import ParquetStorage
from tests.benchmarks.ingest import loads, side_by_side
from tests.benchmarks.ingest.baselines import Influxd, choose_baselines
from tests.benchmarks.ingest.client import DATABASE, ask, read_all
from tests.benchmarks.ingest.readers import MEAN_PARAMETERS, Mean, Scope, spell_parameters
from tests.benchmarks.ingest.side_by_side import Question, SideBySide, check_same_rows, start_side_by_side
from tests.benchmarks.ingest.traffic import count_bytes
from tests.benchmarks.ingest.tsbs import INTERVAL, START
from tests.benchmarks.measure import Pair, Result, Scale, ratio, seconds

MINUTE = 60 * 10**9
MEAN = Aggregation(every=MINUTE, functions=("mean",))


def run_regular(scale: Scale) -> Iterator[Result]:
    with start_side_by_side(loads.prepare_regular(scale), [Influxd], scale.rounds) as servers:
        yield from compare_dashboard(servers)
        check_no_report_is_missing(servers)
        yield compare_with_storage(servers)
        yield from compare_bytes(servers)
        yield compare_with_writing(servers)


def run_fleet(scale: Scale) -> Iterator[Result]:
    with start_side_by_side(loads.prepare_fleet(scale), [Influxd], scale.rounds) as servers:
        yield from compare_dashboard(servers)
        yield from servers.compare_writing()
        yield compare_disk(servers)


def run_many_series(scale: Scale) -> Iterator[Result]:
    load = loads.prepare_many_series(scale)
    one_series = (_select(Scope(load.end, tags=tags)) for tags in load.draw_hosts())
    racks = cycle(range(loads.count_racks(scale)))
    one_rack = (_select(Scope(load.end, tags={"rack": str(rack)})) for rack in racks)
    title = "one series by its ten tags"
    with start_side_by_side(load, choose_baselines(), scale.rounds) as servers:
        yield from servers.compare_writing()
        yield servers.time_first_read(title, one_series)
        yield from servers.compare(title, one_series)
        yield from servers.compare(f"{loads.HOSTS_PER_RACK} series by one tag", one_rack)
        for amount, tag in {"few": "region", "many": "hostname"}.items():
            lists = (methodcaller("list_tag_values", scope, tag) for scope in servers.vary_whole_range())
            yield from servers.compare(f"the {amount} values of the tag {tag}", lists)
        yield servers.time_after_restarts(title, one_series)


def compare_dashboard(servers: SideBySide) -> Iterator[Result]:
    load = servers.load
    # All questions draw from these hosts, so that none finds the rows of an earlier one in a cache.
    hosts = ({load.host_tag: tags[load.host_tag]} for tags in load.draw_hosts())

    def select_hosts(start: int) -> Iterator[Question]:
        return (_select(Scope(start=start, end=load.end, measurements=load.measurements, tags=tags)) for tags in hosts)

    means = (methodcaller("average_minutes", scope) for scope in servers.vary_whole_range())
    yield servers.time_first_read("one host", select_hosts(START))
    yield from servers.compare("one host", select_hosts(START))
    yield from servers.compare("its last five minutes", select_hosts(load.end - 5 * MINUTE))
    yield from servers.compare("the mean of a field for each minute", means)
    yield servers.time_after_restarts("one host", select_hosts(START))


def check_no_report_is_missing(servers: SideBySide) -> None:
    """The times of the regular load are known, so this check needs no other database."""
    values = servers.reader.read_points(_scope_of_first_host(servers)).rows
    times = [value.time for value in values if value.field == loads.FIELD]
    assert times == list(range(START, servers.load.end, INTERVAL))


def compare_disk(servers: SideBySide) -> Result:
    """Call it after the reads, so that it counts any files that they have added."""
    what, setting = "bytes on disk for a value, the larger copy ÷ influxd", f"{servers.load.title}, 1 round"
    ours = max(servers.nodes.count_disk_bytes()) / servers.load.values
    influxd = servers.peers.get(Influxd)
    return ratio(what, setting, [Pair(ours, influxd and influxd.writing.bytes_per_value)], unit="B")


def compare_with_storage(servers: SideBySide) -> Result:
    alone = _prepare_average_in_storage(servers)
    expected = [Mean(row["time"], row["mean"]) for row in MEAN.combine(alone()).to_pylist()]
    pairs = []
    for scope in islice(servers.vary_whole_range(), side_by_side.WARM_UP_ROUNDS + servers.rounds):
        answer = servers.reader.average_minutes(scope)
        check_same_rows(answer.rows, expected, "the means of the nodes and of the storage")
        pairs.append(Pair(answer.milliseconds, 1000 * seconds(alone)))
    what = "the mean through the cluster ÷ the storage alone"
    return ratio(what, servers.load.title, pairs[-servers.rounds :], unit="ms")


def compare_bytes(servers: SideBySide) -> Iterator[Result]:
    host = urlencode(spell_parameters(_scope_of_first_host(servers)))
    means = urlencode(spell_parameters(Scope(servers.load.end)) | MEAN_PARAMETERS)
    paths = {
        "one host's points as lines": f"/read?{host}",
        "one host's points as Arrow": f"/read?{host}&format=arrow",
        "the means as JSON": f"/aggregate?{means}",
        "the means as Arrow": f"/aggregate?{means}&format=arrow",
    }
    owners = [node.host for node in servers.nodes.find_owners()]
    for title, path in paths.items():
        what, setting = f"bytes between nodes ÷ {title}", f"{servers.load.title}, 1 round"
        request = partial(ask, servers.reader.address, f"{path}&db={DATABASE}")
        moved = count_bytes(owners, request)
        if moved is None:
            yield Result(what, setting, None, "×")
        else:
            yield ratio(what, setting, [Pair(moved, len(request()))], unit="B")


def compare_with_writing(servers: SideBySide) -> Result:
    thousands = servers.load.values / 1000
    read = partial(read_all, servers.reader.address, servers.load.values)
    pairs = [Pair(thousands / seconds(read), servers.writing.thousands_per_second) for _ in range(servers.rounds)]
    what = "values a second, reading all as Arrow ÷ writing"
    return ratio(what, servers.load.title, pairs, unit="k/s")


def _select(scope: Scope) -> Question:
    return methodcaller("read_points", scope)


def _scope_of_first_host(servers: SideBySide) -> Scope:
    return Scope(servers.load.end, tags={"hostname": "host_0"})


def _prepare_average_in_storage(servers: SideBySide) -> Callable[[], pa.Table]:
    """The function runs in this process, on the files of an owner."""
    folder = servers.nodes.find_copies()[0]
    query = ShardQuery(
        request=MEAN.encode(),
        start=START,
        end=servers.load.end,
        selection=Selection("cpu", fields=loads.FIELD),
        rows=pa.RecordBatchReader.from_stream(NO_ROWS),
        shard_id=int(folder.name),
    )
    return partial(ParquetStorage(folder.parent).answer_query, query)
