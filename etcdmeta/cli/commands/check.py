"""``etcdmeta check``: the result of `etcdmeta health` as one line, for monitoring systems that run plugins.

Format and exit codes are those of Nagios plugins, which Icinga, Checkmk and others use, too: a status and a text, a
bar, then the performance data as ``label=value[unit];warn;crit;min;max``. Every error is reported in this form, even an
invalid option, because monitoring systems treat any other result as critical.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import typer
from typer.exceptions import TyperException

from etcdmeta.cli.commands.health import AnyVersion, Lenient, Quota
from etcdmeta.cli.display.text import escape_unprintable, to_ascii
from etcdmeta.cli.runtime.app import Subcommand, single_command, subcommand
from etcdmeta.cli.runtime.session import CONNECT_SECONDS, CliSession
from etcdmeta.errors import EtcdMetaError, Unavailable
from etcdmeta.model.byte_sizes import parse_size
from etcdmeta.model.health import Health
from etcdmeta.report.cluster_health import MAX_CACHE_AGE_SECONDS, ClusterHealth
from etcdmeta.report.etcd_warnings import QUOTA_WARNING_FRACTION
from etcdmeta.report.health_check import collect_health
from etcdmeta.report.printed_commands import add_connection_flags
from etcdmeta.report.text import describe_lag
from etcdmeta.report.trouble_kinds import TroubleKind
from etcdmeta.report.verdicts import Trouble, judge, list_reasons, list_warnings

app = single_command()

STATUS_WORDS = ("OK", "WARNING", "CRITICAL", "UNKNOWN")
"""The index of a word is its exit code."""
_OK, _WARNING, _CRITICAL, _UNKNOWN = range(4)
_VERDICT_STATUS = {Health.OK: _OK, Health.DEGRADED: _WARNING, Health.UNAVAILABLE: _CRITICAL, Health.UNKNOWN: _UNKNOWN}
_MAX_TEXT_LENGTH = 2048  # characters; older monitoring systems read at most 4 KiB
_RELIEF = "`etcdmeta health` says whether `etcdmeta plan rebalance` or `etcdmeta cluster delete-files` relieves a disk"
"""To know which one helps, a rebalance must be planned. That can take longer than a monitoring system waits."""


class _CheckCommand(Subcommand):
    """Reports an invalid command line as a status line."""

    def make_context(self, *arguments: Any, **more: Any) -> Any:
        """Raises typer.Exit if the options are invalid."""
        try:
            return super().make_context(*arguments, **more)
        except TyperException as error:
            session = more["parent"].obj if more.get("parent") is not None else None
            if not isinstance(session, CliSession):
                raise
            _print_status_line(session, _UNKNOWN, error.format_message())
            raise typer.Exit(_UNKNOWN) from None


@subcommand(
    app,
    "check",
    cls=_CheckCommand,
    epilog="Prints one line in the format of Nagios plugins, whatever --output says. Exit code: 0 OK, 1 WARNING, "
    "2 CRITICAL, 3 UNKNOWN. `etcdmeta health` shows the details.",
)
def check(session: CliSession, quota: Quota = "2GiB", any_version: AnyVersion = False, lenient: Lenient = False) -> int:
    """Check etcd, the nodes and the shards, for a monitoring system."""
    try:
        size = parse_size(quota)
        found, troubles = collect_health(
            session.store(wait=False, sync=False),
            are_agents=session.settings.uses_agents,
            timeout=session.remaining_seconds(CONNECT_SECONDS),
            quota=size,
            any_version=any_version,
            lenient=lenient,
        )
    except EtcdMetaError as error:
        status = _CRITICAL if isinstance(error, Unavailable) else _UNKNOWN
        _print_status_line(session, status, str(error))
    except Exception as error:  # noqa: BLE001  a monitoring system shows only status lines
        status = _UNKNOWN
        message = f"unexpected error: {type(error).__name__}: {error}; run `etcdmeta -vv health` for details"
        _print_status_line(session, status, message)
    else:
        status, text = describe_health(found, troubles)
        _print_status_line(session, status, text, format_performance_data(found, quota=size))
    return status


def describe_health(found: ClusterHealth, troubles: Sequence[Trouble]) -> tuple[int, str]:
    """Return the exit code and the text: the reasons, or if there are none, the main facts. Then come the warnings."""
    reasons = list_reasons(troubles)
    if any(trouble.kind is TroubleKind.DISK_NEARLY_FULL and trouble.counts for trouble in troubles):
        reasons.append(_RELIEF)
    return _VERDICT_STATUS[judge(troubles)], "; ".join(
        [*(reasons or [_describe_facts(found)]), *list_warnings(troubles)]
    )


def _describe_facts(found: ClusterHealth) -> str:
    facts = [f"{len(found.answering)} of {len(found.members)} {'agents' if found.are_agents else 'members'} answer"]
    if not found.are_agents:
        facts += [f"{member.endpoint} is the leader" for member in found.answering if member.is_leader]
        facts += [f"{member.endpoint} is a learner" for member in found.answering if member.is_learner]
    facts.append(f"cache {found.cache.state}, {describe_lag(found.cache.age)}")
    return ", ".join([*facts, *found.nodes.describe()])


def format_performance_data(found: ClusterHealth, *, quota: int) -> list[str]:
    """Return the measured values. Units: ``B`` bytes, ``s`` seconds, ``c`` counter. ``U`` is an unknown value."""
    cache, nodes = found.cache, found.nodes
    age = f"{cache.age:.3f}s" if math.isfinite(cache.age) else "U"
    has_data, is_current = math.isfinite(cache.age), cache.state == "live" and cache.problem is None

    def count(number: int) -> int | str:
        return number if is_current else "U"

    members = len(found.members)
    values = [f"members={found.running};{members}:;;0;{members}"]
    if found.reporting and not found.are_agents:
        fullest = max(found.reporting, key=lambda member: member.db_size / (member.quota or quota))
        limit = fullest.quota or quota
        values.append(f"db_size={fullest.db_size}B;{int(limit * QUOTA_WARNING_FRACTION)};;0;{limit}")
        if fullest.db_size_in_use is not None:
            values.append(f"db_size_in_use={fullest.db_size_in_use}B;;;0;{limit}")
    return [
        *values,
        f"age={age};;{MAX_CACHE_AGE_SECONDS:g};0",
        f"generation={cache.generation}c" if has_data else "generation=U",
        f"revision={cache.revision}c" if has_data else "revision=U",
        f"quarantined={count(found.quarantined)};0;;0",
        f"nodes={count(nodes.total)};;;0",
        f"nodes_live={count(nodes.live)};;;0",
        f"nodes_down={count(len(nodes.unplanned(nodes.down)))};0;;0",
        f"nodes_flapping={count(len(nodes.unplanned(nodes.flapping)))};0;;0",
    ]


def _print_status_line(session: CliSession, status: int, text: str, values: list[str] | None = None) -> None:
    text = " ".join(text.replace("|", "/").split())  # one line; the first bar separates the performance data
    text = escape_unprintable(text if len(text) <= _MAX_TEXT_LENGTH else text[:_MAX_TEXT_LENGTH] + "…")
    line = f"ETCDMETA {STATUS_WORDS[status]} - {text}" + (f" | {' '.join(values)}" if values else "")
    line = add_connection_flags(line, session.flags)
    is_utf8_stream = (getattr(session.stdout, "encoding", None) or "utf-8").lower().replace("-", "") == "utf8"
    session.stdout.write((line if is_utf8_stream else to_ascii(line)) + "\n")
