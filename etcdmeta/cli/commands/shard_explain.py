"""``etcdmeta shard explain``: why a shard has its health, and what happened to its owners."""

from __future__ import annotations

from collections.abc import Iterable

from etcdmeta.cli.commands.shard import ShardIds, app
from etcdmeta.cli.commands.shard_options import make_status_view
from etcdmeta.cli.display.next_steps import next_lines
from etcdmeta.cli.display.table import HEALTH_COLOURS, RenderOptions
from etcdmeta.cli.display.text import escape_unprintable, to_ascii, wrap_text
from etcdmeta.cli.runtime.app import subcommand
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.cli.runtime.terminal import print_screens
from etcdmeta.model.health import (
    Health,
)
from etcdmeta.report.advice import Advice
from etcdmeta.report.cluster_health import MAX_CACHE_AGE_SECONDS
from etcdmeta.report.shard_explain import ShardExplanationItem, explain_from_store, make_explanation_listing
from etcdmeta.report.shard_status import ShardFilter
from etcdmeta.report.text import format_time_to_second

MAX_TEXT_WIDTH = 100
"""Lines are not longer than this on a wide terminal, because short lines are easier to read."""


def explanation_lines(explanation: ShardExplanationItem, options: RenderOptions) -> list[str]:
    """Return the lines of the screen. On a terminal, long sentences are wrapped."""
    width = None if options.width is None else min(options.width, MAX_TEXT_WIDTH)

    def wrap(indent: str, sentences: Iterable[str]) -> list[str]:
        texts = map(escape_unprintable, sentences)
        if options.ascii:
            texts = map(to_ascii, texts)
        return [line for text in texts for line in wrap_text(text, width, indent)]

    health = explanation.health
    painted_health = options.paint(health, HEALTH_COLOURS[Health(health)])
    lines = [line.replace(f" is {health}.", f" is {painted_health}.") for line in wrap("", explanation.why)]
    for title, owners in (("Owners", explanation.owners), ("Former owners", explanation.former_owners)):
        if owners:
            lines += ["", options.paint(title, "1")]
        for owner in owners:
            lines += wrap("  ", [f"n{owner.node_id} {owner.host}: {owner.now}"])
            for change in owner.history:
                lines += wrap("    ", [f"{format_time_to_second(change.time)}  {change.what}, by {change.actor}"])
            lines += wrap("    ", owner.waits_for)
    if explanation.gap:
        lines += ["", *wrap("", [f"The history is incomplete: {options.complete(explanation.gap)}."])]
    lines += ["", options.paint("Verification", "1"), *wrap("  ", explanation.verification)]
    if explanation.plans:
        lines += ["", options.paint("Plans", "1"), *wrap("  ", map(options.complete, explanation.plans))]
    advice = [Advice(step.command, step.remark) for step in explanation.advice] or [Advice(remark="nothing to do")]
    return [*lines, "", options.paint("Next", "1"), *next_lines(advice, options, label="  ")]


@subcommand(
    app,
    "explain",
    epilog="The history goes back as far as the ledger is kept and etcd is not compacted.",
)
def explain_shards(session: CliSession, ids: ShardIds) -> None:
    """Explain the health of shards, and what to do.

    Shows the rule behind the health, the history of each owner, what a copy waits for, when the shard was last
    verified, and the commands that help.
    """
    session.store(or_agents=True)
    view = make_status_view(session, ShardFilter(shards=ids), max_age=MAX_CACHE_AGE_SECONDS)
    explanations = [
        explain_from_store(session.store(), view, status, session.remaining_seconds()) for status in view.select(ids)
    ]
    listing = make_explanation_listing(view, explanations, session.flags)
    options = session.output.render_options()
    screens = (explanation_lines(explanation, options) for explanation in explanations)
    print_screens(session, screens, listing, view.snapshot_info)
