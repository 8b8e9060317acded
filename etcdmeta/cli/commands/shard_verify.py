"""``etcdmeta shard verify``: compare the copies of shards, and fill their gaps."""

from __future__ import annotations

import time

from etcdmeta.admin.verification import PATIENCE_SECONDS, verify_shards
from etcdmeta.cli.commands.shard import app
from etcdmeta.cli.commands.shard_options import OptionalShardIds
from etcdmeta.cli.runtime import exit_codes
from etcdmeta.cli.runtime.app import Patience, subcommand
from etcdmeta.cli.runtime.parse import parse_patience
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.report.verification import VerificationProgress, make_verification_listing

_SECONDS_BETWEEN_NOTES = 10.0


@subcommand(
    app,
    "verify",
    epilog="Each node that has rows of a shard sends the serving owners those that they lack, at full speed. An owner "
    "that has missed a deletion gets it, too, and deletes those points. Writes can continue. The command waits for "
    "a damaged copy while its healing advances, and then verifies the shard again. Without IDs, the table "
    "has only the shards with a finding. Ctrl-C ends only the waiting."
    "\n\nExit code: 0 all are verified, 8 some are not, 124 not done before --timeout.",
)
def verify(
    session: CliSession,
    ids: OptionalShardIds = None,
    patience: Patience = f"{PATIENCE_SECONDS:g}s",
) -> int:
    """Compare the copies of shards, and fill their gaps."""
    seconds = parse_patience(patience)
    store, noted_at = session.store(), time.monotonic()

    def show(progress: VerificationProgress) -> None:
        nonlocal noted_at
        if session.status_line.enabled:
            session.status_line.draw(progress.describe())
        elif time.monotonic() - noted_at >= _SECONDS_BETWEEN_NOTES:
            noted_at = time.monotonic()
            session.note(progress.describe())

    def show_wait(text: str) -> None:
        if session.status_line.enabled:
            session.status_line.draw(text)
        else:
            session.note(text)

    timeout = session.remaining_seconds()
    try:
        result = verify_shards(store, ids or None, report=show, patience=seconds, timeout=timeout, on_wait=show_wait)
    finally:
        session.status_line.draw("")
    _, info = session.read_snapshot()
    output = session.output
    listing = make_verification_listing(result, only_findings=output.is_table and not ids)
    if listing.items or not output.is_table:
        output.print_listing(listing, info)
    else:
        for warning in listing.warnings:
            session.note(warning, level="warning")
    output.print_message(result.describe())
    if result.is_complete:
        return 0
    session.note(f"Next: `etcdmeta shard explain {min(result.problems)}`")
    return exit_codes.PARTLY_DONE
