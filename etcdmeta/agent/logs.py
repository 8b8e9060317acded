"""The agent's log on stderr: one line per event, as ``key=value`` text or as JSON, with the time in UTC.

Events are standard logging records. Additional fields are passed with `log_fields`::

    log.info("joined", extra=log_fields(node=1))

The log contains no secrets: the errors of `etcdmeta.errors` never do, and identities, settings and certificates have a
repr without them.
"""

from __future__ import annotations

import json
import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any, TextIO

from etcdmeta.quoting import escape_json

LOGGERS = ("etcdmeta", "grpc", "asyncio")
"""Our own, and those of the libraries that log problems of this process."""
_FIELDS_ATTRIBUTE = "etcdmeta_fields"
_UNQUOTED_CHARACTERS = frozenset("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_.:/,@+[]")


def log_fields(**fields: object) -> dict[str, Any]:
    """Returns the argument ``extra`` for a log call that adds these fields to the line. None leaves a field out."""
    return {_FIELDS_ATTRIBUTE: fields}


@contextmanager
def logging_to(
    stream: TextIO,
    *,
    format: str = "text",  # noqa: A002
    level: int = logging.INFO,
    complete: Callable[[str], str] = str,
) -> Iterator[None]:
    """Writes log lines to ``stream`` while the block runs. ``format``: ``text`` or ``json``.

    ``level`` applies to our own logger; from libraries only warnings and errors are logged. Exceptions that end a
    thread are logged, too. ``complete`` adds the connection flags to the commands that a message suggests.
    """
    handler = logging.StreamHandler(stream)
    handler.setFormatter(_LogFormatter(as_json=format == "json", complete=complete))
    before = [(logger := logging.getLogger(name), logger.level, logger.propagate) for name in LOGGERS]
    hook = threading.excepthook
    for logger, _, _ in before:
        logger.addHandler(handler)
        logger.setLevel(level if logger.name == "etcdmeta" else logging.WARNING)
        logger.propagate = False
    threading.excepthook = _log_thread_failure
    try:
        yield
    finally:
        threading.excepthook = hook
        for logger, old_level, propagated in before:
            logger.removeHandler(handler)
            logger.setLevel(old_level)
            logger.propagate = propagated


def _log_thread_failure(failure: threading.ExceptHookArgs) -> None:
    if failure.exc_value is not None and not isinstance(failure.exc_value, SystemExit):
        name = failure.thread.name if failure.thread else "?"
        trace = (failure.exc_type, failure.exc_value, failure.exc_traceback)
        logging.getLogger("etcdmeta.agent").error("unexpected error in thread %s", name, exc_info=trace)


class _LogFormatter(logging.Formatter):
    """``time=2026-11-23T12:00:00.000Z level=info logger=etcdmeta.agent message="…" …``, or a JSON object with the same
    fields."""

    def __init__(self, *, as_json: bool, complete: Callable[[str], str]) -> None:
        super().__init__()
        self._as_json = as_json
        self._complete = complete

    def format(self, record: logging.LogRecord) -> str:
        time = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        fields: dict[str, Any] = {
            "time": time.replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": self._complete(record.getMessage()),
        }
        for name, value in getattr(record, _FIELDS_ATTRIBUTE, {}).items():
            if value is not None:
                fields.setdefault(name, value)
        if record.exc_info:
            fields["exception"] = self.formatException(record.exc_info)
        if self._as_json:
            return json.dumps(fields, default=str)
        return " ".join(f"{name}={_quote(value)}" for name, value in fields.items())


def _quote(value: object) -> str:
    """Quotes a value like JSON, which also escapes line breaks. Simple values stay unquoted."""
    text = str(value)
    return text if text and _UNQUOTED_CHARACTERS.issuperset(text) else escape_json(json.dumps(text, ensure_ascii=False))
