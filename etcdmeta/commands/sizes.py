"""`ReportSizes`: a node says how large its copies of shards are."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import ClassVar

from etcdmeta.commands.base import (
    Command,
    CommandContext,
    PreparedTransaction,
    TransactionBuilder,
    check_unsigned,
    unchanged,
)
from etcdmeta.commands.node import get_unremoved_node
from etcdmeta.errors import InvalidInput, Refused
from etcdmeta.model.size_record import REPORT_COMMAND, SHARDS_PER_PAGE, SizeReport, page_of
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record

MAX_PAGES = 64
MAX_SHARDS = 4 * SHARDS_PER_PAGE
_MAX_REMOVED_NODES = 16
"""These three keep one command within the limits of a transaction, whatever the ids are."""


class ReportSizes(Command):
    """Replaces ``pages`` of a node's sizes. ``sizes`` has the bytes for each of ``shards``. An empty page is deleted.

    - ``settled``: pairs of a shard's id and its settled size, for those of which that is less. None if the node does
      not follow that.
    - ``found_bytes``, ``most_bytes``: see `SizeReport`. Without them, no disk confirms or refutes the sizes.

    It also deletes the pages of removed nodes, which an older release leaves behind.

    Compares: ``mod(node/N)``.
    Writes: ``sizes/N/…``.
    Result: ``node_id``.
    Errors: `NodeNotFound`, `InvalidInput`, and `Refused` in another epoch.
    """

    NAME: ClassVar[str] = REPORT_COMMAND

    node_id: int
    epoch: int
    pages: tuple[int, ...]
    shards: tuple[int, ...] = ()
    sizes: tuple[int, ...] = ()
    settled: tuple[tuple[int, int], ...] | None = None
    found_bytes: int | None = None
    most_bytes: int | None = None

    @classmethod
    def split(
        cls,
        node_id: int,
        epoch: int,
        pages: Iterable[int],
        sizes: Mapping[int, int],
        *,
        settled: Mapping[int, int] | None = None,
        found_bytes: int | None = None,
        most_bytes: int | None = None,
    ) -> Iterator[ReportSizes]:
        """The commands that replace any number of pages. The mappings may also have the shards of other pages."""
        by_page = _sort_into_pages(sizes)
        waiting = sorted(pages)
        while waiting:
            taken: list[int] = []
            shards: list[int] = []
            while waiting and len(taken) < MAX_PAGES and len(shards) + len(by_page[waiting[-1]]) <= MAX_SHARDS:
                taken.append(waiting.pop())
                shards += by_page[taken[-1]]
            yield cls(
                node_id=node_id,
                epoch=epoch,
                pages=taken,
                shards=shards,
                sizes=[sizes[i] for i in shards],
                settled=None if settled is None else [(i, settled[i]) for i in shards if i in settled],
                found_bytes=found_bytes,
                most_bytes=most_bytes,
            )

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot = context.snapshot
        self._check_fields()
        node = get_unremoved_node(snapshot, self.node_id)
        if snapshot.position.epoch != self.epoch:
            raise Refused(
                "the cluster was restored in the meantime", value=self.epoch, rule="a report applies to one epoch"
            )
        summary, result = f"node {node.id} has reported the sizes of its copies", {"node_id": node.id}
        if not self.pages:
            return unchanged(summary, result)

        # The old pages are not compared, because nothing of them is kept. That also replaces a quarantined one.
        builder = TransactionBuilder().require_mod_revision(keys.node(node.id), node.mod_revision)
        sizes, settled = dict(zip(self.shards, self.sizes, strict=True)), dict(self.settled or ())
        by_page = _sort_into_pages(sizes)
        for page in self.pages:
            if shards := tuple(by_page[page]):
                report = SizeReport(
                    node_id=node.id,
                    page=page,
                    shards=shards,
                    sizes=tuple(sizes[i] for i in shards),
                    settled={i: settled[i] for i in shards if i in settled},
                    has_settled=self.settled is not None,
                    found_bytes=self.found_bytes,
                    most_bytes=self.most_bytes,
                )
                builder.put(keys.sizes(node.id, page), encode_record(report))
            else:
                builder.delete(keys.sizes(node.id, page))
        for node_id in _find_removed_reporters(snapshot)[:_MAX_REMOVED_NODES]:
            builder.delete_range(*keys.sizes_range(node_id))
        return builder.build(summary, result)

    def _check_fields(self) -> None:
        if len(self.shards) != len(self.sizes):
            message = f"{len(self.sizes)} sizes for {len(self.shards)} shards"
            raise InvalidInput(message, value=len(self.sizes), rule="each shard has one size")
        others = (*chain.from_iterable(self.settled or ()), self.found_bytes or 0, self.most_bytes or 0)
        check_unsigned((*self.pages, *self.shards, *self.sizes, *others), "page, shard id or size")
        if missing := set(map(page_of, self.shards)).difference(self.pages):
            rule = f"a report replaces whole pages of {SHARDS_PER_PAGE} shard ids"
            raise InvalidInput(f"page {min(missing)} has shards, but is not named", value=min(missing), rule=rule)


def _sort_into_pages(shard_ids: Iterable[int]) -> defaultdict[int, list[int]]:
    by_page = defaultdict[int, list[int]](list)
    for shard_id in sorted(shard_ids):
        by_page[page_of(shard_id)].append(shard_id)
    return by_page


def _find_removed_reporters(snapshot: Snapshot) -> list[int]:
    """A removal is final, so these nodes need no compare."""
    reporters = map(snapshot.find_node, sorted(snapshot.tables.size_pages))
    return [node.id for node in reporters if node is not None and node.state == NodeState.REMOVED]
