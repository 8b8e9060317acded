"""``etcdmeta cluster recover``: restores the newest metadata that the agents or their files hold."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from etcdmeta.admin.recovery import prepare_recovery
from etcdmeta.backup.recover import RecoveryPlan, RecoveryResult
from etcdmeta.cli.commands.cluster import app
from etcdmeta.cli.commands.restore import finish_restore
from etcdmeta.cli.runtime.app import DRY_RUN, YES, subcommand
from etcdmeta.cli.runtime.id_margin import IdMargin
from etcdmeta.cli.runtime.known_agents import KnownAgents
from etcdmeta.cli.runtime.operator import agent_tls
from etcdmeta.cli.runtime.session import CliSession, confirm
from etcdmeta.model.names import check_node_address
from etcdmeta.report.items import Id, Item, OptionalId, OptionalTime
from etcdmeta.report.listing import Column, Listing, problem_column
from etcdmeta.report.text import format_time_to_second


class RecoverySourceItem(Item, kind="RecoverySourceList", plural="sources"):
    """An agent, a file or etcd, and the metadata that it has. What is unknown is null.

    ``verdict``: chosen, newest, older, forked, given up, other cluster, no answer or no access. The envelope's
    ``summary`` has ``state`` (refused, planned or recovered), the new ``generation``, ``saved`` (the backup of what was
    replaced), ``idMargin`` and ``needPassword`` (names of users).
    """

    source: str
    node_id: OptionalId
    cluster_id: Id | None
    epoch: Id | None
    generation: int | None
    changed_at: OptionalTime
    verdict: str
    problem: str | None


@subcommand(
    app,
    "recover",
    YES,
    DRY_RUN,
    epilog="The agents keep running. A healthy cluster is never replaced. If the command is interrupted, run it again. "
    "`etcdmeta help recovery` has all steps.",
)
def recover(
    session: CliSession,
    files: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="FILE",
            help="The last backup, for passwords and the history; files from the data directories of agents.",
        ),
    ] = None,
    agents: Annotated[
        list[str] | None,
        typer.Option("--agent", metavar="HOST:PORT", help="Also ask this agent. Can be repeated."),
    ] = None,
    choose: Annotated[
        str | None, typer.Option("--choose", metavar="SOURCE", help="Restore this source instead of the newest.")
    ] = None,
    old_passwords: Annotated[
        bool,
        typer.Option("--old-passwords", help="Take passwords from a backup although they may have been changed since."),
    ] = False,
    save_to: Annotated[
        Path, typer.Option("--save-to", metavar="DIR", help="Directory for the backup of what etcd has now.")
    ] = Path(),
    id_margin: IdMargin = None,
) -> None:
    """Restore the agents' metadata after etcd has lost it.

    Shows what each agent and file has, and asks for confirmation.
    """
    for address in agents or ():
        check_node_address(address)
    store = session.store(wait=False)
    addresses = [*(agents or ()), *KnownAgents(session.settings, session.environ).addresses]
    with session.show_progress("comparing agents and files"):
        recovery = prepare_recovery(
            store,
            *(files or ()),
            agents=addresses,
            choose=choose,
            old_passwords=old_passwords,
            tls=agent_tls(session),
            id_margin=id_margin,
            timeout=session.remaining_seconds(),
        )
    plan = recovery.plan
    if recovery.move_refusal is not None and not session.dry_run:
        session.output.print_listing(_make_listing(RecoveryPlan(plan.sources, recovery.move_refusal)))
        raise recovery.move_refusal  # before the question
    if session.output.is_table or plan.refusal is not None:
        session.output.print_listing(_make_listing(plan))
    what, warnings = recovery.review()
    for warning in warnings:
        session.note(warning, level="warning")
    if session.dry_run:
        session.output.print_result(f"would recover {what}", _make_listing(plan))
        return
    confirm(session, f"this recovers {what}")
    with session.show_progress("recovering") as progress:
        result = recovery.run(save_to, on_progress=progress.update)
    if result.saved is not None:
        session.output.print_message(f"backed up what etcd had to {result.saved}")
    what = recovery.describe(result.skipped_ids)
    session.output.print_result(f"recovered {what} (generation {result.generation})", _make_listing(plan, result))
    finish_restore(session, recovery.agents, result.generation)


def _make_listing(plan: RecoveryPlan, result: RecoveryResult | None = None) -> Listing[RecoverySourceItem]:
    items = [
        RecoverySourceItem(
            source=source.name,
            node_id=source.node_id,
            cluster_id=source.state.cluster.cluster_id if source.state else None,
            epoch=source.state.cluster.epoch if source.state else None,
            generation=source.generation,
            changed_at=source.state.changed_at if source.state else None,
            verdict=str(verdict),
            problem=source.problem or None,
        )
        for source, verdict in plan.sources
    ]
    return Listing(
        RecoverySourceItem,
        items,
        columns=(
            Column("SOURCE", lambda item: item.source),
            Column("NODE", lambda item: item.node_id and f"n{item.node_id}", right=True),
            Column("GENERATION", lambda item: item.generation or "?", right=True),
            Column("LAST CHANGE", lambda item: format_time_to_second(item.changed_at) if item.changed_at else "?"),
            Column("VERDICT", lambda item: item.verdict),
            Column("CLUSTER", lambda item: item.cluster_id or "?", wide=True),
            Column("EPOCH", lambda item: item.epoch or "?", wide=True),
            problem_column(lambda item: item.problem or ""),
        ),
        summary={
            "state": "refused" if plan.refusal else "recovered" if result else "planned",
            "generation": result.generation if result else None,
            "saved": str(result.saved) if result and result.saved else None,
            "idMargin": None if plan.refusal else (result or plan).skipped_ids,
            "needPassword": list(plan.need_password),
        },
    )
