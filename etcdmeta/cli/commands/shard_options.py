"""How the verbs of ``etcdmeta shard`` select shards."""

from __future__ import annotations

import time
from dataclasses import dataclass
from functools import partial
from typing import Annotated

import typer

from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.model.health import (
    Health,
)
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.report.advice import CHECK_ETCD
from etcdmeta.report.parse import parse_id, parse_time_argument
from etcdmeta.report.shard_status import (
    STATE_FILTERS,
    ShardFilter,
    StatusView,
    evaluate_current_shards,
    evaluate_shards,
)
from etcdmeta.report.trouble_kinds import TroubleKind
from etcdmeta.report.verdicts import Trouble

parse_shard_id = partial(parse_id, what="shard")
OptionalShardIds = Annotated[
    list[int] | None,
    typer.Argument(metavar="ID", parser=parse_shard_id, help="Only these shards; default: all."),
]


def _complete_state() -> list[str]:
    return sorted(STATE_FILTERS)


def make_status_view(
    session: CliSession,
    shard_filter: ShardFilter,
    snapshot: Snapshot | None = None,
    *,
    max_age: float | None = None,
) -> StatusView:
    """Evaluate the selected shards as they are now, or as they were at the time of ``--at-generation``.

    ``snapshot``: the current one, if the caller has it. For ``max_age`` and the errors, see `evaluate_shards`.
    """
    if snapshot is None:
        snapshot, info = session.read_snapshot()
        if session.at_generation is not None:
            now = info.as_of or time.time_ns()
            return evaluate_shards(snapshot, info, shard_filter, now=now, problem="past snapshot", past=True)
    outage = None
    if session.outage:
        outage = Trouble.of(TroubleKind.NO_MAJORITY, steps=[CHECK_ETCD])
    elif session.is_from_agents:
        outage = Trouble.of(TroubleKind.NO_ENDPOINT, session.settings.endpoints, steps=[CHECK_ETCD])
    view = evaluate_current_shards(session.store(), snapshot, shard_filter, max_age=max_age, outage=outage)
    return view._replace(is_from_agents=session.is_from_agents)


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardOptions(ShardFilter):
    """The options of `shard status` and `shard map`; see `etcdmeta.cli.runtime.app.subcommand`."""

    ids: OptionalShardIds = None
    databases: Annotated[
        list[str] | None, typer.Option("--db", metavar="NAME", help="Only shards of this database.")
    ] = None
    policies: Annotated[
        list[str] | None,
        typer.Option("--rp", metavar="[DB.]POLICY", help="Only shards of this retention policy."),
    ] = None
    groups: Annotated[
        list[int] | None,
        typer.Option(
            "--group",
            metavar="ID",
            parser=partial(parse_id, what="shard group"),
            help="Only shards of this shard group.",
        ),
    ] = None
    shards: Annotated[
        list[int] | None, typer.Option("--shard", metavar="ID", parser=parse_shard_id, help="Only this shard.")
    ] = None
    nodes: Annotated[
        list[str] | None, typer.Option("--node", metavar="NODE", help="Only shards that this node owns (id or host).")
    ] = None
    states: Annotated[
        list[str] | None,
        typer.Option(
            "--state",
            metavar="STATE",
            autocompletion=_complete_state,
            help="Only shards with an owner that is active, copying, leaving, failed, catching-up, in-doubt or "
            "damaged, or whose node is down or gone.",
        ),
    ] = None
    healths: Annotated[list[Health] | None, typer.Option("--health", help="Only shards with this health.")] = None
    at: Annotated[
        list[int] | None,
        typer.Option(
            metavar="TIME",
            parser=parse_time_argument,
            help="Only shards whose group contains this time: RFC 3339, now, now-2h, or nanoseconds.",
        ),
    ] = None
    since: Annotated[
        int | None,
        typer.Option(metavar="TIME", parser=parse_time_argument, help="Only shards whose group ends after this time."),
    ] = None
    until: Annotated[
        int | None,
        typer.Option(
            metavar="TIME", parser=parse_time_argument, help="Only shards whose group begins at or before this time."
        ),
    ] = None
    copying: Annotated[bool, typer.Option("--copying", help="Only shards that are being copied.")] = False
    deleted: Annotated[bool, typer.Option("--all", help="Include the shards of deleted groups.")] = False
