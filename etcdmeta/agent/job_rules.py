"""The rules for the name, the interval and the function of a builder's job."""

from __future__ import annotations

import inspect
import re
from datetime import timedelta

from etcdmeta.agent.config import SERVICE_CLASSES
from etcdmeta.errors import InvalidDuration, InvalidInput, InvalidName
from etcdmeta.model.durations import DAY, SECOND, Duration, parse_typed_duration

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,39}")
_MIN_INTERVAL_SECONDS = 0.01
_MAX_INTERVAL_SECONDS = 366 * DAY / SECOND
"""The limit refuses nanoseconds that were given in place of seconds."""


def check_job_name(name: object) -> None:
    """Raises `InvalidName`."""
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise InvalidName(
            f"invalid name of a job: {name!r:.60}",
            value=name,
            rule="it has 1 to 40 ASCII letters, digits, '_', '.' and '-', and begins with a letter or a digit",
            remedy="choose a name such as minute-means",
        )
    if name.lower() in SERVICE_CLASSES:
        raise InvalidName(
            f"a job cannot have the name {name!r}",
            value=name,
            rule=f"these are the services of the cluster: {', '.join(SERVICE_CLASSES)}",
            remedy=f"choose another name, such as my-{name}",
        )


def parse_job_interval(name: str, interval: object) -> float:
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


def check_job_function(name: str, function: object) -> None:
    """Raises `InvalidInput`."""
    if problem := _find_function_problem(function):
        raise InvalidInput(
            f"the function of the job {name} {problem}",
            value=getattr(function, "__name__", type(function).__name__),
            rule="it takes one argument, a JobRun, and returns when the run is over",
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
