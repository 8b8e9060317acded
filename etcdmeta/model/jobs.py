"""The records of a builder's jobs, and the rules for when a job runs next, and on which node.

Times are nanoseconds since 1970, and 0 stands for never. See "Jobs" in schemas/README.md.
"""

from __future__ import annotations

import re
from typing import Final

from etcdmeta.errors import InvalidName
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.durations import DAY, SECOND
from etcdmeta.model.entities import FrozenModel, Id, Record

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,39}")
_SERVICE_NAMES: Final = ("downtime", "ledger", "plans", "precreation", "repair", "retention", "stuck")
"""A service that came later than the jobs is not among them, because a job may have its name already."""
_FIRST_PAUSE_AFTER_FAILURE: Final = 2 * SECOND
_FIRST_PAUSE_AFTER_CRASHES: Final = 90 * SECOND
_LONGEST_PAUSE_AFTER_CRASHES: Final = DAY
_LEAST_PART_OF_PAUSE: Final = 2 / 3
"""More than a half, so that each pause after a crash is longer than the one before it."""
SUSPICIOUS_UNENDED_RUNS: Final = 2
"""A single run that never ends may merely have been on a node that has crashed for another reason."""


def check_name(name: object) -> None:
    """Raises `InvalidName`."""
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise InvalidName(
            f"invalid name of a job: {name!r:.60}",
            value=name,
            rule="it has 1 to 40 ASCII letters, digits, '_', '.' and '-', and begins with a letter or a digit",
            remedy="choose a name such as minute-means",
        )
    if name.lower() in _SERVICE_NAMES:
        raise InvalidName(
            f"a job cannot have the name {name!r}",
            value=name,
            rule=f"these are services of the cluster, not jobs: {', '.join(_SERVICE_NAMES)}",
            remedy=f"choose another name, such as my-{name}",
        )


class JobRecord(Record):
    """What operators have decided about a job. It exists from the first pause or resumption on.

    ``paused_at`` is 0 unless the job is paused. ``resumed_at`` differs after each resumption.
    """

    name: str
    paused_at: int = 0
    reason: str = ""
    resumed_at: int = 0


class JobRuns(FrozenModel):
    """What the leaders of a job pass on to their successors.

    - ``election``: the create revision of the lock of the leader that has written this, on the node ``node_id``.
    - ``interval``: that leader's, in nanoseconds.
    - ``running_since``: not 0 while a run may be in progress.
    - ``failures``: the runs that have raised an error since the last success. The latest one was on ``failed_node``.
    - ``unended_runs``: the runs in a row whose end was never stored. The latest one was on ``unended_node``.
    - ``resumed_at``: that of the latest `JobRecord` that a leader has obeyed.
    - ``stored``: see `Record`.
    """

    election: int = 0
    node_id: Id = 0
    interval: int = 0
    running_since: int = 0
    next_run_at: int = 0
    succeeded_at: int = 0
    failures: int = 0
    failed_node: Id = 0
    error: str = ""
    unended_runs: int = 0
    unended_node: Id = 0
    resumed_at: int = 0
    stored: bytes = b""


# --- When the next run is due


def count_unended_run(runs: JobRuns) -> JobRuns:
    """For runs whose leader has lost its lock. If one was in progress, it has never ended."""
    if not runs.running_since:
        return runs
    changes = {"running_since": 0, "unended_runs": runs.unended_runs + 1, "unended_node": runs.node_id}
    return runs.model_copy(update=changes)


def after_election(found: JobRuns, now: int, *, interval: int, from_last_success: bool, jitter: float) -> JobRuns:
    """What a new leader begins with. ``jitter``: a random number in [0, 1).

    No stored time can delay the run for longer than its pause, even if it comes from a clock that was ahead.
    """
    runs = count_unended_run(found).model_copy(update={"interval": interval})
    pause = _find_pause_after_trouble(runs)
    if found.running_since and runs.unended_runs >= SUSPICIOUS_UNENDED_RUNS:
        # A crash counts against each job of the process. At different times, the harmless ones get to their ends.
        next_run_at = now + round(pause * (_LEAST_PART_OF_PAUSE + jitter * (1 - _LEAST_PART_OF_PAUSE)))
    else:
        next_run_at = min(runs.next_run_at, now + pause)
    succeeded_at = min(runs.succeeded_at, now)
    if from_last_success and succeeded_at:
        next_run_at = max(next_run_at, succeeded_at + interval)
    return runs.model_copy(update={"next_run_at": max(next_run_at, now), "succeeded_at": succeeded_at})


def after_end(runs: JobRuns) -> JobRuns:
    """A run has ended, but says nothing about the job: it was told to stop, or etcd was away."""
    return runs.model_copy(update={"unended_runs": 0, "unended_node": 0})


def after_success(runs: JobRuns, now: int) -> JobRuns:
    changes = {"succeeded_at": now, "next_run_at": now + runs.interval, "failures": 0, "failed_node": 0, "error": ""}
    return after_end(runs).model_copy(update=changes)


def after_failure(runs: JobRuns, now: int, error: str) -> JobRuns:
    changes = {"failures": runs.failures + 1, "failed_node": runs.node_id, "error": error}
    failed = after_end(runs).model_copy(update=changes)
    return failed.model_copy(update={"next_run_at": now + _find_pause_after_trouble(failed)})


def after_resumption(runs: JobRuns, now: int, resumed_at: int) -> JobRuns:
    """An operator has removed the cause, so a pause after failures or crashes ends. Their counts stay."""
    next_run_at = now if runs.failures or runs.unended_runs else runs.next_run_at
    return runs.model_copy(update={"resumed_at": resumed_at, "next_run_at": next_run_at})


def _find_pause_after_trouble(runs: JobRuns) -> int:
    """A run may be expensive, so the pauses after failures grow up to the interval. Crashes harm more than the job."""
    if runs.unended_runs >= SUSPICIOUS_UNENDED_RUNS:
        crashes = runs.unended_runs - SUSPICIOUS_UNENDED_RUNS + 1
        return round(backoff_delay(crashes, 1, first=_FIRST_PAUSE_AFTER_CRASHES, maximum=_LONGEST_PAUSE_AFTER_CRASHES))
    if runs.failures:
        return round(backoff_delay(runs.failures, 1, first=_FIRST_PAUSE_AFTER_FAILURE, maximum=runs.interval))
    return 0
