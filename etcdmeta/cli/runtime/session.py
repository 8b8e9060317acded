"""`CliSession`: the options, streams, settings and store of one run of the command line.

``etcdmeta --help`` imports this module. Modules that import gRPC, pydantic or rich are therefore imported inside the
methods that need them.
"""

from __future__ import annotations

import json
import math
import os
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack
from functools import cached_property
from typing import TYPE_CHECKING, Any, TextIO, overload

from etcdmeta.cli.display.pipes import has_reader
from etcdmeta.cli.runtime.passwords import find_etcd_password, find_etcd_password_file
from etcdmeta.cli.runtime.source_warning import SourceWarning
from etcdmeta.errors import ClusterProblem, ConfigurationInvalid, InvalidInput, LimitReached, Unavailable, WaitTimedOut
from etcdmeta.quoting import escape_controls
from etcdmeta.report.printed_commands import add_connection_flags

if TYPE_CHECKING:
    from pathlib import Path

    from etcdmeta.cache.changes import Change, Lagged
    from etcdmeta.cli.display.output import Output
    from etcdmeta.cli.display.progress import ProgressMeter, StatusLine
    from etcdmeta.cli.runtime.settings import CliSettings
    from etcdmeta.model.snapshot import Snapshot
    from etcdmeta.report.listing import SnapshotInfo
    from etcdmeta.store import MetaStore
    from etcdmeta.store.listeners import ChangeStream


CONNECT_SECONDS = 5.0
"""How long to wait for a connection if ``--timeout`` is not set."""
_REFRESH_SECONDS = 1.0


class CliSession:
    """What a command needs to run. Settings, output and store are created when they are first used."""

    def __init__(
        self,
        environ: Mapping[str, str] | None = None,
        stdin: TextIO | None = None,
        stdout: TextIO | None = None,
        stderr: TextIO | None = None,
    ) -> None:
        """Uses the environment and the streams of this process unless others are given."""
        self.environ = os.environ if environ is None else environ
        self.stdin = stdin or sys.stdin
        self.stdout = stdout or sys.stdout
        self.stderr = stderr or sys.stderr
        self.flags: dict[str, Any] = {}  # the global options that were given, by name with underscores
        self.service_flags: Mapping[str, Any] | None = None  # see `etcdmeta.cli.runtime.service_flags`
        self._warnings: deque[str] = deque(maxlen=1000)  # bounded, because a watch may run for days
        self.outage = ""  # why agents are used instead of etcd, if the cause is known
        self.is_from_agents = False  # whether agents are used because etcd does not answer
        self.may_show_old_data = False  # whether the command works with an agent that is cut off from etcd
        self.has_old_data = False  # whether it has used that, so that its exit code cannot be 0
        self.source_warning = SourceWarning(self._note_after_output)
        self.completion_exit_code = 0  # asks the shell for paths; see `etcdmeta.cli.runtime.completion`
        self._started_at = time.monotonic()
        self._passwords: dict[str, str] = {}  # by their source
        self._store: MetaStore | None = None
        self._resources = ExitStack()

    @cached_property
    def settings(self) -> CliSettings:
        """The settings from flags, environment and configuration file. Raises ConfigurationInvalid."""
        from etcdmeta.cli.runtime.settings import CliSettings

        return CliSettings(self.flags, self.environ)

    @cached_property
    def output(self) -> Output:
        """Writes data to stdout in the format of ``--output``."""
        from etcdmeta.cli.display.output import Output

        return Output(
            self.stdout,
            format=self.settings.get("output") or "table",
            colour=self.colour,
            ascii_only=bool(self.flags.get("ascii")) or (self.stdout is sys.stdout and _is_c_locale(self.environ)),
            quiet=self.quiet,
            note=self.note,
            flags=self.flags,
            warnings=self._warnings,
        )

    @property
    def colour(self) -> bool:
        """Whether stdout shows colours."""
        return self.stdout.isatty() and not self.environ.get("NO_COLOR")

    @property
    def quiet(self) -> bool:
        """Whether ``--quiet`` was given."""
        return bool(self.flags.get("quiet"))

    @property
    def verbosity(self) -> int:
        """How many times ``--verbose`` was given."""
        return int(self.flags.get("verbose", 0))

    @property
    def dry_run(self) -> bool:
        """Whether ``--dry-run`` was given: change nothing."""
        return bool(self.flags.get("dry_run"))

    @property
    def at_generation(self) -> int | None:
        """The generation to show instead of the current one."""
        return self.flags.get("at_generation")

    @property
    def has_store(self) -> bool:
        """Whether the store is open."""
        return self._store is not None

    @property
    def can_prompt(self) -> bool:
        """Whether stdin and stderr are terminals, so that a question can be asked."""
        return self.stdin.isatty() and self.stderr.isatty()

    @property
    def can_confirm(self) -> bool:
        """Whether `confirm` can get an answer: from ``--yes``, or on the terminal."""
        return bool(self.flags.get("yes")) or self.can_prompt

    @overload
    def remaining_seconds(self, default: float) -> float: ...
    @overload
    def remaining_seconds(self, default: None = None) -> float | None: ...
    def remaining_seconds(self, default: float | None = None) -> float | None:
        """Return the seconds that are left of ``--timeout``, at least 0, or ``default`` if it is not set."""
        timeout = self.settings.timeout
        return default if timeout is None else max(0.0, timeout - (time.monotonic() - self._started_at))

    def complete_commands(self, text: str) -> str:
        """Return the text with the connection flags in each command that it suggests."""
        return add_connection_flags(text, self.flags if self.service_flags is None else self.service_flags)

    def note(self, text: str, level: str = "info", **fields: str) -> None:
        """Write a message to stderr. With ``--quiet`` only the levels "warning" and "error" are written.

        ``fields``: more fields for ``--log-format json``.
        """
        if level == "warning":
            self._warnings.append(text)
        if self.quiet and level not in ("warning", "error"):
            return
        text = self.complete_commands(text)
        if self.flags.get("log_format") == "json" or self.settings.get("log-format") == "json":
            text = json.dumps({"level": level, **fields, "message": text})
        else:
            text = self.fit_message(f"{level}: {text}" if level in ("warning", "error") else text)
        self.status_line.print_message(text)

    def fit_message(self, text: str) -> str:
        """Escape a text for stderr, and wrap it if that is a terminal."""
        from etcdmeta.cli.display.text import fit_to_terminal

        return fit_to_terminal(escape_controls(text, keep="\n\t"), self.stderr)

    def _note_after_output(self, text: str, level: str) -> None:
        self.stdout.flush()
        self.note(text, level)

    def trace(self, text: str) -> None:
        """Write a message to stderr if ``--verbose`` was given."""
        if self.verbosity:
            self.note(text, level="debug")

    @cached_property
    def status_line(self) -> StatusLine:
        """The last line on stderr. It shows nothing with ``-q`` or ``-v``, or if stderr is not a terminal."""
        from etcdmeta.cli.display.progress import StatusLine

        return StatusLine(self.stderr, enabled=self.stderr.isatty() and not self.quiet and not self.verbosity)

    def show_progress(self, label: str) -> AbstractContextManager[ProgressMeter]:
        """Show on stderr what a ``with`` block is doing, if it takes over a second. See `ProgressMeter`."""
        from etcdmeta.cli.display.progress import ProgressMeter, show_progress

        return show_progress(self.status_line, ProgressMeter(label))

    def read_etcd_password(self) -> tuple[str, str] | None:
        """Return (source, password) of the etcd user, or None if no user is set.

        Raises ConfigurationInvalid if there is a user but no password.
        """
        found = find_etcd_password(self.settings, self.environ, self.stdin, can_prompt=self.can_prompt)
        if found is None and self.settings.user is not None:
            raise ConfigurationInvalid(
                f"no password for etcd user {self.settings.user!r} ({self.settings['user'].source})",
                value=self.settings.user,
                remedy="set ETCDMETA_PASSWORD or the setting password-file, or run the command on a terminal",
            )
        if found is None:
            return None
        source, read = found
        if source not in self._passwords:  # a prompt or a pipe answers only once
            self._passwords[source] = read()
        return source, self._passwords[source]

    def choose_etcd_password(self) -> tuple[str | None, Path | None]:
        """Return ``password`` and ``password_file`` for the library. Raises what `read_etcd_password` raises."""
        found = self.read_etcd_password()
        file = find_etcd_password_file(self.settings, self.environ)
        return found[1] if found and file is None else None, file

    def store(self, *, wait: bool = True, or_agents: bool = False, sync: bool = True) -> MetaStore:
        """Return the store that the settings describe. The first call opens it, and `close` closes it.

        With ``wait=False`` it is returned before it has any data, even if etcd cannot be reached.
        ``sync=False`` is for commands that report on the endpoints in the settings: it uses exactly those.
        ``or_agents`` is for screens that must work without etcd: it then uses the `KnownAgents`, with a warning.
        On a terminal, the screen may take that from `source_warning`; otherwise it follows the output.
        Raises ConfigurationInvalid, and what `MetaStore.open` raises; also `Unavailable` if agents have only old data,
        unless `may_show_old_data`.
        """
        if self._store is None:
            self.may_show_old_data |= or_agents
            self._store = self._open_store(wait=wait, or_agents=or_agents, sync=sync)
        return self._store

    def close(self) -> None:
        """Close the store. Commands need this only if they go on for long without it."""
        self._store = None
        self._resources.close()

    def _open_store(self, *, wait: bool, or_agents: bool, sync: bool) -> MetaStore:
        settings = self.settings
        # A user from the file or the environment is meant for etcd, and must not stand in the way of asking an agent.
        user = None if settings.uses_agents and not self.flags.get("user") else settings.user
        password, password_file = (None, None) if user is None else self.choose_etcd_password()
        self.trace(f"trying {settings.describe('endpoints', 'cluster', 'user', 'cacert', 'cert', 'key', 'token-file')}")
        if user is not None and (found := self.read_etcd_password()):
            self.trace(f"password from {found[0]}")
        self._show_log()
        with self.show_progress(f"connecting to {settings.endpoints}"):
            from etcdmeta.cli.runtime.known_agents import KnownAgents, wait_for_agent_data
            from etcdmeta.model.outages import MAJORITY_RULE, NO_MAJORITY
            from etcdmeta.store import MetaStore

            agents, etcd_problem = KnownAgents(settings, self.environ), ""
            accepts_old_data = wait and self.may_show_old_data and settings.uses_agents
            has_fallback = or_agents and bool(agents.addresses)
            timeout = self.remaining_seconds(CONNECT_SECONDS) / (2 if has_fallback and settings.timeout else 1)
            try:
                store = MetaStore.open(
                    settings.endpoints,
                    cluster=settings.cluster,
                    timeout=timeout,
                    user=user,
                    password=password,
                    password_file=password_file,
                    cacert=settings.get("cacert"),
                    cert=settings.get("cert"),
                    key=settings.get("key"),
                    token_file=settings.get("token-file"),
                    wait=wait and not accepts_old_data,
                    sync=sync and settings.sync,
                )
                if accepts_old_data:
                    wait_for_agent_data(store, timeout)
            except Unavailable as error:
                fallback = agents.open_store(timeout) if has_fallback else None
                if fallback is None:
                    if or_agents and not settings.uses_agents:
                        hint = "an agent answers without etcd: name one with --endpoints agent://HOST:8188"
                        separator = " " if (error.remedy or "").endswith("?") else "; "
                        error.remedy = separator.join(filter(None, (error.remedy, hint)))
                    raise
                store, etcd_problem, self.is_from_agents = fallback, error.message, True
                self.outage = NO_MAJORITY if error.rule == MAJORITY_RULE else ""
            self._resources.enter_context(store)
            if wait and (settings.uses_agents or self.is_from_agents):
                self._confirm_agent_data(store, timeout)
        if wait:
            agents.remember(store.latest())
            fresh = store.freshness()
            position = f"generation {fresh.generation}, revision {fresh.revision}"
            self.trace(f"{fresh.endpoint}: {position}, {time.monotonic() - self._started_at:.3f} s")
            self._warn_about_source(store, etcd_problem, is_screen=or_agents)
        return store

    def _confirm_agent_data(self, store: MetaStore, timeout: float) -> None:
        """An agent answers from its cache, and needs some seconds to notice that it has lost etcd."""
        try:
            if store.freshness().problem is not None:
                store.wait_live(0)  # raises it, which saves the wait for etcd
            store.read_consistent(min(timeout, CONNECT_SECONDS) if self.may_show_old_data else timeout)
        except ClusterProblem:
            pass  # etcd has answered, and the command reports the problem
        except (Unavailable, LimitReached, WaitTimedOut):
            if not self.may_show_old_data:
                raise
            self.has_old_data = True

    def _warn_about_source(self, store: MetaStore, etcd_problem: str, *, is_screen: bool) -> None:
        """``etcd_problem``: why the store uses agents although the settings name etcd; "" if it does not."""
        from etcdmeta.model.outages import IF_MAJORITY_IS_LOST, RESTORED_DATA, describe_old_data

        fresh = store.freshness()
        is_cut_off = self.has_old_data or fresh.state != "live"
        parts = [etcd_problem, "showing what the agents know"] if etcd_problem else []
        if is_cut_off:
            agent_problem = fresh.problem.message if fresh.problem else "etcd has not confirmed it"
            parts.append(describe_old_data(fresh.age, "" if self.outage else agent_problem))
        elif store.latest().has_unaccepted_restore:
            parts.append(RESTORED_DATA)
        if self.outage:
            parts.append(IF_MAJORITY_IS_LOST)
        text = "; ".join(parts)
        hold = is_screen and self.stdout.isatty() and self.stderr.isatty()
        if text and hold:
            self._warnings.append(text)  # JSON has it, although stderr gets it later
        self.source_warning.begin(text, is_cut_off=is_cut_off, hold=hold)

    def _show_log(self) -> None:
        """Show the library's log messages on stderr until `close`: warnings and errors, with ``-v`` more."""
        import logging

        handler, logger = logging.Handler(), logging.getLogger("etcdmeta")
        handler.emit = lambda record: self.note(  # type: ignore[method-assign]
            record.getMessage(), record.levelname.lower(), logger=record.name
        )
        self._resources.callback(logger.setLevel, logger.level)
        self._resources.callback(logger.removeHandler, handler)
        logger.setLevel({0: logging.WARNING, 1: logging.INFO}.get(self.verbosity, logging.DEBUG))
        logger.addHandler(handler)

    def watch_snapshots(self) -> Iterator[Snapshot]:
        """See `etcdmeta.store.reading.watch_snapshots`. Ends after ``--timeout``."""
        from etcdmeta.store.reading import watch_snapshots

        for snapshot in watch_snapshots(self.store(), lambda: self.remaining_seconds(math.inf)):
            self._follow_outage()
            yield snapshot

    def report_connection(self) -> None:
        """Say on stderr when the store is cut off from etcd, and when it is back. For commands that go on for long."""
        self._follow_outage()
        self.source_warning.update(self.store().freshness())

    def _follow_outage(self) -> None:
        is_live = self.store().freshness().state == "live"
        self.has_old_data = self.may_show_old_data and not is_live
        if is_live:
            self.outage = ""  # The next one may have another cause.

    def watch_changes(self, snapshot: Snapshot) -> Iterator[Change | Lagged | None]:
        """Return each change after ``snapshot``, and None after each second without one.

        It subscribes now, not at the first iteration. Call it before you print anything, because earlier changes come
        only as one difference. Ends after ``--timeout``, or when nobody reads stdout any more. Meanwhile, it
        calls `report_connection`.
        """
        stream = self._resources.enter_context(self.store().changes(since=snapshot))
        return self._read_changes(stream)

    def _read_changes(self, stream: ChangeStream) -> Iterator[Change | Lagged | None]:
        while (left := self.remaining_seconds(math.inf)) and has_reader(self.stdout) and not stream.closed:
            self.report_connection()
            yield stream.wait(min(left, _REFRESH_SECONDS))

    def wait_for(self, goal: str, find_missing: Callable[[Snapshot], str], remedy: str) -> None:
        """Wait until ``find_missing`` returns "". Meanwhile, show the text that it returns.

        Raises WaitTimedOut with this text after ``--timeout``. ``goal`` is an adjective, such as "copied".
        """
        missing = ""
        try:
            for snapshot in self.watch_snapshots():
                missing = find_missing(snapshot)
                if not missing:
                    return
                self.report_connection()
                self.status_line.draw(missing)
        finally:
            self.status_line.draw("")
        raise WaitTimedOut(f"not {goal} in time: {missing}", value=missing, remedy=remedy)

    def read_snapshot(self) -> tuple[Snapshot, SnapshotInfo]:
        """Return the store's current snapshot, or the one of ``--at-generation``, and its description for the output.

        The ``age`` of a past generation is infinite if the ledger no longer has its time.
        Raises NotInitialised if the cluster does not exist, and what `MetaStore.snapshot_at` raises.
        """
        from etcdmeta.report.listing import SnapshotInfo
        from etcdmeta.report.text import format_time_to_second
        from etcdmeta.store.reading import require_cluster

        store = self.store()
        snapshot, fresh = store.snapshot(), store.freshness()
        require_cluster(store, snapshot)
        generation = self.at_generation
        if generation is None:
            return snapshot, SnapshotInfo.of(snapshot, fresh.age)
        snapshot = store.snapshot_at(generation, timeout=self.remaining_seconds())
        issued = store.generation_time(snapshot, timeout=self.remaining_seconds())
        when = "" if issued is None else f" ({format_time_to_second(issued)})"
        self.note(f"showing the past: generation {generation}{when}")
        age = math.inf if issued is None else max(0.0, (time.time_ns() - issued) / 1e9)
        return snapshot, SnapshotInfo.of(snapshot, age)._replace(generation=generation, as_of=issued or 0)


def _is_c_locale(environ: Mapping[str, str]) -> bool:
    """Whether the locale is C or POSIX, where terminals may not show UTF-8.

    Python switches to UTF-8 in these locales (PEP 540) and reports it in ``utf8_mode``. If PYTHONUTF8 is set, UTF-8 was
    asked for explicitly.
    """
    return bool(sys.flags.utf8_mode) and not environ.get("PYTHONUTF8")


# --- The commands that can show the past: with ``--at-generation``, or from an agent that is cut off from etcd.

_PAST_GROUPS = frozenset({"node", "db", "rp", "group", "cq", "sub", "record", "user", "shard", "plan"})
_PAST_SUBCOMMANDS = frozenset({"list", "show"})
_PAST_SCREENS = frozenset({("shard", "status"), ("shard", "map"), ("user", "grants")})
_OTHER_VIEWS = frozenset({"cluster info", "cluster id", "cluster files", "plan verify", "shard timeline"})


def _can_show_past(words: list[str]) -> bool:
    group, subcommand = (words[0], words[-1]) if words else ("", "")
    return (group in _PAST_GROUPS and subcommand in _PAST_SUBCOMMANDS) or (group, subcommand) in _PAST_SCREENS


def can_show_old_data(ctx: Any) -> bool:
    """Whether the command only shows metadata. The others would act on it, or answer a question with it."""
    words = ctx.command_path.split()[1:]
    return _can_show_past(words) or " ".join(words) in _OTHER_VIEWS


def check_at_generation(ctx: Any, session: CliSession) -> None:
    """Usage error if ``--at-generation`` is given to a command that changes something, waits or watches."""
    if session.at_generation is None:
        return
    words = ctx.command_path.split()[1:]
    supported = _can_show_past(words)
    if not supported or ctx.params.get("watch"):
        command = " ".join(words) + (" --watch" if supported else "")
        ctx.fail(f"{command} does not support --at-generation; list, show, shard status, shard map and user grants do")


# --- Questions


class Declined(Exception):
    """The answer to `confirm` was no. Nothing was changed."""


def confirm(session: CliSession, consequence: str) -> None:
    """Ask on the terminal whether to continue. Does nothing with ``--yes`` or ``--dry-run``.

    ``consequence`` is what the command is about to do, without a full stop, such as ``this drops database "metrics"
    with 3 policies``.
    Raises InvalidInput if there is no terminal to ask on, and `Declined` if the answer is no.
    """
    if session.flags.get("yes") or session.dry_run:
        return
    if not session.can_prompt:
        raise InvalidInput(f"{consequence}; cannot ask for confirmation: not a terminal", remedy="add --yes to confirm")
    session.stderr.write(session.fit_message(f"{session.complete_commands(consequence)}.\nContinue? [y/N] "))
    session.stderr.flush()
    if session.stdin.readline().strip().lower() not in ("y", "yes"):
        raise Declined
