"""The scenario for a node that deletes points at ``/query``."""

from __future__ import annotations

from http import HTTPStatus
from textwrap import shorten

from etcdmeta.demo.writer import ask_node
from etcdmeta.nodetest.machines import Machine
from etcdmeta.nodetest.results import NotOffered
from etcdmeta.nodetest.shard import CountedShard, deletion_path
from etcdmeta.nodetest.stage import EMPTY_DATABASE, Stage, format_answer

_SELECTED = "mem,host=a"
_NEIGHBOURS = ("mem,host=ab", "mem,host=b", "mem2,host=a")
_FIELDS = ("free", "used", "total")
_DRY_RUN_NAME = '"would_delete"'
_MAX_ANSWER_CHARACTERS = 400


def delete_while_an_owner_is_down(stage: Stage) -> None:
    a, b, c = stage.machines
    _require_deletions(stage, a)
    shard = CountedShard(stage, a, b)
    points = shard.write_series(a, [_SELECTED, *_NEIGHBOURS], _FIELDS)
    _, start, end = sorted({point.key.time for point in points})
    covered = [point for point in points if point.key.series == _SELECTED and point.key.time == start]
    rewritten_at_once, rewritten_after_move, _ = covered
    shard.wait_until_all_serve([a, b])

    stage.note(f"kill -9 {b}")
    stage.kill(b)
    shard.delete(c, _make_statement(start, end), covered)
    shard.read_and_compare(a, f"a read through {a}")
    shard.overwrite(a, [rewritten_at_once])
    stage.note(f"start {b} again")
    stage.start(b)
    shard.count_on(a, b)

    shard.move(b, c)
    shard.overwrite(b, [rewritten_after_move])
    shard.count_on(c)


def _make_statement(start: int, end: int) -> str:
    return f"DELETE FROM mem WHERE host = 'a' AND time >= {start} AND time < {end}"


def _require_deletions(stage: Stage, machine: Machine) -> None:
    """Raises `NotOffered`. A node may have its own ``/query``, so a success alone does not show that it deletes."""
    # A node that was written for only two requests may crash at a third.
    if not stage.offers_selections(machine):
        raise NotOffered("deletions need selections, which the node does not offer")
    path = f"{deletion_path(EMPTY_DATABASE, _make_statement(0, 1))}&dry_run=true"
    answer = ask_node(machine.host, path, "", timeout=min(stage.step_limit, stage.seconds_left()))
    if answer.status != HTTPStatus.OK or _DRY_RUN_NAME not in answer.text:
        text = shorten(format_answer(answer), _MAX_ANSWER_CHARACTERS)
        raise NotOffered(f"the node answers a dry run of DELETE at /query with: {text}")
