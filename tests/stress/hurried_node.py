"""The reference node, for which a fifth of a second is an hour. Its grace period stays a day."""

from functools import partial

from etcdmeta.agent import agent
from etcdmeta.model import clocks, group_lengths
from etcdmeta.model.durations import HOUR, SECOND
from etcdmeta.node.times import DEFAULT_TIMES
from etcdmeta.reference import main
from etcdmeta.reference.parquet import open_shard
from etcdmeta.services.precreation import PrecreationService
from etcdmeta.services.retention import RetentionService

HURRIED_PROGRAM = ("-m", __name__)
LEAST_LENGTH = SECOND // 5
PAUSE = 0.05
"""The seconds for all waits of less than an hour: between reports of sizes, passes of a service and compactions."""

if __name__ == "__main__":
    group_lengths.LEAST_LENGTH = LEAST_LENGTH
    # Peers report their clocks only every five minutes, so a period of a second would soon end in the past.
    clocks.MAX_AHEAD_OF_PEERS = HOUR
    agent.SERVICE_CLASSES = {
        **agent.SERVICE_CLASSES,
        "precreation": partial(PrecreationService, interval=PAUSE, period=LEAST_LENGTH),
        "retention": partial(RetentionService, interval=PAUSE),
    }
    open_shard._QUIET_SECONDS = PAUSE
    for name in ("measure", "size_period", "file_search", "compaction_after_copy"):
        object.__setattr__(DEFAULT_TIMES, name, PAUSE)
    for name in ("lasting_growth", "longest_settling"):
        object.__setattr__(DEFAULT_TIMES, name, getattr(DEFAULT_TIMES, name) * LEAST_LENGTH / HOUR)
    main()
