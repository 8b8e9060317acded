"""``etcdmeta node``: lists and shows database nodes, adds them, and sets their labels and weights.

The commands that move shards off nodes or remove nodes are in `etcdmeta.cli.commands.node_drain`.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Sequence
from itertools import starmap
from typing import Annotated, Literal, NamedTuple

import typer

from etcdmeta.cli.commands.node_list import NodeListScreen
from etcdmeta.cli.display.next_steps import next_lines
from etcdmeta.cli.display.table import format_fields
from etcdmeta.cli.display.text import escape_unprintable, wrap_text
from etcdmeta.cli.runtime.app import DRY_RUN, ExitCode, command_group, subcommand
from etcdmeta.cli.runtime.execute import execute
from etcdmeta.cli.runtime.parse import new_random_id, parse_weight
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.cli.runtime.terminal import print_screens
from etcdmeta.cli.runtime.watching import Watch
from etcdmeta.commands.node import AddNode, LabelNode, SetNodeWeight, format_weight
from etcdmeta.errors import InvalidInput
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.doubts import list_awaited_nodes
from etcdmeta.model.health import shown_reason
from etcdmeta.model.labels import find_label_warnings, parse_label_changes, parse_labels, show_label
from etcdmeta.model.names import format_policy, pluralize
from etcdmeta.model.plans import name_kind
from etcdmeta.model.shard_statuses import evaluate_node_shards
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import UNKNOWN_STATUS, NodeState, OwnerStatus
from etcdmeta.model.times import format_time
from etcdmeta.report.advice import CHECK_ETCD, Advice, without_repeats
from etcdmeta.report.disk_advice import advise_on_disks, find_reliefs_of
from etcdmeta.report.impairment_advice import advise_on_unreachable_node
from etcdmeta.report.node_advice import advise_on_awaited_node, advise_on_lost_node
from etcdmeta.report.node_problems import find_problems_of_node
from etcdmeta.report.nodes import (
    NodeItem,
    describe_disk,
    describe_rates,
    format_generation,
    format_node_state,
    format_since,
    has_outdated_generation,
    list_nodes,
    make_node_listing,
    or_unknown,
)
from etcdmeta.report.restore_troubles import advise_on_awaited_nodes
from etcdmeta.report.shard_overview import OWNER_SYMBOLS
from etcdmeta.report.silent_nodes import find_all_silent_nodes
from etcdmeta.report.size_text import describe_total
from etcdmeta.report.text import format_size, format_time_to_second

app = command_group("node")

_PROBLEM_WIDTH = 66
"""What 80 columns leave beside the longest name of a field."""


@subcommand(app, "list")
def list_(
    session: CliSession,
    removed: Annotated[bool, typer.Option("--all", help="Include removed nodes.")] = False,
    exit_code: ExitCode = False,
    watch: Watch = False,
    sort: Annotated[Literal["id", "size"], typer.Option(help="The oldest first, or the largest.")] = "id",
) -> int:
    """List the nodes, in the order in which they joined.

    STATE is live, down, draining, joining (for 10 seconds), unknown (the node never reported), removing or removed. A
    node that lost its lease or was restarted three times in ten minutes, outside maintenance, is flapping. GENERATION
    is the one that the node last reported; LAG is how far that is behind. In a large cluster, most nodes report only
    "current" or "behind". "(database)" means that the agent runs, but its check of the database fails. "(unreachable)"
    means that other nodes cannot reach it. "(disk missing)", "(disk unwritable)", "(disk full)", "(storage hangs)" and
    "(storage fails)" are what a live node reports; node show has the ways out. DISK is how full the disk with its
    shards is, or ? if that is unknown. Above the low watermark (85 %, "> low"), a node gets new shards only if no other
    can take them. Above the high one (90 %, "> high"), plan rebalance moves shards away from it. SIZE is the sum of its
    copies. WRITTEN/S and READ/S are the points per second of its clients. "(busy)" means that it refuses writes because
    of too much load. node show explains "(problem)".

    If a terminal cannot show all nodes of a large cluster, it shows every node in trouble, the worst first, and counts
    the others; -o wide lists all.

    Exit code with --exit-code: 10 if a node is down, 11 if all nodes are down, 12 if the data is not current.
    """
    screen = NodeListScreen(session, include_removed=removed, by_size=sort == "size")
    view = screen.watch() if watch else screen.print_once()
    return view.exit_code if exit_code else 0


@subcommand(app, "show")
def show(
    session: CliSession, nodes: Annotated[list[str], typer.Argument(metavar="NODE", help="Nodes, by id or host.")]
) -> None:
    """Show nodes and the shards that they own.

    If the terminal cannot show all shards, they are counted, and only those with problems are listed; -o wide lists
    all.
    """
    is_current = session.store(or_agents=True).freshness().state == "live"
    snapshot, info = session.read_snapshot()
    listing = make_node_listing(snapshot, map(snapshot.node, nodes), is_current=is_current)
    options = session.output.render_options()
    now = time.time_ns()
    shows_advice = session.output.is_table and session.at_generation is None
    reliefs = find_reliefs_of(snapshot, [item.id for item in listing.items], now) if shows_advice else []
    silent = find_all_silent_nodes(snapshot, now) if session.output.is_table else []

    def advise(item: NodeItem) -> list[Advice]:
        advice = [*advise_on_unreachable_node(snapshot, snapshot.node(item.id), now)]
        if item.id in list_awaited_nodes(snapshot):
            advice += advise_on_awaited_node(snapshot, item.id, now)
        elif item.owners:
            advice += advise_on_awaited_nodes(snapshot, now)
        advice += advise_on_disks(snapshot, [item.id], reliefs, now)
        is_unreachable = snapshot.capabilities(item.id).is_unreachable
        for reported in find_problems_of_node(snapshot, item.id):
            # Two unreachable nodes would otherwise point to each other.
            advice += reported.list_steps() if is_unreachable else [reported.advise()]
        return without_repeats(advice)

    def draw(item: NodeItem) -> list[str]:
        below = []
        if not is_current:  # the node may have returned, or its disk been relieved
            below = ["", *next_lines([CHECK_ETCD], options)]
        elif item.live is False and item.state != NodeState.REMOVED and session.at_generation is None:
            below = ["", *next_lines(advise_on_lost_node(snapshot, snapshot.node(item.id), time.time_ns()), options)]
        elif shows_advice and (advice := advise(item)):
            below = ["", *next_lines(advice, options)]
        height = None if options.wide or options.height is None else options.height - options.count_rows(below)
        details = format_node_details(
            snapshot, item, height, is_current=is_current, silent=silent, complete=options.complete
        )
        return [*details, *below]

    if session.output.is_table:
        for warning in listing.warnings:
            session.note(warning, level="warning")
    print_screens(session, map(draw, listing.items), listing, info)


@subcommand(
    app, "join", DRY_RUN, epilog="The first node creates the cluster. Adding the same host again changes nothing."
)
def join(
    session: CliSession,
    address: Annotated[
        str | None, typer.Argument(metavar="HOST:PORT", help="Address at which other nodes reach the node.")
    ] = None,
    host: Annotated[str | None, typer.Option(metavar="HOST:PORT", help="The same address, as an option.")] = None,
    label: Annotated[
        list[str] | None, typer.Option(metavar="KEY=VALUE", help="A label, such as zone=a; can be repeated.")
    ] = None,
    weight: Annotated[
        str | None, typer.Option(metavar="NUMBER", help="Its share of the shards is in proportion to it.  [default: 1]")
    ] = None,
) -> None:
    """Add a node to the cluster; it takes new shards from now on."""
    hosts = {given for given in (address, host) if given is not None}
    if len(hosts) != 1:
        raise InvalidInput(
            f"two addresses are given: {address!r} and --host {host!r}" if hosts else "the node's address is missing",
            value=address,
            rule="a node has one address",
            remedy="give it as the argument, such as db-1:8088",
        )
    host = hosts.pop()
    command = AddNode(
        host=host,
        labels=parse_labels(label or []),
        cluster_id=new_random_id(),
        epoch=new_random_id(),
        weight=None if weight is None else parse_weight(weight),
    )
    for warning in find_label_warnings(command.labels):
        session.note(warning, level="warning")
    execute(session, command, show=list_nodes(host))


@subcommand(
    app,
    "label",
    DRY_RUN,
    epilog="Other labels stay as they are. No shard moves because of a label; plan rebalance spreads the owners of a "
    "shard over the zones, and moves the copies whose policy prefers other labels.",
)
def label(
    session: CliSession,
    node: Annotated[str, typer.Argument(metavar="NODE", help="The node, by id or host.")],
    labels: Annotated[list[str], typer.Argument(metavar="LABEL", help="zone=a sets a label, zone- removes it.")],
) -> None:
    """Set or remove labels of a node."""
    values, removed = parse_label_changes(labels)
    for warning in find_label_warnings(values):
        session.note(warning, level="warning")
    node_id = session.read_snapshot()[0].node(node).id
    execute(session, LabelNode(node_id=node_id, labels=values, without=removed), show=list_nodes(node_id))


@subcommand(
    app,
    "weight",
    DRY_RUN,
    epilog="A node with weight 2 gets twice as many shards as one with 1, as far as zones and replicas allow. The "
    "weight stays when the node's agent restarts, unless the agent's own --weight has changed.",
)
def set_weight(
    session: CliSession,
    node: Annotated[str, typer.Argument(metavar="NODE", help="The node, by id or host.")],
    weight: Annotated[str, typer.Argument(metavar="WEIGHT", help="From 0.01 to 10000. Nodes have 1 by default.")],
) -> None:
    """Set the weight of a node, which decides its share of the shards."""
    number = parse_weight(weight)
    snapshot, _ = session.read_snapshot()
    before = snapshot.node(node)
    execute(session, SetNodeWeight(node_id=before.id, weight=number), show=list_nodes(before.id))
    if number != before.weight and any(snapshot.owner_counts().values()):
        session.note("existing shards stay until `etcdmeta plan rebalance` moves them")


# --- One node in full, for `node show`


def format_node_details(
    snapshot: Snapshot,
    item: NodeItem,
    height: int | None = None,
    *,
    is_current: bool = True,
    silent: Collection[int] | None = None,
    complete: Callable[[str], str] = str,
) -> list[str]:
    """Format all facts about a node, one per line, and its shards.

    ``height``: number of lines of the terminal; None: no limit. ``is_current``: see `make_node_listing`.
    ``silent``: the result of `find_all_silent_nodes`, if the caller has it. ``complete``: see `Output.complete`.
    """
    remark = "" if is_current else " (last known)"
    age_remark = remark or (" (can be minutes old)" if ClusterSize.of(snapshot).delays_reports else "")
    is_silent = item.id in (find_all_silent_nodes(snapshot, time.time_ns()) if silent is None else silent)
    usage, *meaning = describe_disk(item)
    fields: list[tuple[str, str | int]] = [
        ("Node", f"n{item.id}"),
        ("Host", item.host),
        ("State", format_node_state(item, is_silent=is_silent) + remark),
        ("Since", format_since(item)),
        ("Live", {True: "live", False: "down", None: "not reported"}[item.live] + remark),
        ("Record", item.state),
        ("Labels", ", ".join(starmap(show_label, item.labels.items())) or "none"),
        ("Gate", "used" if item.uses_gate else "not used"),
        ("Weight", format_weight(item.weight)),
        ("Disk", usage + age_remark if item.disk_level else usage),
        *(("", line) for line in meaning),
    ]
    if item.points_written_per_second is not None:
        fields.append(("Rate", describe_rates(item) + age_remark))
    fields += _format_unusual_facts(snapshot, item)
    if item.instance is not None:
        fields += [
            ("Version", item.version or "?"),
            ("Agent", item.agent_address or "none"),
            ("Generation", format_generation(snapshot, item) + (remark or f" ({_format_lag(snapshot, item)})")),
            ("Cache", _format_cache_age(item) if is_current else "unknown without etcd"),
            ("Restarts", f"{item.interruptions or 0} in the last 10 minutes outside maintenance, with lost leases"),
        ]
    for plan in snapshot.plans():
        if plan.is_active and item.id in plan.subjects:
            fields.append(("Plan", f"{plan.id} ({name_kind(plan.kind)}, {plan.state}) moves all shards off this node"))
    max_shard_lines = None if height is None else height - len(fields) - 2  # an empty line, and the shell's prompt
    fields += owned_shard_fields(snapshot, item.id, max_shard_lines, complete)
    return format_fields(fields)


def _format_unusual_facts(snapshot: Snapshot, item: NodeItem) -> list[tuple[str, str]]:
    """The lines that an ordinary node does not have."""
    fields = []
    if item.maintenance_until:
        until = f"until {format_time(item.maintenance_until)}"
        fields.append(("Maintenance", f"{until}: {item.maintenance_reason}" if item.maintenance_reason else until))
    liveness = snapshot.liveness(item.id)
    if item.database_problem:
        fields.append(("Database", f"down: {item.database_problem}"))
    elif liveness and liveness.database_unchecked:
        fields.append(("Database", "unknown: the agent has no --database-check"))
    if item.id in list_awaited_nodes(snapshot):
        fields.append(("Files", "not reported since the restore"))
    if liveness and liveness.insecure:
        fields.append(("TLS", "waived: the agent runs with --insecure"))
    for problem in item.storage_problems or ():
        since = f" since {format_time_to_second(problem.since)}" if problem.since else ""
        fields.append(("Storage", problem.summary + since + (f": {problem.detail}" if problem.detail else "")))
    for reported in find_problems_of_node(snapshot, item.id):
        text = f"{reported.describe()}, since {format_time_to_second(reported.problem.since)}"
        first, *rest = wrap_text(escape_unprintable(text), _PROBLEM_WIDTH)
        fields += [("Problem", first), *(("", line) for line in rest)]
    return fields


def _format_lag(snapshot: Snapshot, item: NodeItem) -> str:
    if has_outdated_generation(snapshot, item):
        return "not reported while its cache is up to date" if item.cache_age_seconds == 0 else "was behind then"
    return f"{or_unknown(item.lag)} behind"


def _format_cache_age(item: NodeItem) -> str:
    if item.cache_age_seconds is None:
        return "never up to date"
    return f"{item.cache_age_seconds:.0f} s old" if item.cache_age_seconds else "up to date"


MIN_SHARD_LINES = 8
"""`node show` uses at least this many lines for shards, even if the terminal then has to scroll."""


class _OwnedShard(NamedTuple):
    """``text``: the line that describes the shard."""

    shard_id: int
    policy: str
    status: str
    text: str


def owned_shard_fields(
    snapshot: Snapshot, node_id: int, max_lines: int | None = None, complete: Callable[[str], str] = str
) -> list[tuple[str, str]]:
    """Return (name, value) fields with the shards that a node owns.

    If they need more than ``max_lines`` lines (but at least `MIN_SHARD_LINES`), the shards are counted by policy and
    status, and only those that are not active are listed.
    """
    owned = list(_find_owned_shards(snapshot, node_id))
    owns = pluralize(len(owned), "shard")
    if owned:
        owns += f", size {describe_total(snapshot.node_size(node_id), 'copy', 'copies')}"
    fields = [("Owns", owns)]
    if max_lines is None or len(owned) + 1 <= max(max_lines, MIN_SHARD_LINES):
        return fields + [("Shard", shard.text) for shard in owned]
    available = max(max_lines, MIN_SHARD_LINES) - 2  # without the first line and the last one
    policies = _count_by_policy(owned)
    unusual = sorted((shard for shard in owned if shard.status != OwnerStatus.ACTIVE), key=_urgency)
    shown_policies = policies[: max(1, available - min(len(unusual), available // 2))]
    if more := len(policies) - len(shown_policies):
        shown_policies = [*shown_policies[:-1], f"and {pluralize(more + 1, 'more policy', 'more policies')}"]
    fields += [("Of", text) for text in shown_policies]
    listed = unusual[: available - len(shown_policies)]
    fields += [("Shard", shard.text) for shard in listed]
    hint = complete(f"to list them: -o wide, or `etcdmeta shard status --node {node_id}`")
    return [*fields, ("", f"and {len(owned) - len(listed):,} more; {hint}" if listed else hint)]


def _find_owned_shards(snapshot: Snapshot, node_id: int) -> list[_OwnedShard]:
    found = []
    sizes = snapshot.copy_sizes(node_id)
    for cohort in evaluate_node_shards(snapshot, node_id, time.time_ns()).cohorts:
        owner = next(owner for owner in cohort.first.owners if owner.node_id == node_id)
        status, reason = owner.shown_status, f" ({why})" if (why := shown_reason(owner.record)) else ""
        for name, shards in cohort.members.items():
            policy = format_policy(*name)
            for _, group_id, shard_id in shards:
                text = f"{shard_id}  {policy}  group {group_id}  {status}{reason}"
                if shard_id in sizes:
                    text += f"  {format_size(sizes[shard_id])}"
                found.append(_OwnedShard(shard_id, policy, status, text))
    return sorted(found)


def _count_by_policy(owned: Sequence[_OwnedShard]) -> list[str]:
    """``metrics.autogen: 398 active, 2 copying``; the policies with most shards come first."""
    counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for shard in owned:
        counts[shard.policy][shard.status] += 1
    return [
        f"{policy}: {', '.join(f'{number:,} {status}' for status, number in by_status.most_common())}"
        for policy, by_status in sorted(counts.items(), key=lambda item: (-item[1].total(), item[0]))
    ]


def _urgency(owned: _OwnedShard) -> tuple[int, int]:
    """Sort key: the worst status first."""
    return -OWNER_SYMBOLS.get(owned.status, UNKNOWN_STATUS.symbol).severity, owned.shard_id
