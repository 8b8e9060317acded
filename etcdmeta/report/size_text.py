"""Sums of sizes as text, and their order. A sum with unknown parts never looks complete."""

from __future__ import annotations

from etcdmeta.model.names import pluralize
from etcdmeta.model.size_totals import DataSize, SizeTotal
from etcdmeta.report.text import format_size


def format_size_cell(size: int | None, min_bytes: int = 0) -> str:
    """``12 MiB``; ``≥12 MiB`` if only ``min_bytes`` is known; otherwise ``?``."""
    if size is not None:
        return format_size(size)
    return f"≥{format_size(min_bytes)}" if min_bytes else "?"


def format_data_size(size: DataSize) -> str:
    """``12 MiB, 24 MiB in all copies``."""
    one_copy = format_size_cell(size.one_copy.bytes, size.one_copy.min_bytes)
    all_copies = format_size_cell(size.all_copies.bytes, size.all_copies.min_bytes)
    return f"{one_copy}, {all_copies} in all copies"


def describe_total(total: SizeTotal, part: str, parts: str) -> str:
    """``12 MiB``, ``at least 12 MiB (unknown for 2 shards)``, ``unknown``."""
    if not total.unknown:
        return format_size(total.min_bytes)
    if not total.min_bytes:
        return "unknown"
    return f"at least {format_size(total.min_bytes)} (unknown for {pluralize(total.unknown, part, parts)})"


def rank_by_size(total: SizeTotal) -> tuple[int, bool]:
    """Sorts the largest first, by what is known. A sum of which nothing is known follows even an empty one."""
    return -total.min_bytes, total.bytes is None
