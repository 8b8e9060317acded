"""``etcdmeta cluster``: the cluster itself."""

from __future__ import annotations

import math
from functools import partial
from typing import Annotated, Literal

import typer

from etcdmeta.cli.display.table import format_fields
from etcdmeta.cli.runtime.app import DRY_RUN, YES, command_group, subcommand
from etcdmeta.cli.runtime.execute import execute
from etcdmeta.cli.runtime.id_margin import IdMargin
from etcdmeta.cli.runtime.parse import new_random_id
from etcdmeta.cli.runtime.session import CliSession, confirm
from etcdmeta.cli.runtime.terminal import print_screens
from etcdmeta.commands.cluster import InitCluster, SetReadOnly, UpgradeSchema
from etcdmeta.model.epochs import describe_id_margin
from etcdmeta.model.names import name_nodes
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records.codec import SCHEMA_VERSION
from etcdmeta.records.keys import Keyspace
from etcdmeta.report.hold_notices import describe_next_steps
from etcdmeta.report.items import Id, Item
from etcdmeta.report.listing import Column, Listing
from etcdmeta.report.nodes import NodeItem, make_node_listing


class ClusterItem(Item, kind="ClusterList", plural="cluster"):
    """``id`` is unique to this cluster. ``epoch`` changes when a restored etcd is accepted.

    ``oldestReader`` and ``oldestWriter``: the lowest schema version that may read the metadata, or change it.
    ``held``: after a restore, plans, repair and retention wait for ``cluster release``.
    """

    id: Id
    name: str
    prefix: str
    epoch: Id
    oldest_reader: int
    oldest_writer: int
    read_only: bool
    nodes: int
    databases: int
    users: int
    held: bool


app = command_group("cluster")


@subcommand(app, "init", DRY_RUN)
def init(
    session: CliSession,
    print_roles: Annotated[
        bool,
        typer.Option(
            "--print-roles", help="Only print the etcdctl commands that create roles for readers and writers."
        ),
    ] = False,
) -> None:
    """Create the cluster, without nodes. If the cluster exists, nothing changes."""
    if print_roles:
        session.output.print_lines(format_role_commands(session.settings.cluster))
        return
    command = InitCluster(cluster_id=new_random_id(), epoch=new_random_id())
    execute(session, command, show=partial(make_listing, session))


@subcommand(
    app,
    "accept-restore",
    YES,
    DRY_RUN,
    epilog="After etcd was restored from a snapshot, all changes are refused. The agents usually still have what etcd "
    "has lost, so first try `etcdmeta cluster recover`, which brings it back. `etcdmeta help recovery` has all steps.",
)
def accept_restore(
    session: CliSession,
    id_margin: IdMargin = None,
    generation: Annotated[
        int, typer.Option("--generation", metavar="N", help="Highest generation seen before the restore.")
    ] = 0,
) -> None:
    """Give up what etcd has lost, and allow changes again."""
    snapshot, _ = session.read_snapshot()
    notice = snapshot.cluster.announced_restore if snapshot.cluster else None
    extent = f"{notice.restored_generation}, up to {notice.lost_generation}" if notice else str(snapshot.generation)
    prepare = partial(session.store().internal.acceptance, id_margin=id_margin, generation=generation)
    confirm(
        session,
        f"this gives up all changes made after generation {extent}, which `etcdmeta cluster recover` may bring back; "
        + describe_id_margin(prepare(timeout=session.remaining_seconds()).skipped_ids),
    )
    command, skipped_ids = prepare(timeout=session.remaining_seconds())  # the counters may have changed meanwhile
    execute(session, command, show=partial(make_listing, session))
    session.note(describe_id_margin(skipped_ids))
    if not session.dry_run:
        session.note(describe_next_steps(session.store().latest()))


@subcommand(app, "read-only", YES, DRY_RUN)
def read_only(
    session: CliSession,
    state: Annotated[
        Literal["on", "off"], typer.Argument(metavar="on|off", help="on: refuse all changes; off: allow them.")
    ],
) -> None:
    """Refuse all changes, for maintenance, or allow them again."""
    is_on = state == "on"
    question = "this refuses all changes to the metadata, by every node and user" if is_on else ""
    execute(session, SetReadOnly(read_only=is_on), show=partial(make_listing, session), question=question)


@subcommand(
    app,
    "upgrade",
    YES,
    DRY_RUN,
    epilog="The version of a node is unknown (?) while it is down, or if it has no agent. Upgrade these nodes, too, "
    "because older programs can neither read nor change the metadata afterwards. `etcdmeta help operating` describes "
    "the whole upgrade.",
)
def upgrade(session: CliSession) -> None:
    """Finish an upgrade, when all agents run the new version.

    Shows the version of each agent, and fails if one is older. Asks for confirmation, because the older version cannot
    start afterwards.
    """
    command = UpgradeSchema(version=SCHEMA_VERSION)
    snapshot, _ = session.read_snapshot()
    if session.output.is_table:
        session.output.print_listing(make_version_listing(snapshot))
    changes = session.store().plan(command, timeout=session.remaining_seconds()).changed
    question = "this locks out older versions of etcdmeta, and cannot be undone" if changes else ""
    if question and (down := [n.id for n in snapshot.nodes() if n.reports_liveness and not snapshot.liveness(n.id)]):
        question += f"; nodes that are down can return only with this version: {name_nodes(down)}"
    execute(session, command, show=partial(make_listing, session), question=question)


def make_version_listing(snapshot: Snapshot) -> Listing[NodeItem]:
    return Listing(
        NodeItem,
        make_node_listing(snapshot, snapshot.nodes()).items,
        columns=(
            Column("NODE", lambda item: f"n{item.id}", right=True),
            Column("HOST", lambda item: item.host),
            Column("VERSION", lambda item: item.version or "?"),
            Column("SCHEMA", lambda item: item.schema_version or "?", right=True),
        ),
    )


@subcommand(app, "info")
def info(session: CliSession) -> None:
    """Show the cluster's id, state and size."""
    snapshot, info = session.read_snapshot()
    shown = make_listing(session, snapshot)
    (item,) = shown.items
    held = session.output.complete("yes, after a restore: see `etcdmeta cluster files`")
    details = format_fields(
        [
            ("Cluster", item.name),
            ("Id", item.id),
            ("Prefix", item.prefix),
            ("Generation", info.generation),
            ("Revision", info.revision),
            ("Behind", f"{info.age:.1f} s" if math.isfinite(info.age) else "unknown"),
            ("Read only", "yes" if item.read_only else "no"),
            *([("Held", held)] if item.held else []),
            ("Nodes", item.nodes),
            ("Databases", item.databases),
            ("Users", item.users),
        ]
    )
    print_screens(session, [details], shown, info)


@subcommand(app, "id")
def id_(session: CliSession) -> None:
    """Print the cluster's id."""
    snapshot, info = session.read_snapshot()
    print_screens(session, [[str(info.cluster_id)]], make_listing(session, snapshot), info)


@subcommand(app, "revision")
def revision(session: CliSession) -> None:
    """Print the etcd revision of the metadata."""
    snapshot, info = session.read_snapshot()
    print_screens(session, [[str(info.revision)]], make_listing(session, snapshot), info)


def make_listing(session: CliSession, snapshot: Snapshot) -> Listing[ClusterItem]:
    cluster, name = snapshot.cluster, session.settings.cluster
    item = cluster and ClusterItem.of(
        cluster,
        id=cluster.cluster_id,
        name=name,
        prefix=Keyspace(name).prefix.decode("ascii"),
        nodes=len(snapshot.nodes()),
        databases=len(snapshot.databases()),
        users=len(snapshot.users()),
    )
    return Listing(
        ClusterItem,
        [item] if item else [],
        columns=(Column("NAME", lambda item: item.name), Column("ID", lambda item: item.id)),
    )


def format_role_commands(cluster: str) -> list[str]:
    """Return the etcdctl commands that create two etcd roles for a cluster.

    Readers may read the metadata, its history, and the runs of jobs. Writers may change everything; agents need this
    role, because they commit the commands of their callers.
    """
    prefix = Keyspace(cluster).prefix.decode("ascii")
    reader, writer = (f"etcdmeta-{cluster}-{role}" for role in ("reader", "writer"))

    def grant(role: str, permission: str, keys: str) -> str:
        return f"etcdctl role grant-permission {role} {permission} --prefix=true {prefix}{keys}"

    return [
        f"etcdctl role add {reader}",
        grant(reader, "read", "state/"),
        grant(reader, "read", "ledger/"),
        grant(reader, "read", "lead/job/"),
        grant(reader, "read", "grace/job/"),
        f"etcdctl role add {writer}",
        grant(writer, "readwrite", ""),
        f"# for each agent, and each user who changes anything: etcdctl user grant-role USER {writer}",
        f"# for each user who only reads: etcdctl user grant-role USER {reader}",
    ]
