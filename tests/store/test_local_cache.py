"""The local cache reads all records again if it must, however long that takes."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

import pytest

from etcdmeta.cache.config import FollowerConfig
from etcdmeta.consensus.local import LocalCluster, LocalStrategy

if TYPE_CHECKING:
    from collections.abc import Iterator

    from etcdmeta.records.transaction import ReadResult
    from tests.store.worlds import World


class SlowStrategy(LocalStrategy):
    """Takes 0.1 s for each record of a list."""

    def list(self, start: bytes, end: bytes, **options: Any) -> Iterator[ReadResult]:
        for page in super().list(start, end, **(options | {"page": 1})):
            time.sleep(0.1)
            yield page


@pytest.mark.long
def test_list_may_take_longer_than_the_timeout_of_a_page(local: World) -> None:
    store = local.open()
    store.init_cluster()
    for number in range(5):
        store.create_database(f"metrics{number}")
    assert len(local.records()) > 10
    shared = local.raw.cluster  # type: ignore[attr-defined]
    assert isinstance(shared, LocalCluster)
    slow = local.open(SlowStrategy(shared), follower=FollowerConfig(page_timeout=0.5))
    assert len(slow.snapshot().databases()) == 5


def test_consistent_read_during_which_the_epoch_changes(local: World, monkeypatch) -> None:
    reader = local.open()
    reader.init_cluster()
    operator = local.open()
    old, read = reader.snapshot().cluster.epoch, reader.strategy.read

    def accept_then_read(*arguments, **options):
        monkeypatch.undo()
        operator.accept_restore()
        return read(*arguments, **options)

    monkeypatch.setattr(reader.strategy, "read", accept_then_read)
    assert reader.read_consistent().cluster.epoch == operator.snapshot().cluster.epoch != old
