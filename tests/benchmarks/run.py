"""Runs the benchmarks and prints the results."""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from tests.benchmarks import (
    agents,
    applying,
    catching_up,
    cold_start,
    commands,
    custom_records,
    deadlines,
    delivery,
    importing,
    influxdb,
    large_rows,
    memory_gc,
    new_groups,
    node_selectors,
    overload,
    planning,
    reads,
    routing,
    shard_server,
    shards,
    snapshot,
    startup,
    writes,
)
from tests.benchmarks.ingest import deletions, last_value, queries, query_memory, series_memory, write_rate
from tests.benchmarks.ingest import goals as ingest
from tests.benchmarks.many_agents import goals as many_agents
from tests.benchmarks.measure import FULL, QUICK, Result, Scale
from tests.benchmarks.old_shards import blocks, dashboard, dead_hosts, disorder, many_series, moves, scans, week
from tests.benchmarks.old_shards import goals as old_shards
from tests.benchmarks.report import as_json, as_line, as_markdown
from tests.benchmarks.small_writes import fleet_pace, many_files
from tests.benchmarks.small_writes import goals as small_writes

BENCHMARKS: dict[str, Callable[[Scale], Iterator[Result]]] = {
    "commands": commands.run,
    "custom_records": custom_records.run,
    "deadlines": deadlines.run,
    "delivery": delivery.run,
    "cold_start": cold_start.run,
    "snapshot": snapshot.run,
    "routing": routing.run,
    "writes": writes.run,
    "ingest": ingest.run,
    "small_writes": small_writes.run,
    "fleet_pace": fleet_pace.run,
    "many_files": many_files.run,
    "queries": queries.run_regular,
    "fleet_queries": queries.run_fleet,
    "series_queries": queries.run_many_series,
    "last_value": last_value.run,
    "write_rate": write_rate.run_regular,
    "fleet_write_rate": write_rate.run_fleet,
    "series_memory": series_memory.run_one_shard,
    "shards_memory": series_memory.run_many_shards,
    "query_memory": query_memory.run,
    "deletions": deletions.run,
    "catching_up": catching_up.run,
    "old_shards": old_shards.run_catching_up,
    "old_shards_duckdb": old_shards.run_duckdb,
    "old_shards_writing": old_shards.run_writing,
    "old_shards_rolling": old_shards.run_rolling_restart,
    "old_shards_blocks": blocks.run,
    "old_shards_scans": scans.run,
    "old_shards_moves": moves.run,
    "old_shards_dashboard": dashboard.run,
    "old_shards_series": many_series.run,
    "old_shards_deletions": dead_hosts.run,
    "old_shards_late_hosts": disorder.run_late_hosts,
    "old_shards_old_deletion": disorder.run_old_deletion,
    "old_shards_week": week.run,
    "large_rows": large_rows.run,
    "shard_server_copy": shard_server.run_copy,
    "shard_server_writes": shard_server.run_writes,
    "overload": overload.run,
    "memory_gc": memory_gc.run,
    "startup": startup.run,
    "shards": shards.run,
    "scattered": shards.run_scattered,
    "sized": shards.run_sizes,
    "reads": reads.run,
    "agents": agents.run,
    "many_agents": many_agents.run,
    "new_groups": new_groups.run,
    "planning": planning.run,
    "node_selectors": node_selectors.run,
    "applying": applying.run,
    "influxdb": influxdb.run,
    "importing": importing.run,
}


def measure(scale: Scale, only: Sequence[str] = ()) -> Iterator[Result]:
    """Runs the named benchmarks, and yields their results. By default it leaves out the week, which takes hours."""
    for name in only or [name for name in BENCHMARKS if name != "old_shards_week"]:
        yield from BENCHMARKS[name](scale)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench", description=(__doc__ or "").strip())
    parser.add_argument("--quick", action="store_true", help="use a tenth of the groups and fewer rounds")
    parser.add_argument(
        "--only",
        action="append",
        choices=sorted(BENCHMARKS),
        help="run only this benchmark; can be given several times",
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results as JSON")
    parser.add_argument(
        "--rounds",
        type=int,
        metavar="N",
        help=f"number of rounds (default: {FULL.rounds}, or {QUICK.rounds} with --quick)",
    )
    parser.add_argument(
        "--size",
        type=int,
        metavar="N",
        help="number of groups; for shards, scattered and sized, of shards; for catching_up, a tenth of the rows; "
        "for ingest, deletions, last_value, *queries and *write_rate, a twentieth of the points; "
        "for series_memory and shards_memory, a twentieth of the series; for query_memory, a tenth of the groups; "
        "for shard_server_copy, 100,000 stands for 1 GB; "
        "for small_writes, the most connections; for old_shards*, 100,000 stands for 12 hours",
    )
    options = parser.parse_args(arguments)
    scale = QUICK if options.quick else FULL
    if options.rounds:
        scale = replace(scale, rounds=options.rounds)
    if options.size:
        scale = replace(scale, groups=options.size)
    results = []
    for result in measure(scale, options.only or ()):
        results.append(result)
        print(as_line(result), file=sys.stderr)
    if options.json:
        options.json.write_text(json.dumps(as_json(results, scale), indent=2, ensure_ascii=False) + "\n")
    print(as_markdown(results, scale), end="")
