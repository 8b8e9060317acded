"""The result of `etcdmeta shard verify`, and its items."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from etcdmeta.model.names import name_nodes, pluralize
from etcdmeta.model.verification_record import format_rows_and_tombstones
from etcdmeta.report.items import Id, Item, OptionalText
from etcdmeta.report.listing import GREEN, MAGENTA, RED, Column, LazyItems, Listing, problem_column


class VerificationProgress(NamedTuple):
    """``done`` and ``total`` count copies: a shard once for each node that was asked to compare it."""

    done: int
    total: int
    compared_rows: int

    def describe(self) -> str:
        copies = pluralize(self.total, "copy", "copies")
        return f"verifying: {self.done:,} of {copies}, {pluralize(self.compared_rows, 'row')} compared"


class Difference(NamedTuple):
    """The owner ``node_id`` lacked rows that the node ``source`` has.

    It has the ``sent_rows`` now. It still lacks the ``withheld_rows``, because nothing proves that they are intact.
    """

    shard_id: int
    node_id: int
    source: int
    sent_rows: int
    withheld_rows: int


class MissedDeletions(NamedTuple):
    """The owner ``node_id`` lacked tombstones, and the node ``source`` has sent them."""

    shard_id: int
    node_id: int
    source: int
    sent_tombstones: int


@dataclass(frozen=True, slots=True)
class VerificationResult:
    """What `verify_shards` has found.

    - ``verified``: the shards whose serving owners all have the rows that any owner had.
    - ``problems``: for each other shard, why it is not verified.
    - ``warnings``: former owners that could not push their rows, and differences that are too many to be listed.
    - ``healed``: the verified shards of which a copy was found damaged meanwhile. The ``warnings`` name the nodes.
    - ``missed_deletions``: like ``differences``, for tombstones instead of rows.
    - ``healed_nodes``: for the shards in ``healed``, the ids of the nodes whose damaged copies serve again.
    """

    verified: Sequence[int]
    problems: Mapping[int, str]
    differences: Sequence[Difference]
    warnings: Sequence[str] = ()
    healed: Sequence[int] = ()
    missed_deletions: Sequence[MissedDeletions] = ()
    healed_nodes: Mapping[int, Sequence[int]] = field(default_factory=dict)

    @property
    def is_complete(self) -> bool:
        """Whether all shards are verified."""
        return not self.problems

    @property
    def sent_rows(self) -> int:
        return sum(difference.sent_rows for difference in self.differences)

    @property
    def sent_tombstones(self) -> int:
        return sum(each.sent_tombstones for each in self.missed_deletions)

    def describe(self) -> str:
        """``verified 11 of 12 shards; 900 missing rows were sent``."""
        text = f"verified {len(self.verified):,} of {pluralize(len(self.verified) + len(self.problems), 'shard')}"
        if self.healed:
            text += f"; {len(self.healed):,} had a damaged copy"
        if sent := format_rows_and_tombstones(self.sent_rows, self.sent_tombstones, "missing"):
            return f"{text}; sent {sent}"
        if self.healed:
            return text
        return f"{text}; the owners had the same rows" if self.verified and self.is_complete else text


class MissingRowsItem(Item):
    """Rows that the owner ``node`` lacked, and that the node ``source`` has.

    It has the ``sentRows`` now. It still lacks the ``withheldRows``, because they have no checksum.
    ``sentTombstones``: how many deletions had not reached it. It has them now.
    """

    node: Id
    source: Id
    sent_rows: int
    withheld_rows: int
    sent_tombstones: int = 0


class VerifiedShardItem(Item, kind="ShardVerificationList", plural="shards"):
    """The verification of a shard. ``problem`` says why it is not ``verified``; more may be ``missing`` then.

    ``healedNodes``: the nodes whose copies of a verified shard were damaged, and have healed during the verification.
    """

    shard: Id
    verified: bool
    missing: list[MissingRowsItem]
    problem: OptionalText
    healed_nodes: tuple[Id, ...] = ()


def make_verification_listing(result: VerificationResult, *, only_findings: bool = False) -> Listing[VerifiedShardItem]:
    """``only_findings``: leave out the verified shards of which no row was missing and no copy has healed."""
    missing: defaultdict[int, list[MissingRowsItem]] = defaultdict(list)
    for difference in result.differences:
        missing[difference.shard_id].append(MissingRowsItem.of(difference, node=difference.node_id, sent_tombstones=0))
    for missed in result.missed_deletions:
        missing[missed.shard_id].append(MissingRowsItem.of(missed, node=missed.node_id, sent_rows=0, withheld_rows=0))
    with_findings = {*missing, *result.healed_nodes}
    shard_ids = {*result.problems, *(with_findings if only_findings else result.verified)}
    sources = [
        {
            "shard": i,
            "verified": i not in result.problems,
            "missing": missing.get(i, []),
            "problem": result.problems.get(i),
            "healed_nodes": tuple(result.healed_nodes.get(i, ())),
        }
        for i in sorted(shard_ids)
    ]
    return Listing(
        VerifiedShardItem,
        LazyItems(VerifiedShardItem.model_validate, sources),
        columns=(
            Column("SHARD", lambda item: item.shard, right=True),
            Column("RESULT", _name_result, style=_choose_colour),
            Column("MISSING", _describe_missing),
            problem_column(lambda item: item.problem or ""),
        ),
        csv_cells={"missing": _describe_missing_for_csv},
        summary={
            "complete": result.is_complete,
            "verified": len(result.verified),
            "notVerified": len(result.problems),
            "sentRows": result.sent_rows,
            "sentTombstones": result.sent_tombstones,
        },
        warnings=result.warnings,
    )


def _name_result(item: VerifiedShardItem) -> str:
    if not item.verified:
        return "not verified"
    result = "repaired" if item.missing else "verified"
    return f"damaged on {name_nodes(item.healed_nodes)}, healed, {result}" if item.healed_nodes else result


def _choose_colour(item: VerifiedShardItem) -> str:
    if not item.verified:
        return RED
    return MAGENTA if item.missing or item.healed_nodes else GREEN


def _describe_missing(item: VerifiedShardItem) -> str:
    if not item.missing:
        return "nothing" if item.verified else "?"
    return ", ".join(map(_describe_rows, item.missing))


def _describe_rows(rows: MissingRowsItem) -> str:
    if sent := format_rows_and_tombstones(rows.sent_rows, rows.sent_tombstones):
        return f"n{rows.node} lacked {sent} of n{rows.source}"
    return f"n{rows.node} lacks {pluralize(rows.withheld_rows, 'row')} of n{rows.source}"


def _describe_missing_for_csv(item: VerifiedShardItem) -> str:
    """``n2:n1:900:0``: the node, the source, and the numbers of sent and withheld rows."""
    return ",".join(f"n{rows.node}:n{rows.source}:{rows.sent_rows}:{rows.withheld_rows}" for rows in item.missing)
