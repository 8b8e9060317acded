"""``etcdmeta health``: checks etcd, the local cache and the nodes, and prints the result."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from typing import Annotated

import typer

from etcdmeta.cli.display.next_steps import next_lines
from etcdmeta.cli.display.table import verdict_lines
from etcdmeta.cli.display.text import escape_unprintable, to_ascii
from etcdmeta.cli.runtime.app import single_command, subcommand
from etcdmeta.cli.runtime.exit_codes import find_verdict_exit_code
from etcdmeta.cli.runtime.session import CONNECT_SECONDS, CliSession
from etcdmeta.model.byte_sizes import parse_size
from etcdmeta.model.names import pluralize
from etcdmeta.model.outages import ONE_ETCD_RULE, STRAY_RULE
from etcdmeta.report.advice import CHECK_ETCD
from etcdmeta.report.cluster_health import ClusterHealth
from etcdmeta.report.health_check import collect_health
from etcdmeta.report.health_listing import make_health_listing
from etcdmeta.report.listing import SnapshotInfo
from etcdmeta.report.text import describe_lag
from etcdmeta.report.trouble_kinds import TroubleKind
from etcdmeta.report.verdicts import judge, list_reasons, list_steps

app = single_command()

Quota = Annotated[
    str,
    typer.Option(
        "--quota",
        metavar="BYTES",
        help="Value of etcd's --quota-backend-bytes, such as 8GiB; 80 % of it make the verdict degraded. "
        "Not used if etcd reports its quota (3.6 and newer).",
    ),
]
AnyVersion = Annotated[bool, typer.Option("--any-version", help="Accept an etcd release with known defects.")]
Lenient = Annotated[
    bool,
    typer.Option(
        "--lenient",
        help="Only ask whether etcd and the nodes run, and every shard is served. Other troubles are still shown.",
    ),
]


@subcommand(app, "health", epilog="Exit code: 0 ok, 10 degraded, 11 unavailable, 12 unknown.")
def health(
    session: CliSession, quota: Quota = "2GiB", any_version: AnyVersion = False, lenient: Lenient = False
) -> int:
    """Check etcd, the nodes and the shards. Also works while etcd has no quorum."""
    found, troubles = collect_health(
        session.store(wait=False, sync=False),
        are_agents=session.settings.uses_agents,
        timeout=session.remaining_seconds(CONNECT_SECONDS),
        quota=parse_size(quota),
        any_version=any_version,
        lenient=lenient,
    )
    verdict, reasons = judge(troubles), list_reasons(troubles)
    output, cache = session.output, found.cache
    if output.is_table and not session.quiet:
        header = verdict_lines(verdict, list(_format_facts(found)), output.render_options())
        lines = [*header, *output.fit(f"  {output.complete(escape_unprintable(reason))}" for reason in reasons), ""]
        output.print_lines(lines if output.utf8 else map(to_ascii, lines))
    info = None
    if cache.cluster_id is not None and cache.age < math.inf:
        as_of = time.time_ns() - int(cache.age * 1e9)
        info = SnapshotInfo(cache.cluster_id, cache.generation, cache.revision, as_of, cache.age)
    output.print_listing(make_health_listing(found, troubles), info)
    if output.is_table and not session.quiet and (advice := list_steps(troubles, CHECK_ETCD.command)):
        output.print_lines(["", *next_lines(advice, output.render_options())])
    return find_verdict_exit_code(verdict)


def _format_facts(found: ClusterHealth) -> Iterator[str]:
    cache = found.cache
    if cache.cluster_id is not None:
        yield f"cluster {cache.cluster_id}"
    else:
        yield "cluster unknown" if math.isinf(cache.age) else "no cluster"
    refused = sum(error.rule in (ONE_ETCD_RULE, STRAY_RULE) for error in found.problems.values())
    yield f"{found.running + refused} of {len(found.members)} endpoints answer"
    if math.isinf(cache.age) and cache.cluster_id is None:
        yield "cache empty"
    else:
        yield f"cache {cache.state}, generation {cache.generation}, {describe_lag(cache.age)}"
    yield from found.nodes.describe()
    # These two are shown here only if the reasons below do not name them, such as in a maintenance period.
    if found.damaged_copies and not found.shard_troubles.get(str(TroubleKind.DAMAGED_COPY)):
        yield pluralize(found.damaged_copies, "damaged copy", "damaged copies")
    if found.catching_up and not found.shard_troubles.get(str(TroubleKind.CATCHING_UP)):
        yield f"{pluralize(found.catching_up, 'shard')} catching up"
