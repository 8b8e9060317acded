"""The cluster that is recorded for a release grows with the schema."""

import pytest

from etcdmeta.records import keys
from etcdmeta.records.codec import _MESSAGE_TYPES
from etcdmeta.records.keys import RecordKind
from etcdmeta.testing import local_store
from tests.backup.sample_cluster import read_store_records
from tests.stored.newest_cluster import fill_newest_cluster

NOT_WRITTEN = {RecordKind.PROGRESS}
UNUSED = {
    "Cluster.restore_notice",  # nobody can write to such a cluster
    "EpochStart.supersedes",  # needs two restores on different branches
    "EpochStart.is_move",  # needs a second etcd
    # Fields that only nodes of 0.7.0 write:
    "FileReport.failed_shards", "FileReport.failed_sources", "FileReport.failure", "FileReport.merge",
    "FileReport.merged_shards", "FileReport.merged_sources",
    # Fields that every release has:
    "Cluster.generation_base", "Cluster.ledger_floor", "Cluster.read_only", "Generation.operation_ids",
    "Import.first_user", "Import.planned_at", "Import.raised", "Import.users", "Liveness.agent_address",
    "Liveness.cache_age", "Liveness.clock", "Liveness.generation", "Liveness.host", "Liveness.interruptions",
    "Liveness.lease_seconds", "Liveness.version", "Move.size", "Move.source", "Node.down_since", "Plan.note",
    "Plan.prior_states", "Plan.reason", "Plan.remove_subjects", "Plan.replacement", "Plan.undoes", "Plan.undone_by",
    "Progress.bytes_done", "Progress.bytes_per_second", "Progress.bytes_total", "Subscription.place",
}  # fmt: skip


@pytest.fixture(scope="module")
def records():
    with local_store() as store:
        fill_newest_cluster(store)
        return [(keys.parse_key(key)[0], key, value) for key, value in read_store_records(store).items()]


def test_it_has_every_kind_of_record(records):
    kinds = {kind for kind, key, _ in records if key.startswith(keys.STATE_PREFIX)}
    assert set(RecordKind) - NOT_WRITTEN - kinds == set()


def visit_fields(message):
    """Yields the name of each field of a message and of the messages in it, and whether the field is set."""
    values = dict(message.ListFields())
    for field in message.DESCRIPTOR.fields:
        yield f"{message.DESCRIPTOR.name}.{field.name}", field in values
        if field in values and field.message_type and not field.message_type.GetOptions().map_entry:
            for inner in values[field] if field.is_repeated else [values[field]]:
                yield from visit_fields(inner)


def test_it_uses_every_new_field(records):
    messages = [_MESSAGE_TYPES[kind].FromString(value) for kind, _, value in records if kind in _MESSAGE_TYPES]
    fields = {field for message in messages for field in visit_fields(message)}
    used = {name for name, is_set in fields if is_set}
    assert {name for name, _ in fields} - used == UNUSED
