"""The scenario for a node that pulls, which is optional."""

from __future__ import annotations

from etcdmeta.model.doubts import find_report
from etcdmeta.nodetest.results import NotOffered
from etcdmeta.nodetest.shard import CountedShard
from etcdmeta.nodetest.stage import Stage


def force_an_incomplete_copy_to_serve(stage: Stage) -> None:
    """One former owner has the missing points, and the other has no files."""
    a, b, _ = stage.machines
    stage.require_of_all_nodes(
        find_report, NotOffered("the node does not pull; it needs start in WatchTasks, or a gate in Python")
    )
    shard = CountedShard(stage, a, b)
    shard.serve_only_from(b)
    shard.write(via=b)
    with stage.holding_cache(b):
        shard.replace_without_a_copy(b, a)
        stage.note(f"begin a read through {a}, which cannot pull from {b} yet")
        read = shard.begin_read(via=a)
        stage.give_time(read.done)
    shard.finish_read(a, read)
