"""Today's reference node with the jobs of ``storing_node.py``. It makes no digests or blocks of so few rows."""

from etcdmeta.model.durations import DAY, SECOND
from etcdmeta.node import Job
from etcdmeta.node.times import DEFAULT_TIMES
from etcdmeta.reference import main

INTERVAL = 2 * DAY
"""It differs from those of the release, and so shows that today's leader has stored the runs of a job."""


def announce(name):
    return lambda _: print(f"the job {name} runs", flush=True)


if __name__ == "__main__":
    object.__setattr__(DEFAULT_TIMES, "job_takeover", 0)  # A run that must not happen would then show at once.
    seconds = INTERVAL / SECOND
    main(jobs=[Job(name, seconds, announce(name), from_last_success=name == "daily") for name in ("daily", "means")])
