"""What each lane does once."""

from functools import partial

from tests.points_campaign.deletions import Deletions
from tests.points_campaign.moves import move_shards
from tests.points_campaign.truncation import Truncation
from tests.simulation.bursts import Bursts
from tests.simulation.clock_lane import play_wrong_clocks
from tests.simulation.digests import Scans
from tests.simulation.half_working import HalfWorkingNode
from tests.simulation.images import Images
from tests.simulation.last_copies import lose_last_copy
from tests.simulation.lasting_faults import LastingFaults
from tests.simulation.lost_machine import LostMachine
from tests.simulation.races import RACES, play_races
from tests.simulation.themes import CLOCK, HALF_WORKING, LAST_COPY, LOST_MACHINE


def make_events(tools, of_nodes, aim, lanes):
    """Returns functions of the dice, by the name of their lane. ``of_nodes``: a `Client` for each node."""
    stage, log, load = tools.stage, tools.stage.checker, tools.load
    faults, damage, deletions, operator = tools.faults, tools.damage, tools.deletions, tools.operator
    clients = [*of_nodes, of_nodes[0].with_clock_error(0)]
    requests = _list_requests(tools, lanes)

    def aimed(*steps):
        def event(dice):
            copy = aim(dice)
            for step in steps:
                step(copy, dice)

        return event

    return {
        "delay": faults.delay,
        "loss": faults.lose,
        "cut": faults.cut,
        "lag": faults.lag,
        "etcd": faults.stop_etcd,
        "pause": faults.pause,
        "crash": faults.crash,
        "slow-disk": faults.slow_disk,
        "full-disk": faults.fill_disk,
        "no-erasure": faults.prevent_erasure,
        "errors": partial(faults.fail_calls, requests),
        "damage": aimed(damage.cause),
        "old-image": Images(tools, aim).cause,
        CLOCK: partial(play_wrong_clocks, tools, of_nodes, lanes),
        "lasting": aimed(LastingFaults(stage, tools.cluster, load).cause),
        HALF_WORKING: HalfWorkingNode(stage, tools.cluster, load).cause,
        LAST_COPY: partial(lose_last_copy, tools),
        LOST_MACHINE: LostMachine(stage, tools.cluster, load, of_nodes, aim).cause,
        "burst": partial(Bursts(stage, tools.cluster, aim).cause, _list_changes(tools, lanes), requests),
        "move": aimed(operator.move),
        "drain": partial(move_shards, stage),
        "verify": lambda dice: operator.verify([aim(dice).shard_id]),
        "truncate": Truncation(stage, clients, log).cause,
        "delete": Deletions(stage, clients, log).cause,
        "small-deletions": aimed(deletions.write, deletions.delete),
        "small-writers": aimed(load.write_in_crowd),
        "late-writes": partial(load.write_late, Scans()),
        "read": load.read,
        **{name: partial(play_races, races, tools) for name, races in RACES.items()},
    }


def _list_changes(tools, lanes):
    """Bursts use the changes of the seed's other lanes, too. One that is listed more often is drawn more often."""
    changes = [*3 * [tools.faults.fail_write], tools.operator.move]
    if "damage" in lanes:
        changes += 2 * [tools.damage.cause]
    if "move" in lanes:
        changes += 5 * [tools.operator.move]
    return changes


def _list_requests(tools, lanes):
    """Like `_list_changes`, for bursts and errors."""
    requests = [*3 * [tools.load.write_to], tools.load.read_from]
    if "small-deletions" in lanes:
        requests += 3 * [tools.deletions.write, tools.deletions.delete]
    if "small-writers" in lanes:
        requests += 3 * [tools.load.write_in_crowd]
    if "read" in lanes:
        requests += 6 * [tools.load.read_from]
    return requests
