"""``etcdmeta node``: lists and shows database nodes, and adds and labels them.

The commands that move shards off nodes or remove nodes are in `etcdmeta.cli.commands.node_drain`.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Annotated, NamedTuple

import typer

from etcdmeta.cli.display.next_steps import next_lines
from etcdmeta.cli.display.output import Listing
from etcdmeta.cli.display.table import MAGENTA, RED, Column, format_fields
from etcdmeta.cli.display.text import format_time_to_second
from etcdmeta.cli.runtime.app import DRY_RUN, ExitCode, command_group, subcommand
from etcdmeta.cli.runtime.execute import execute
from etcdmeta.cli.runtime.exit_codes import DEGRADED, UNAVAILABLE
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.cli.runtime.terminal import print_screens
from etcdmeta.commands.node import AddNode, LabelNode
from etcdmeta.errors import InvalidInput
from etcdmeta.model.advice import advise_on_lost_node
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import NEVER_CURRENT, Node
from etcdmeta.model.epochs import generations_behind
from etcdmeta.model.health import CATCHING_UP, NodeCondition, can_catch_up, condition_of
from etcdmeta.model.names import format_policy, pluralize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OWNER_STATUSES, UNKNOWN_STATUS, NodeState, OwnerStatus
from etcdmeta.report.items import Id, Item, Time
from etcdmeta.report.parse import new_random_id, parse_labels


class NodeItem(Item, kind="NodeList", plural="nodes"):
    """A database node.

    - ``state``: the state in the node's record: joined, draining, removing, or removed.
    - ``condition``: the state together with liveness: live, down, draining, joining, unknown, removing, or removed.
    - ``live``: null if the node never reported.
    - ``downSince``: when an agent first saw the node down; null if it is live, or if no agent has seen it.
    - ``owners``: number of shards in live groups that the node owns.
    - ``generation``: what the node last reported; ``lag``: how many generations that is behind this output, or null
      if a restore lies between the two.
    - ``cacheAgeSeconds``: age of the data in the node's cache; null if it was never up to date.
    - ``schemaVersion``: the newest version of the stored format that the node's agent supports.
    - ``interruptions``: how often the node lost its lease or was restarted in the last 10 minutes; from 3 on, it is
      ``flapping``.
    - ``databaseProblem``: null unless the node is down because the check of its database fails.
    - ``usesGate``: whether its database follows the protocol that loses no points while shards move.

    What only the node itself can report is null while its agent does not run.
    """

    id: Id
    host: str
    state: str
    labels: Mapping[str, str]
    live: bool | None
    live_since: Time | None = None
    version: str | None = None
    owners: int
    condition: str
    joined_at: Time | None
    generation: int | None = None
    lag: int | None = None
    cache_age_seconds: float | None = None
    agent_address: str | None = None
    instance: Id | None = None
    flapping: bool | None = None
    interruptions: int | None = None
    schema_version: int | None = None
    down_since: Time | None = None
    database_problem: str | None = None
    uses_gate: bool = False


app = command_group("node")


@subcommand(app, "list")
def list_(
    session: CliSession,
    removed: Annotated[bool, typer.Option("--all", help="Include removed nodes.")] = False,
    exit_code: ExitCode = False,
) -> int:
    """List the nodes, in the order in which they joined.

    STATE is live, down, draining, joining (for 10 seconds), unknown (the node never reported), removing or removed. A
    node that lost its lease or was restarted three times in ten minutes is flapping. GENERATION is the one that the
    node last reported; LAG is how far that is behind. Exit code with --exit-code: 10 if a node is down, 11 if all nodes
    are down. "(database)" means that the agent runs, but its check of the database fails.
    """
    session.store(or_agents=True)
    snapshot, info = session.read_snapshot()
    listing = make_node_listing(snapshot, snapshot.nodes(include_removed=removed))
    session.output.print_listing(listing, info)
    down = [item.condition == NodeCondition.DOWN for item in listing.items if item.state != NodeState.REMOVED]
    if exit_code and any(down):
        return UNAVAILABLE if all(down) else DEGRADED
    return 0


@subcommand(app, "show")
def show(
    session: CliSession, nodes: Annotated[list[str], typer.Argument(metavar="NODE", help="Nodes, by id or host.")]
) -> None:
    """Show nodes and the shards that they own.

    If the terminal cannot show all shards, they are counted, and only those with problems are listed; -o wide lists
    all.
    """
    session.store(or_agents=True)
    snapshot, info = session.read_snapshot()
    listing = make_node_listing(snapshot, map(snapshot.node, nodes))
    options = session.output.render_options()

    def draw(item: NodeItem) -> list[str]:
        below = []
        if item.live is False and item.state != NodeState.REMOVED and session.at_generation is None:
            below = ["", *next_lines(advise_on_lost_node(snapshot, snapshot.node(item.id), time.time_ns()), options)]
        height = None if options.wide or options.height is None else options.height - options.count_rows(below)
        return [*format_node_details(snapshot, item, height), *below]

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
    command = AddNode(host=host, labels=parse_labels(label or []), cluster_id=new_random_id(), epoch=new_random_id())
    execute(session, command, show=list_nodes(host))


@subcommand(
    app,
    "label",
    DRY_RUN,
    epilog="Other labels stay as they are. No shard moves because of a label; plan rebalance spreads the owners of a "
    "shard over the zones.",
)
def label(
    session: CliSession,
    node: Annotated[str, typer.Argument(metavar="NODE", help="The node, by id or host.")],
    labels: Annotated[list[str], typer.Argument(metavar="LABEL...", help="zone=a sets a label, zone- removes it.")],
) -> None:
    """Set or remove labels of a node."""
    values, removed = parse_label_changes(labels)
    node_id = session.read_snapshot()[0].node(node).id
    execute(session, LabelNode(node_id=node_id, labels=values, without=removed), show=list_nodes(node_id))


def parse_label_changes(changes: Sequence[str]) -> tuple[dict[str, str], tuple[str, ...]]:
    """Parse changes such as ``zone=a`` and ``zone-``; returns the labels to set, and those to remove.

    Raises `InvalidInput`.
    """
    values: dict[str, str] = {}
    removed: list[str] = []
    for text in changes:
        key, equals, value = text.partition("=")
        if equals and key and key not in values:
            values[key] = value
        elif not equals and text.endswith("-") and len(text) > 1:
            removed.append(text[:-1])
        else:
            is_duplicate = bool(equals and key)
            raise InvalidInput(
                f"{key!r} is set twice" if is_duplicate else f"{text!r} is not a valid change of a label",
                value=text,
                rule="zone=a sets a label, zone- removes it; each label can be given once",
            )
    return values, tuple(removed)


# --- Listing


def list_nodes(*nodes: int | str) -> Callable[[Snapshot], Listing[NodeItem]]:
    """Return a function that lists these nodes, given by id or host, for `execute`."""
    return lambda snapshot: make_node_listing(snapshot, map(snapshot.node, nodes))


def make_node_listing(snapshot: Snapshot, nodes: Iterable[Node]) -> Listing[NodeItem]:
    """Return a listing of nodes, for all formats."""
    now = time.time_ns()
    return Listing(
        NodeItem,
        [make_node_item(snapshot, node, now) for node in nodes],
        columns=(
            Column("NODE", lambda item: f"n{item.id}", right=True),
            Column("STATE", format_node_state, style=_state_colour),
            Column("SINCE", _format_since, drop_priority=1),
            Column("HOST", lambda item: item.host),
            Column("LABELS", lambda item: ",".join(f"{key}={value}" for key, value in item.labels.items()) or "-"),
            Column("SHARDS", lambda item: item.owners, right=True),
            Column("GENERATION", lambda item: _or_unknown(item.generation), right=True, drop_priority=2),
            Column("LAG", lambda item: _or_unknown(item.lag), right=True),
            Column("VERSION", lambda item: item.version or "?", drop_priority=3),
            Column("ADDRESS", lambda item: item.agent_address or "?", wide=True),
            Column("INSTANCE", lambda item: "?" if item.instance is None else f"{item.instance:016x}", wide=True),
            Column("FLAPPING", _format_interruptions, wide=True),
            Column("RECORD", lambda item: item.state, wide=True),
        ),
        name=lambda item: str(item.id),
    )


def make_node_item(snapshot: Snapshot, node: Node, now: int) -> NodeItem:
    """Return a node in the format of the JSON output. ``now``: nanoseconds."""
    live = snapshot.is_live(node.id)
    liveness = None if node.state == NodeState.REMOVED else snapshot.liveness(node.id)
    item = NodeItem.of(
        node,
        live=live,
        down_since=snapshot.down_since(node.id),
        owners=snapshot.owner_counts().get(node.id, 0),
        condition=condition_of(node, live, now),
        joined_at=node.joined_at or None,
    )
    if liveness is None:
        return item
    return NodeItem.of(
        item,
        live_since=liveness.since if live else None,
        database_problem=liveness.database_problem or None,
        version=liveness.version or None,
        generation=liveness.generation,
        lag=generations_behind(snapshot, liveness),
        cache_age_seconds=None if liveness.cache_age == NEVER_CURRENT else liveness.cache_age / SECOND,
        agent_address=liveness.agent_address or None,
        instance=liveness.instance,
        flapping=liveness.is_flapping(now),
        interruptions=liveness.recent_interruptions(now),
        schema_version=liveness.schema_version,
    )


def format_node_state(item: NodeItem) -> str:
    """``live``, ``down``, …; ``live (flapping)``, ``down (database)``."""
    remarks = ["database"] * bool(item.database_problem) + ["flapping"] * bool(item.flapping)
    return f"{item.condition} ({', '.join(remarks)})" if remarks else item.condition


def _state_colour(item: NodeItem) -> str:
    if item.condition == NodeCondition.DOWN:
        return RED
    return MAGENTA if item.flapping else ""


def _format_since(item: NodeItem) -> str:
    """Since when the node is live, down or joining."""
    if item.condition == NodeCondition.DOWN and item.down_since:
        return format_time_to_second(item.down_since)
    if item.live:
        return format_time_to_second(item.live_since) if item.live_since else "?"
    if item.condition == NodeCondition.JOINING and item.joined_at:
        return format_time_to_second(item.joined_at)
    return "?" if item.live is False and item.state != NodeState.REMOVED else "-"


def _format_interruptions(item: NodeItem) -> str:
    """``yes (3 in 10m)``."""
    return "?" if item.interruptions is None else f"{'yes' if item.flapping else 'no'} ({item.interruptions} in 10m)"


def _or_unknown(number: int | None) -> str:
    return "?" if number is None else str(number)


# --- One node in full, for `node show`


def format_node_details(snapshot: Snapshot, item: NodeItem, height: int | None = None) -> list[str]:
    """Format all facts about a node, one per line, and its shards.

    ``height``: number of lines of the terminal; None: no limit.
    """
    fields: list[tuple[str, str | int]] = [
        ("Node", f"n{item.id}"),
        ("Host", item.host),
        ("State", format_node_state(item)),
        ("Since", _format_since(item)),
        ("Live", {True: "live", False: "down", None: "not reported"}[item.live]),
        ("Record", item.state),
        ("Labels", ", ".join(f"{key}={value}" for key, value in item.labels.items()) or "none"),
        ("Gate", "used" if item.uses_gate else "not used"),
    ]
    if item.database_problem:
        fields.append(("Database", f"down: {item.database_problem}"))
    if item.instance is not None:
        fields += [
            ("Version", item.version or "?"),
            ("Agent", item.agent_address or "none"),
            ("Generation", f"{_or_unknown(item.generation)} ({_or_unknown(item.lag)} behind)"),
            ("Cache", _format_cache_age(item)),
            ("Restarts", f"{item.interruptions or 0} in the last 10 minutes, including lost leases"),
        ]
    for plan in snapshot.plans():
        if plan.is_active and item.id in plan.subjects:
            fields.append(("Plan", f"{plan.id} ({plan.kind}, {plan.state}) moves all shards off this node"))
    max_shard_lines = None if height is None else height - len(fields) - 2  # an empty line, and the shell's prompt
    fields += owned_shard_fields(snapshot, item.id, max_shard_lines)
    return format_fields(fields)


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


def owned_shard_fields(snapshot: Snapshot, node_id: int, max_lines: int | None = None) -> list[tuple[str, str]]:
    """Return (name, value) fields with the shards that a node owns.

    If they need more than ``max_lines`` lines (but at least `MIN_SHARD_LINES`), the shards are counted by policy and
    status, and only those that are not active are listed.
    """
    owned = list(_find_owned_shards(snapshot, node_id))
    fields = [("Owns", pluralize(len(owned), "shard"))]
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
    hint = f"to list them: -o wide, or `etcdmeta shard status --node {node_id}`"
    return [*fields, ("", f"and {len(owned) - len(listed):,} more; {hint}")]


def _find_owned_shards(snapshot: Snapshot, node_id: int) -> list[_OwnedShard]:
    found = []
    for group, shard, owner in snapshot.shards_of(node_id):
        database = snapshot.database_by_id(group.database_id)
        policy = format_policy(database.name, database.policy_by_id(group.policy_id).name)
        reason = f" ({owner.reason})" if owner.reason else ""
        status = CATCHING_UP if can_catch_up(shard, owner) else str(owner.status)
        text = f"{shard.id}  {policy}  group {group.id}  {status}{reason}"
        found.append(_OwnedShard(shard.id, policy, status, text))
    return found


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
    return -OWNER_STATUSES.get(owned.status, UNKNOWN_STATUS).symbol.severity, owned.shard_id
