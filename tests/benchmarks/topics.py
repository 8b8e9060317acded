"""The topics that `scripts/bench` can run. Each has a line in README.md."""

from collections.abc import Callable, Iterator

from tests.benchmarks import (
    agents,
    applying,
    cold_start,
    commands,
    crashes,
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
    routing,
    shard_server,
    shards,
    snapshot,
    startup,
    writes,
)
from tests.benchmarks.ingest import cases as ingest
from tests.benchmarks.ingest import deletions, last_value, queries, query_memory, series_memory
from tests.benchmarks.many_agents import cases as many_agents
from tests.benchmarks.measure import Result, Scale
from tests.benchmarks.old_shards import (
    catching_up,
    dashboard,
    dead_hosts,
    disorder,
    many_series,
    moves,
    upkeep,
    week,
    writing,
)
from tests.benchmarks.small_writes import cases as small_writes
from tests.benchmarks.small_writes import fleet_pace, many_files
from tests.benchmarks.versions import costs as versions

Topic = Callable[[Scale], Iterator[Result]]

_METADATA: dict[str, Topic] = {
    "commands": commands.run,
    "delivery": delivery.run,
    "cold_start": cold_start.run,
    "shard_status": shards.run_status,
    "many_agents": many_agents.run,
}
_SHARD_SERVER: dict[str, Topic] = {
    "shard_server_requests": shard_server.run_requests,
    "shard_server_copy": shard_server.run_copy,
}
_REFERENCE_NODE: dict[str, Topic] = {
    "ingest": ingest.run,
    "small_writes": small_writes.run,
    "fleet_pace": fleet_pace.run,
    # This one comes first, so that the dashboard and the week get files that the code of this run has written.
    "old_shards_writing": writing.run,
    "old_shards_dashboard": dashboard.run,
    "series_queries": queries.run_many_series,
    "series_memory": series_memory.run_one_shard,
    "shards_memory": series_memory.run_many_shards,
    "query_memory": query_memory.run,
}
MAIN_RUN = _METADATA | _SHARD_SERVER | _REFERENCE_NODE
"""The figures by which a user decides. Together they take about an hour."""

TOPICS: dict[str, Topic] = MAIN_RUN | {
    "old_shards_week": week.run,
    "crashes": crashes.run,
    "versions": versions.run,
    "snapshot": snapshot.run,
    "memory_gc": memory_gc.run,
    "custom_records": custom_records.run,
    "deadlines": deadlines.run,
    "routing": routing.run,
    "writes": writes.run,
    "startup": startup.run,
    "shards": shards.run,
    "scattered": shards.run_scattered,
    "sized": shards.run_sizes,
    "agents": agents.run,
    "many_agents_variants": many_agents.run_variants,
    "new_groups": new_groups.run,
    "planning": planning.run,
    "node_selectors": node_selectors.run,
    "applying": applying.run,
    "influxdb": influxdb.run,
    "importing": importing.run,
    "ingest_variants": ingest.run_variants,
    "small_writes_variants": small_writes.run_variants,
    "many_files": many_files.run,
    "overload": overload.run,
    "queries": queries.run_regular,
    "fleet_queries": queries.run_fleet,
    "last_value": last_value.run,
    "deletions": deletions.run,
    "large_rows": large_rows.run,
    "old_shards": catching_up.run,
    "old_shards_duckdb": catching_up.run_duckdb,
    "old_shards_rolling": catching_up.run_rolling_restart,
    "old_shards_upkeep": upkeep.run,
    "old_shards_moves": moves.run,
    "old_shards_series": many_series.run,
    "old_shards_deletions": dead_hosts.run,
    "old_shards_late_hosts": disorder.run_late_hosts,
    "old_shards_old_deletion": disorder.run_old_deletion,
}
