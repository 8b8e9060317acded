"""Custom records, as items."""

from __future__ import annotations

from collections.abc import Iterable

from etcdmeta.model.custom_records import CLUSTER_SCOPE, CustomRecord
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.report.items import Item
from etcdmeta.report.listing import Column, Listing


class CustomRecordItem(Item, kind="CustomRecordList", plural="custom records"):
    """A custom record. ``database`` is null if it belongs to the cluster.

    ``text`` is its JSON as it was written, so that numbers keep all their digits. ``sizeBytes``: the size of that text.
    """

    database: str | None
    name: str
    version: int
    size_bytes: int
    text: str


def make_record_listing(snapshot: Snapshot, records: Iterable[CustomRecord]) -> Listing[CustomRecordItem]:
    return Listing(
        CustomRecordItem,
        [make_record_item(snapshot, record) for record in records],
        columns=(
            Column("DATABASE", lambda item: item.database, can_shorten=True),
            Column("NAME", lambda item: item.name, can_shorten=True),
            Column("VERSION", lambda item: item.version, right=True),
            Column("BYTES", lambda item: item.size_bytes, right=True),
        ),
        name=lambda item: item.name,
    )


def make_record_item(snapshot: Snapshot, record: CustomRecord) -> CustomRecordItem:
    is_of_cluster = record.database_id == CLUSTER_SCOPE
    stored = record.text.encode("utf-8", "surrogateescape")
    return CustomRecordItem(
        database=None if is_of_cluster else snapshot.database_by_id(record.database_id).name,
        name=record.name,
        version=record.version,
        size_bytes=len(stored),
        text=stored.decode("utf-8", "backslashreplace"),  # Another program may have stored any bytes.
    )
