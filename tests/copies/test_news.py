"""The routine reports of other nodes wake no job. A large cluster has several of them in a second."""

from __future__ import annotations

from unittest import mock

import pytest

from etcdmeta.copies.copy_requests import RequestedCopies
from etcdmeta.copies.job import Urgency
from etcdmeta.copies.verification_news import VerificationNews
from etcdmeta.model.entities import Liveness, Node
from etcdmeta.model.verification_record import Verification
from etcdmeta.records import keys
from etcdmeta.store.listeners import Publication
from tests.model.snapshots import apply_events
from tests.model.test_large_groups import make_builder, make_wide_group


class Cluster:
    """The nodes 3 and 4, which are live and own the same shards."""

    def __init__(self):
        self.builder = make_builder(40)
        for node_id in (3, 4):
            self.builder.node(Node(id=node_id, host=f"db{node_id}:8088", reports_liveness=True))
            self.builder.put(*liveness(node_id))
            self.builder.put(*verification(node_id))
        self.snapshot = self.builder.build()

    def latest(self):
        return self.snapshot

    def publish(self, key, value):
        event = self.builder.delete(key) if value is None else self.builder.put(key, value)
        self.snapshot, changes = apply_events(self.snapshot, event)
        return Publication(self.snapshot, changes, False, [event])


def liveness(node_id, **fields):
    return keys.liveness(node_id), Liveness(node_id=node_id, instance=1, since=1, **fields)


def verification(node_id, starts=1, **fields):
    return keys.verification(node_id), Verification(node_id=node_id, starts=starts, **fields)


def group(status):
    return keys.group(1, 1, 10, 1), make_wide_group(1, 40, status)


@pytest.mark.parametrize(
    ("record", "is_news"),
    [
        (liveness(4, generation=9), False),
        (verification(4, running_count=2), False),
        (verification(4, reported_at=5), False),
        (liveness(4, database_problem="refused"), True),
        ((keys.liveness(4), None), True),
        (verification(4, starts=2), True),
        (verification(3, request=1), True),
        (group("failed"), True),
    ],
)
def test_news_for_verification(record, is_news):
    cluster = Cluster()
    news = VerificationNews(3, None, mock.Mock(), 1.0, mock.Mock())
    news.note(cluster.publish(*liveness(3)))
    assert (news.note(cluster.publish(*record)) is not Urgency.NONE) == is_news


def test_only_a_node_with_copies_follows_all_changes():
    cluster = Cluster()
    target, other = RequestedCopies(cluster, 3), RequestedCopies(cluster, 4)

    def follow(record):
        publication = cluster.publish(*record)
        are_woken = [each.on_publication(publication) for each in (target, other)]
        assert other.find_all() == []
        return are_woken, [copy.shard.id for copy in target.find_all()]

    follow(liveness(3))
    assert follow(liveness(4, generation=1)) == ([False, False], [])
    assert follow(group("copying")) == ([True, False], [1001])
    assert follow(liveness(4, generation=2)) == ([True, False], [1001])
    assert follow(group("active")) == ([True, False], [])
    assert follow(liveness(4, generation=3)) == ([False, False], [])
