"""The lanes ``…-races``: orders of events that are too narrow for chance. They check nothing themselves."""

import time
from contextlib import ExitStack
from typing import NamedTuple

from tests.simulation.breakpoints import Hold
from tests.simulation.scene import Scene, wait_briefly
from tests.simulation.world.threads import spawn

_STEP_SECONDS = 1.0
_REACH_SECONDS = 5.0
_FOLLOWED = ("floor", "finish copy", "file step", "take-over")
"""The nodes choose the source and the target of a copy, so the scene continues with the one that is held."""
_ON_ANY_NODE = (*_FOLLOWED, "mark missed writes", "advance move", "begin deletion")


class Race(NamedTuple):
    """The last of the steps ``before`` leads to a call that is held ``at`` a breakpoint during the steps ``meanwhile``.

    The steps are methods of `Scene`. ``skip`` calls pass the breakpoint first.
    """

    before: str
    at: str = ""
    meanwhile: str = ""
    skip: int = 0


RACES = {
    "gate-races": (
        Race("fail_write", "mark missed writes", "fail_write await_return"),
        Race("fail_write", "mark missed writes", "hold_catch_ups fail_other"),
        Race("fail_write", "mark missed writes", "cut_off_etcd"),
        Race("fail_write", "finish copy", "hold_catch_ups fail_write"),
        Race("fail_write", "finish copy", "hold_other_merges begin_write"),
        Race("fail_write await_return fail_write"),
        Race("hold_catch_ups fail_write fail_other"),
        Race("write", "merge", "hang_up begin_write write_hastily"),
        Race("write", "merge", "move pause"),
        Race("hold_other_reads read", "gate", "hold_catch_ups fail_write"),
        Race("hold_cache fail_write begin_read"),
        Race("read", "scan", "fail_calls", skip=1),
        Race("fail_other await_return turn_to_source restart_with_old_cache"),
        Race("lose_ends report_damage"),
        Race("lose_shard list_series"),
        Race("await_all ask_to_stop", "answer file check", "lose_shard ask_to_stop"),
        Race("write_past_silent_node"),
        Race("fill_disk write write"),
    ),
    "batch-races": (
        Race("hold_catch_ups fail_write write_together"),
        Race("delete write_covered_together"),
        Race("delete", "tombstone", "write pause write"),
        Race("write_partly_covered"),
        Race("await_digests write_deletable", "digest step", "write_deletable"),
        Race("write", "merge", "begin_lone_write begin_lone_write fail_calls"),
        Race("write", "merge", "begin_leaving_write begin_lone_write begin_lone_write"),
        Race("delete hold_other_merges write", "merge", "begin_lone_write begin_covered_write"),
        Race("delete hold_other_merges write", "merge", "begin_covered_write begin_lone_write"),
    ),
    "healing-races": (
        Race("write", "merge", "report_damage"),
        Race("await_all fail_other", "floor", "report_damage"),
        Race("fail_write", "copied tombstones", "report_damage"),
        Race("hold_other_reads read", "gate", "report_damage await_removal", skip=2),
        Race("others_lose_rows make_unreadable read"),
        Race("others_lose_rows make_unreadable read", "merge", "restart"),
        Race("damage_all_ends report_damage"),
        Race("lose_rows report_damage"),
        Race("lose_rows verify"),
        Race("undo_overwrite verify"),
        Race("empty_shard read"),
        Race("await_all fail_calls lose_shard ask_to_stop"),
        Race("stop_others report_damage pause pause pause"),
        Race("move await_move damage_all_ends read"),
    ),
    "move-races": (
        Race("move", "advance move", "pause write", skip=2),
        Race("move", "finish copy", "hold_plans fail_write pause"),
        Race("move", "drop", "move pause"),
        Race("move await_move fail_other_calls pause pause pause"),
        Race("move", "removal", "move pause begin_write"),
        Race("move", "end of push", "hold_catch_ups fail_other"),
        Race("move", "end of push", "change_value move await_move"),
        Race("move", "drop", "change_value move"),
        Race("verify", "end of push", "fail_other await_return"),
    ),
    "deletion-races": (
        Race("write_deletable delete_part", "erasure step", "delete", skip=2),
        Race("prevent_all_erasures write_deletable delete dry_run restart"),
        Race("delete", "begin deletion", "hold_merges begin_lone_write begin_covered_write"),
        Race("prevent_erasure write_deletable delete write_deletable"),
        Race("write_deletable delete_half fail_other await_return"),
        Race("delete cut_tombstones ask_to_stop", "report damage", "stop_others read"),
        Race("write_ahead delete"),
        Race("delete_everywhere", "begin deletion", "hold_catch_ups fail_write"),
        Race("write_ahead delete_half fail_calls delete"),
        Race("write_deletable delete_half write_covered verify"),
        Race("prevent_erasure write_deletable delete verify"),
        Race("prevent_erasure write_deletable delete others_lose_rows make_unreadable read await_removal pause"),
        Race("write_deletable fail_write", "copied page", "delete_half"),
        Race("write_deletable delete return_erased_rows read"),
        Race("write_deletable await_digests delete"),
        Race("drain fail_write"),
        Race("delete delete", "tombstone", "cut_tombstones"),
        Race("delete others_lose_rows lose_tombstones verify", "healing", "verify pause"),
    ),
    "file-races": (
        Race("await_digests move", "file step", "compact write", skip=1),
        Race("await_digests move", "file step", "write_deletable write", skip=1),
        Race("write_deletable await_digests move", "take-over", "write_deletable"),
        Race("write_deletable move", "file step", "delete", skip=1),
        Race("prevent_owners_erasures write_deletable delete move pause pause"),
        Race("move", "file step", "make_unreadable", skip=1),
        Race("move", "file step", "restart", skip=2),
        Race("move", "file step", "hold_plans fail_write", skip=2),
        Race("await_digests hold_catch_ups fail_write write_deletable write write"),
        Race("verify lose_rows verify"),
        Race("verify make_unreadable verify"),
        Race("write_deletable delete verify return_erased_rows verify"),
    ),
}
_SURPRISES = ("fail_write", "fail_other", "move", "restart", "report_damage", "delete_half", "lose_shard", "verify")
"""Some races get one of these steps in addition, so that further seeds try orders which nobody has thought of."""


def play_races(races, tools, dice):
    """Plays each once, in a random order."""
    for race in dice.sample(races, len(races)):
        copies = wait_briefly(lambda: _list_healthy_copies(tools))
        if copies:
            _play(race, tools, dice.choice(copies), dice)


def _list_healthy_copies(tools):
    cluster, checker = tools.cluster, tools.stage.checker
    if not all(node.is_ready and node.program.fence() for node in cluster.nodes.values()):
        return []
    busy = {injury.shard_id for injury in checker.list_open_injuries()} | cluster.find_moving_shards()
    shards = [shard for shard in cluster.list_shards() if len(shard.intact_owners()) == len(shard.owners) > 1]
    shards = [shard for shard in shards if shard.id not in busy and len(checker.list_required(shard.id)) > 5]
    # A shard that has once lost its last copy heals in another way.
    shards = [shard for shard in shards if not shard.data_losses] or shards
    return [copy for shard in shards for copy in cluster.list_copies(shard.id, shard.owners)]


def _play(race, tools, copy, dice):
    *preparation, trigger = race.before.split()
    meanwhile = race.meanwhile.split()
    if dice.random() < 0.2:
        meanwhile.insert(dice.randint(0, len(meanwhile)), dice.choice(_SURPRISES))
    tools.stage.count("race", f"around {copy}: {race.before}; held at {race.at or 'nothing'}; {' '.join(meanwhile)}")
    hold = Hold(race.at, tools.cluster.list_copies(copy.shard_id) if race.at in _ON_ANY_NODE else [copy], race.skip)
    with ExitStack() as until_end:
        scene = Scene(tools, copy, hold, until_end, dice)
        for step in preparation:
            _take_step(scene, step, _REACH_SECONDS)
        with tools.breakpoints.holding(hold):
            _take_step(scene, trigger, 0 if race.at else _REACH_SECONDS)
            if race.at and not tools.breakpoints.wait_until_reached(hold, _REACH_SECONDS):
                tools.stage.note(f"the race has not reached {race.at}")
                return
            if race.at in _FOLLOWED:
                scene.turn_to(hold.node)
            for step in meanwhile:
                _take_step(scene, step, _STEP_SECONDS)
        time.sleep(0.5)


def _take_step(scene, name, seconds):
    """A step may wait for the held call, so the race goes on without its end."""
    spawn("race", getattr(scene, name)).join(None if name.startswith("await") else seconds)
