"""Today's reference node, whose shard groups can be as short as a second. It acts on sizes and ages at once."""

from dataclasses import replace
from functools import partial

from etcdmeta.agent import agent
from etcdmeta.agent.missing_services import MissingServices
from etcdmeta.model import clocks, group_lengths
from etcdmeta.model.durations import HOUR, SECOND
from etcdmeta.node.times import DEFAULT_TIMES
from etcdmeta.reference import main
from etcdmeta.services.precreation import PrecreationService
from etcdmeta.services.retention import RetentionService
from etcdmeta.services.tiering import TieringService

SIZED_PROGRAM = ("-m", __name__)
LEAST_LENGTH = SECOND
PAUSE = 0.2


def look_often(store, node_id, names, times):
    """A short ``lasting_problem`` for the whole node would also report the slow peers of a busy machine."""
    return MissingServices(store, node_id, names, replace(times, lasting_problem=PAUSE))


def shorten_times(least_length, pause):
    """``least_length`` is in nanoseconds. ``pause``: the seconds between two reports of sizes, and two passes."""
    group_lengths.LEAST_LENGTH = least_length
    # Peers report their clocks only every five minutes, so a period of a second would soon end in the past.
    clocks.MAX_AHEAD_OF_PEERS = HOUR
    agent.SERVICE_CLASSES = {
        **agent.SERVICE_CLASSES,
        "precreation": partial(PrecreationService, interval=pause, period=least_length),
        "retention": partial(RetentionService, interval=pause),
    }
    for name in ("measure", "size_period"):
        object.__setattr__(DEFAULT_TIMES, name, pause)


if __name__ == "__main__":
    shorten_times(LEAST_LENGTH, PAUSE)
    agent.SERVICE_CLASSES["tiering"] = partial(TieringService, interval=PAUSE, delay=0)
    agent.MissingServices = look_often
    object.__setattr__(DEFAULT_TIMES, "problem_look", PAUSE)
    main()
