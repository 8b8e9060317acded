"""The scenario for a node that deletes points at ``/query``."""

from __future__ import annotations

from http import HTTPStatus

from etcdmeta.nodetest.machines import Machine
from etcdmeta.nodetest.results import NotOffered
from etcdmeta.nodetest.selections import require_selections
from etcdmeta.nodetest.shard import CountedShard, deletion_path
from etcdmeta.nodetest.stage import EMPTY_DATABASE, Stage, quote_answer

SELECTED = "mem,host=a"
_NEIGHBOURS = ("mem,host=ab", "mem,host=b", "mem2,host=a")
_FIELDS = ("free", "used", "total")
_DRY_RUN_NAME = '"would_delete"'


def delete_while_an_owner_is_down(stage: Stage) -> None:
    a, b, c = stage.machines
    _require_deletions(stage, a)
    shard = CountedShard(stage, a, b)
    points = shard.write_series(a, [SELECTED, *_NEIGHBOURS], _FIELDS)
    _, start, end = sorted({point.key.time for point in points})
    covered = [point for point in points if point.key.series == SELECTED and point.key.time == start]
    rewritten_at_once, rewritten_after_move, _ = covered
    shard.wait_until_all_serve([a, b])

    stage.note(f"kill -9 {b}")
    stage.kill(b)
    shard.delete(c, make_statement(start, end), covered)
    shard.read_and_compare(a, f"a read through {a}")
    shard.overwrite(a, [rewritten_at_once])
    stage.note(f"start {b} again")
    stage.start(b)
    shard.count_on(a, b)

    shard.move(b, c)
    shard.overwrite(b, [rewritten_after_move])
    shard.count_on(c)


def make_statement(start: int, end: int) -> str:
    return f"DELETE FROM mem WHERE host = 'a' AND time >= {start} AND time < {end}"


def offers_deletions(stage: Stage, machine: Machine) -> bool:
    try:
        _require_deletions(stage, machine)
    except NotOffered:
        return False
    return True


def _require_deletions(stage: Stage, machine: Machine) -> None:
    """Raises `NotOffered`. A node may have its own ``/query``, so a success alone does not show that it deletes."""
    require_selections(stage, machine, "deletions")
    path = f"{deletion_path(EMPTY_DATABASE, make_statement(0, 1))}&dry_run=true"
    answer = stage.ask_once(machine, path, "")
    if answer.status != HTTPStatus.OK or _DRY_RUN_NAME not in answer.text:
        raise NotOffered(f"the node answers a dry run of DELETE at /query with: {quote_answer(answer)}")
