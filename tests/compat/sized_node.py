"""Today's reference node, whose shard groups can be as short as a second. It reports sizes and ends groups at once."""

from dataclasses import replace
from functools import partial

from etcdmeta.agent import agent
from etcdmeta.agent.missing_services import MissingServices
from etcdmeta.model import clocks, group_lengths
from etcdmeta.model.durations import HOUR, SECOND
from etcdmeta.node.times import DEFAULT_TIMES
from etcdmeta.reference import main
from etcdmeta.services.precreation import PrecreationService

SIZED_PROGRAM = ("-m", __name__)
LEAST_LENGTH = SECOND
PAUSE = 0.2


def look_often(store, node_id, names, times):
    """A short ``lasting_problem`` for the whole node would also report the slow peers of a busy machine."""
    return MissingServices(store, node_id, names, replace(times, lasting_problem=PAUSE))


if __name__ == "__main__":
    group_lengths.LEAST_LENGTH = LEAST_LENGTH
    # Peers report their clocks only every five minutes, so a period of a second would soon end in the past.
    clocks.MAX_AHEAD_OF_PEERS = HOUR
    precreation = partial(PrecreationService, interval=PAUSE, period=LEAST_LENGTH)
    agent.SERVICE_CLASSES = {**agent.SERVICE_CLASSES, "precreation": precreation}
    agent.MissingServices = look_often
    for name in ("measure", "size_period", "problem_look"):
        object.__setattr__(DEFAULT_TIMES, name, PAUSE)
    main()
