"""One scenario for each rule of the protocol. Each brings about the one moment at which its rule matters.

The simple ones come first, and later ones rely on them. So the first scenario that fails names the mistake.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple

from etcdmeta.agent.times import DEFAULT_TIMES
from etcdmeta.model.durations import DAY
from etcdmeta.nodetest.checked_copies import (
    copy_from_a_damaged_source,
    damage_files,
    remove_an_owner_with_more_points,
    verify_different_copies,
)
from etcdmeta.nodetest.deletions import delete_while_an_owner_is_down
from etcdmeta.nodetest.last_values import find_values_in_several_groups
from etcdmeta.nodetest.listings import list_changing_series
from etcdmeta.nodetest.losses import force_an_incomplete_copy_to_serve
from etcdmeta.nodetest.machines import Machine, is_listening
from etcdmeta.nodetest.selections import select_among_similar_series
from etcdmeta.nodetest.shard import CountedDatabase, CountedShard, PendingWrite
from etcdmeta.nodetest.stage import Stage

_LARGE_SHARD_POINTS = 4500
"""More than two pages of a `DatabaseNode`."""
_RETRY_SECONDS = 0.25


def store_on_one_node(stage: Stage) -> None:
    a, _, _ = stage.machines
    shard = CountedShard(stage, a)
    shard.write(via=a, count=_LARGE_SHARD_POINTS)
    shard.count_on(a)


def route_points(stage: Stage) -> None:
    database = CountedDatabase(stage, replicas=1)
    stage.note("create a database with one replica, and no shard group")
    for months, machine in enumerate(stage.machines):
        database.write(via=machine, count=100, age=months * 30 * DAY)  # each write creates a group
    for machine in stage.machines:
        stage.note(f"read through {machine}")
        database.read_and_compare(machine, f"a read through {machine}")


def kill_after_a_write(stage: Stage) -> None:
    a, b, _ = stage.machines
    shard = CountedShard(stage, a, b)
    shard.write(via=a)
    stage.kill(b, a)
    stage.note(f"kill -9 {a} and {b} at once, and start them again")
    stage.start(a, b)
    shard.count_on(a, b)


def copy_a_shard(stage: Stage) -> None:
    a, b, _ = stage.machines
    shard = CountedShard(stage, a)
    shard.write(via=a, count=_LARGE_SHARD_POINTS)
    shard.copy(a, b)
    shard.count_on(a, b)


def copy_from_a_dead_source(stage: Stage) -> None:
    a, b, _ = stage.machines
    shard = CountedShard(stage, a)
    stage.note(f"kill -9 {a}")
    stage.kill(a)
    shard.begin_copy(a, b)
    stage.give_time(lambda: not shard.is_copied_by(b))
    stage.note(f"start {a} again")
    stage.start(a)
    shard.finish_copy(a, b)
    shard.count_on(b)


def copy_onto_newer_points(stage: Stage) -> None:
    """In real life the target gets such points from routers, after the source has begun its export."""
    a, b, _ = stage.machines
    shard = CountedShard(stage, a, b)
    shard.serve_only_from(b)
    shard.write(via=b)
    shard.serve_only_from(a)
    shard.copy(a, b)
    shard.count_on(b)


def copy_onto_newer_values(stage: Stage) -> None:
    a, b, _ = stage.machines
    shard = CountedShard(stage, a, b)
    shard.serve_only_from(b)
    shard.overwrite(b, shard.first_points)
    shard.serve_only_from(a)
    shard.copy(a, b)
    shard.count_on(b)
    shard.copy(b, a)
    shard.count_on(a)


def write_during_a_copy(stage: Stage) -> None:
    a, b, c = stage.machines
    shard = CountedShard(stage, a)
    stage.wait_until_linked(b)
    stage.note(f"hold back what {b} sends to etcd, so that it can fetch a copy, but cannot report its end")
    b.link.hold_requests()
    shard.begin_copy(a, b)
    stage.give_time()
    stage.update_map(c)
    write = _begin_write(stage, shard, via=c)
    stage.note(f"let {b} reach etcd again")
    b.link.heal()
    shard.finish_write(write)
    shard.finish_copy(a, b)
    shard.count_on(a, b)


def write_with_an_old_token(stage: Stage) -> None:
    a, b, c = stage.machines
    shard = CountedShard(stage, a)
    with stage.holding_cache(c):
        shard.copy(a, b)
        write = _begin_write(stage, shard, via=c)
    shard.finish_write(write)
    shard.count_on(a, b)


def write_that_one_owner_refuses(stage: Stage) -> None:
    a, b, c = stage.machines
    shard = CountedShard(stage, a, c)
    with stage.holding_cache(c):
        shard.copy(a, b)
        write = _begin_write(stage, shard, via=c)  # its own gate accepts the old token, and that of the source does not
    shard.finish_write(write)
    shard.count_on(a, b, c)


def copy_from_a_lagging_source(stage: Stage) -> None:
    a, b, _ = stage.machines
    shard = CountedShard(stage, a)
    with stage.holding_cache(a):
        shard.begin_copy(a, b)
        stage.give_time(lambda: shard.is_served_by(b))
        write = _begin_write(stage, shard, via=a)
    shard.finish_write(write)
    shard.finish_copy(a, b)
    shard.count_on(a, b)


def restart_with_an_old_map(stage: Stage) -> None:
    a, b, c = stage.machines
    shard = CountedShard(stage, a)
    old_cache = stage.save_cache()
    shard.copy(a, b)
    stage.note(f"kill -9 {a} and its agent, and start them without etcd, with a cache file from before the copy")
    stage.kill(a, with_agent=True)
    a.replace_cache(old_cache)
    a.link.cut()
    # Otherwise the agent would get the metadata from the other agents.
    others = [*b.processes, *c.processes]
    for process in others:
        process.pause()
    stage.launch(a)
    write = _keep_offering_points(stage, shard, via=a)
    stage.note(f"let {a} reach etcd again")
    a.link.heal()
    for process in others:
        process.resume()
    shard.finish_write(write)
    for machine in stage.machines:
        stage.wait_until_ready(machine)
    shard.count_on(a, b)


def write_past_a_silent_owner(stage: Stage) -> None:
    a, b, _ = stage.machines
    shard = CountedShard(stage, a, b)
    stage.note(f"pause {b} with SIGSTOP")
    b.node.pause()
    shard.write(via=a)
    stage.note(f"kill -9 {b}, start it again, and wait until it serves")
    stage.kill(b)
    stage.start(b)
    shard.count_on(a, b)


def mark_the_source_of_an_unknown_copy(stage: Stage) -> None:
    a, b, c = stage.machines
    shard = CountedShard(stage, a, b)
    with stage.holding_cache(a):
        shard.copy(b, c)
        stage.note(f"kill -9 {b}")
        stage.kill(b)
        write = _begin_write(stage, shard, via=a)
    shard.finish_write(write)
    stage.note(f"start {b} again")
    stage.start(b)
    shard.count_on(c, a, b)


def read_through_a_lagging_owner(stage: Stage) -> None:
    a, b, _ = stage.machines
    shard = CountedShard(stage, a, b)
    shard.serve_only_from(b)
    with stage.holding_cache(b):
        shard.serve_only_from(a)
        shard.write(via=a)
        stage.note(f"begin a read through {b}, whose map still says that only it serves the shard")
        read = shard.begin_read(via=b)
        stage.give_time(read.done)
    shard.finish_read(b, read)


def read_without_an_owner(stage: Stage) -> None:
    a, b, _ = stage.machines
    shard = CountedShard(stage, a)
    stage.note(f"kill -9 {a}, and begin a read through {b}")
    stage.kill(a)
    read = shard.begin_read(via=b)
    stage.give_time(read.done)
    stage.note(f"start {a} again")
    stage.start(a)
    shard.finish_read(b, read)


def lose_the_shard_from_the_map(stage: Stage) -> None:
    a, _, _ = stage.machines
    without_shard = stage.back_up_etcd("without-shard")
    shard = CountedShard(stage, a)
    with_shard = stage.back_up_etcd("with-shard")
    stage.note("restore a backup of etcd from before the shard was created, and accept it")
    stage.restore_etcd(without_shard)
    stage.note(f"kill -9 {a}, and start it again")
    stage.kill(a)
    stage.start(a)
    stage.give_time()
    stage.note("restore a backup of etcd that has the shard, and accept it")
    stage.restore_etcd(with_shard)
    shard.write(via=a)
    shard.count_on(a)


def _begin_write(stage: Stage, shard: CountedShard, via: Machine) -> PendingWrite:
    """A correct node may be unable to answer this write before the fault has ended."""
    stage.note(f"begin to write 10 points through {via}")
    write = shard.begin_write(via)
    stage.give_time(write.request.done)
    return write


def _keep_offering_points(stage: Stage, shard: CountedShard, via: Machine) -> PendingWrite:
    """Returns the last write. Without etcd, no request shows whether the node has finished its start."""
    stage.give_time(lambda: is_listening(via.host), seconds=3 * DEFAULT_TIMES.attempt)
    stage.note(f"write 10 points through {via}, again and again")
    # An embedded agent waits for etcd at its start, before it lets its node use the cache file.
    limit = time.monotonic() + stage.patience + (DEFAULT_TIMES.attempt if via.agent is None else 0)
    while True:
        write = shard.begin_write(via)
        stage.give_time(write.request.done, seconds=limit - time.monotonic())
        if time.monotonic() >= limit or write.request.result().is_success:
            return write
        stage.give_time(seconds=_RETRY_SECONDS)


class Scenario(NamedTuple):
    """``page`` and ``heading``: where the manual explains the rule."""

    name: str
    rule: str
    play: Callable[[Stage], None]
    page: str
    heading: str


SCENARIOS = (
    Scenario(
        "storage",
        "A node returns every point that it has stored.",
        store_on_one_node,
        "storage",
        "What the storage must do",
    ),
    Scenario(
        "routing",
        "A point that one node has acknowledged can be read through every node.",
        route_points,
        "languages",
        "Find the shard of a point",
    ),
    Scenario(
        "selection",
        "A read with a selection returns exactly the selected points.",
        select_among_similar_series,
        "node-test",
        "Optional rules",
    ),
    Scenario(
        "read",
        "A read asks for the current map, and uses only owners that serve.",
        read_through_a_lagging_owner,
        "languages",
        "Route a read",
    ),
    Scenario(
        "durability",
        "A write is acknowledged only when all owners have stored it.",
        kill_after_a_write,
        "languages",
        "Route a write",
    ),
    Scenario(
        "partial-read",
        "A read fails if no owner of one of its shards answers.",
        read_without_an_owner,
        "languages",
        "Route a read",
    ),
    Scenario(
        "copy",
        "A copy succeeds only when the target has every point of the source.",
        copy_a_shard,
        "languages",
        "Tasks",
    ),
    Scenario(
        "failed-copy",
        "A copy fails if its export has failed.",
        copy_from_a_dead_source,
        "languages",
        "Tasks",
    ),
    Scenario(
        "merge",
        "A copy adds to the points of the target, and never replaces them.",
        copy_onto_newer_points,
        "languages",
        "Tasks",
    ),
    Scenario(
        "versions",
        "The newer value of a point wins, in whatever order the values arrive.",
        copy_onto_newer_values,
        "storage",
        "What the storage must do",
    ),
    Scenario(
        "write-to-all",
        "A router also writes to owners that are still copying.",
        write_during_a_copy,
        "languages",
        "Route a write",
    ),
    Scenario(
        "token",
        "Every write passes the gate, which refuses a token from before the latest copy.",
        write_with_an_old_token,
        "languages",
        "The gate",
    ),
    Scenario(
        "refusal",
        "A write that one owner refuses is not acknowledged, although others have stored it.",
        write_that_one_owner_refuses,
        "languages",
        "Route a write",
    ),
    Scenario(
        "export",
        "A copy sends its ticket, and the source exports only when its map has reached it.",
        copy_from_a_lagging_source,
        "languages",
        "The gate",
    ),
    Scenario(
        "floor",
        "An export raises the floor, which a read does not, and the floor survives a restart.",
        restart_with_an_old_map,
        "languages",
        "The gate",
    ),
    Scenario(
        "catch-up",
        "A silent owner is marked, and serves again only after it has caught up.",
        write_past_a_silent_owner,
        "languages",
        "Route a write",
    ),
    Scenario(
        "mark",
        "A mark never acknowledges a write: another round with a new map must follow.",
        mark_the_source_of_an_unknown_copy,
        "languages",
        "Route a write",
    ),
    Scenario(
        "deletion",
        "A deletion removes exactly the selected points for good, and a later write stays.",
        delete_while_an_owner_is_down,
        "node-test",
        "Optional rules",
    ),
    Scenario(
        "listing",
        "A list has every selected series and field, and none that is deleted.",
        list_changing_series,
        "node-test",
        "Optional rules",
    ),
    Scenario(
        "last-value",
        "The first and the last value are right, in whichever shard group they are.",
        find_values_in_several_groups,
        "node-test",
        "Optional rules",
    ),
    Scenario(
        "pull",
        "After a loss, an owner pulls from the former owners before it answers a read.",
        force_an_incomplete_copy_to_serve,
        "languages",
        "After a crash",
    ),
    Scenario(
        "verify",
        "A verification gives each serving owner the points and newer values that another one has.",
        verify_different_copies,
        "languages",
        "Push rows",
    ),
    Scenario(
        "hand-over",
        "A former owner deletes its files only after the owners have all that is in them.",
        remove_an_owner_with_more_points,
        "languages",
        "Push rows",
    ),
    Scenario(
        "damage",
        "A damaged copy answers with no wrong or missing point, and heals without an operator.",
        damage_files,
        "languages",
        "Damaged copies",
    ),
    Scenario(
        "spread",
        "A copy from a damaged source fails, so that the damage does not reach its target.",
        copy_from_a_damaged_source,
        "languages",
        "Damaged copies",
    ),
    Scenario(
        "files",
        "Files are deleted only for a drop task, never because the map lacks their shard.",
        lose_the_shard_from_the_map,
        "languages",
        "Tasks",
    ),
)
