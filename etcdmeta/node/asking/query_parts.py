"""Divides a query into parts, so that each key is in exactly one of them.

A truncated group keeps its later rows, and a new group takes the writes for the same times. A key can then be in both.
Only a merged read can tell which row is the newer one, so it replaces the owners' answers for such times.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from etcdmeta.node.asking.reading import Part

Trim = Callable[[Part], Awaitable[Part | None]]
"""Narrows a part to the times from its first selected row to its last one. None if it has no such row."""


async def divide(whole: Part, trim: Trim) -> list[Part]:
    """An owner can answer a part with one shard. A part with several needs a merged read."""
    parts: list[Part] = []
    for span in whole.cut_at_edges():
        parts += await _divide_span(span, trim)
    return [part for part in parts if part.start < part.end]


async def _divide_span(span: Part, trim: Trim) -> list[Part]:
    # Any group would give the right result. The one that takes the writes probably has most rows.
    main_group = max((shard.group for shard in span.shards), key=lambda group: (group.contains(span.start), group.id))
    main = [shard for shard in span.shards if shard.group.id == main_group.id]
    others = [shard for shard in span.shards if shard.group.id != main_group.id]

    # A row that reaches the other groups after this look was not acknowledged when the query began.
    shared = await trim(span._replace(shards=others))
    if shared is None:
        return [Part([shard], span.start, span.end) for shard in main]
    before = [Part([shard], span.start, shared.start) for shard in main]
    after = [Part([shard], shared.end, span.end) for shard in main]
    return [*before, shared._replace(shards=span.shards), *after]
