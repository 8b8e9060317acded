"""``etcdmeta sub``: subscriptions."""

from __future__ import annotations

from typing import Annotated

import typer

from etcdmeta.cli.runtime.app import DRY_RUN, YES, command_group, subcommand
from etcdmeta.cli.runtime.destinations import check_destination_arguments
from etcdmeta.cli.runtime.execute import execute
from etcdmeta.cli.runtime.parse import parse_full_policy, select_policies
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.commands.subscription import NOT_FORWARDED_NOTICE, CreateSubscription, DropSubscription
from etcdmeta.errors import InvalidInput
from etcdmeta.model.names import format_policy
from etcdmeta.model.states import SubscriptionMode
from etcdmeta.report.databases import make_subscription_listing

app = command_group("sub")

Policy = Annotated[str, typer.Argument(metavar="DB.POLICY", help="Retention policy whose points are forwarded.")]
Name = Annotated[str, typer.Argument(metavar="NAME", help="Name of the subscription.")]


@subcommand(app, "list")
def list_(
    session: CliSession,
    policies: Annotated[
        list[str] | None,
        typer.Argument(metavar="DB[.POLICY]", help="Only subscriptions of these databases or policies."),
    ] = None,
) -> None:
    """List subscriptions in order of creation."""
    snapshot, info = session.read_snapshot()
    views = select_policies(snapshot, policies or ())
    listing = make_subscription_listing(snapshot, (sub for view in views for sub in view.subscriptions()))
    if listing.items:
        session.note(NOT_FORWARDED_NOTICE, level="warning")
    session.output.print_listing(listing, info)


@subcommand(app, "create", DRY_RUN)
def create(
    session: CliSession,
    policy: Policy,
    name: Name,
    destinations: Annotated[
        list[str], typer.Argument(metavar="URL", help="Destinations: http, https or udp, with host and port.")
    ],
    mode: Annotated[
        str,
        typer.Option(metavar="ANY|ALL", help="ALL sends each point to all destinations, ANY to one of them in turn."),
    ] = "ALL",
) -> None:
    """Create a subscription.

    It names other servers for the points that are written to a retention policy. It is only stored: forwarding the
    points is the database's job. A cluster of reference nodes refuses it, because they would not forward them.
    """
    database, rp = parse_full_policy(policy)
    if mode.upper() not in list(SubscriptionMode):
        raise InvalidInput(f"invalid mode {mode!r}", value=mode, rule="ANY or ALL")
    command = CreateSubscription(
        database=database,
        policy=rp,
        name=name,
        mode=SubscriptionMode(mode.upper()),
        destinations=tuple(destinations),
    )
    check_destination_arguments(session, destinations)
    execute(
        session,
        command,
        show=lambda snap: make_subscription_listing(snap, [snap.policy(database, rp).subscription(name)]),
    )


@subcommand(app, "drop", YES, DRY_RUN)
def drop(session: CliSession, policy: Policy, name: Name) -> None:
    """Drop a subscription. Asks for confirmation."""
    database, rp = parse_full_policy(policy)
    snapshot, _ = session.read_snapshot()
    dropped = make_subscription_listing(snapshot, [snapshot.policy(database, rp).subscription(name)])
    destinations = ", ".join(dropped.items[0].destinations)
    question = f"this drops subscription {name!r} of {format_policy(database, rp)} to {destinations}"
    command = DropSubscription(database=database, policy=rp, name=name)
    execute(session, command, show=dropped, question=question)
