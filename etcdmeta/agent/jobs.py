"""`Job`: a function that a builder gives to the agents, and the rules for its name, its interval and its function."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import Any

from etcdmeta.errors import ConfigurationInvalid, InvalidDuration, InvalidInput
from etcdmeta.model.durations import DAY, SECOND, Duration, parse_typed_duration
from etcdmeta.model.jobs import check_name

_MIN_INTERVAL_SECONDS = 0.01
_MAX_INTERVAL_SECONDS = 366 * DAY / SECOND
"""The limit refuses nanoseconds that were given in place of seconds."""


class Job:
    """A function that one live node of the cluster calls regularly. ``etcdmeta help jobs`` has the rules.

    - ``name``: nodes that have a job of the same name elect one of them to run it.
    - ``interval``: the pause between two runs: seconds, a text such as ``"1m"``, or a timedelta.
    - ``function``: gets an `AgentJobRun`, which in a `DatabaseNode` is a `JobRun`. It runs in a thread, and may block
      or be ``async``. If it returns a text, ``agent status`` shows that.
    - ``from_last_success``: a new leader waits until the interval has passed since the last successful run on any node.
      Without it, each new leader begins with a run.

    Raises `InvalidName`, `InvalidDuration` and `InvalidInput`.
    """

    def __init__(
        self,
        name: str,
        interval: float | str | timedelta,
        function: Callable[[Any], object],
        *,
        from_last_success: bool = False,
    ) -> None:
        check_name(name)
        self.name = name
        self.interval = _parse_job_interval(name, interval)
        """In seconds."""
        _check_job_function(name, function)
        self.function = function
        if not isinstance(from_last_success, bool):
            raise InvalidInput(
                f"invalid value for from_last_success of the job {name}: {from_last_success!r:.60}",
                value=from_last_success,
                rule="it is True or False",
                remedy="pass from_last_success=True, or leave it out",
            )
        self.from_last_success = from_last_success


def check_jobs(jobs: object) -> tuple[Job, ...]:
    """Raises `ConfigurationInvalid`."""
    listed = tuple(jobs) if isinstance(jobs, Iterable) else None
    if listed is None or not all(isinstance(job, Job) for job in listed):
        raise ConfigurationInvalid(
            "invalid value for jobs",
            value=type(jobs).__name__,
            rule="it is a list of Job objects",
            remedy="pass jobs=[Job(name, interval, function)]",
        )
    names = [job.name for job in listed]
    for name in names:
        if names.count(name) > 1:
            raise ConfigurationInvalid(
                f"two jobs have the name {name!r}",
                value=name,
                rule="the name identifies a job in the cluster",
                remedy="rename one of them",
            )
    return listed


def _parse_job_interval(name: str, interval: object) -> float:
    """Returns seconds. Raises `InvalidDuration`."""
    seconds = interval
    if isinstance(interval, str):
        seconds = parse_typed_duration(interval, allow_forever=False) / SECOND
    elif isinstance(interval, timedelta):
        seconds = interval.total_seconds()
    elif isinstance(interval, Duration):
        seconds = interval / SECOND
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise _make_interval_error(name, interval)
    if not _MIN_INTERVAL_SECONDS <= seconds <= _MAX_INTERVAL_SECONDS:
        raise _make_interval_error(name, interval)
    return float(seconds)


def _make_interval_error(name: str, interval: object) -> InvalidDuration:
    return InvalidDuration(
        f"invalid interval of the job {name}: {interval!r:.60}",
        value=interval,
        rule="it is between 10 ms and 366 days",
        remedy="give a number of seconds, a text such as '1m', or a timedelta",
    )


def _check_job_function(name: str, function: object) -> None:
    """Raises `InvalidInput`."""
    if problem := _find_function_problem(function):
        raise InvalidInput(
            f"the function of the job {name} {problem}",
            value=getattr(function, "__name__", type(function).__name__),
            rule="it takes the run as its one argument, and returns when the run is over",
            remedy="define it as `def work(run): …`, and pass work without calling it",
        )


def _find_function_problem(function: object) -> str:
    if not callable(function):
        return "is not callable"
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        return "is a generator"
    try:
        # A decorator may supply further arguments of the function that it wraps.
        inspect.signature(function, follow_wrapped=False).bind(None)
    except TypeError:
        return "cannot be called with one argument"
    except ValueError:
        return ""  # Some built-in functions have no signature.
    return ""
