"""Fixtures that run the command line in this process, with its own streams and environment."""

from __future__ import annotations

import io
import json
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

import jsonschema
import pytest

from etcdmeta.cli.main import run
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.consensus.base import Strategy
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.embedded import Cluster
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.store.metastore import open_strategy
from tests.sizes import soak

SCHEMAS = Path(__file__).parents[2] / "schemas" / "json"
FORMATS = [("wide", "csv", "name"), soak(("table", "json", "jsonl", "yaml", "tsv"))]
"""Cases for a test of every format. Other tests use tables and JSON, and the rest is made from that JSON."""


class Terminal(io.StringIO):
    """A stream that claims to be a terminal."""

    def isatty(self) -> bool:
        return True


@dataclass(frozen=True)
class CliResult:
    """The exit code and the output of one command."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> dict[str, Any]:
        """The JSON document on stdout, validated against its published schema."""
        document: dict[str, Any] = json.loads(self.out)
        validate(document)
        return document

    @property
    def items(self) -> list[dict[str, Any]]:
        return list(self.json["items"])

    @property
    def messages(self) -> str:
        """stderr in one line, because a terminal gets it wrapped."""
        return " ".join(self.err.split())

    @property
    def lines(self) -> list[str]:
        return self.out.splitlines()


def validate(document: Mapping[str, Any]) -> None:
    schema = json.loads((SCHEMAS / f"{document['kind']}.json").read_text())
    # `jsonschema.validate` would also check the schema, which takes 25 times as long. test_schema.py does that once.
    jsonschema.Draft202012Validator(schema).validate(document)


Cli = Callable[..., CliResult]


@pytest.fixture
def environ(tmp_path: Path) -> dict[str, str]:
    """An environment without the settings of the machine that runs the tests."""
    return {"HOME": str(tmp_path), "XDG_CONFIG_HOME": str(tmp_path / "config")}


@pytest.fixture
def cli(environ: dict[str, str]) -> Cli:
    """Run a command: ``cli("db", "list", env={…}, stdin="y\\n", terminal=True)``."""

    def call(
        *arguments: str, env: Mapping[str, str] | None = None, stdin: str = "", terminal: bool = False
    ) -> CliResult:
        stream = Terminal if terminal else io.StringIO
        session = CliSession({**environ, **(env or {})}, stream(stdin), stream(), stream())
        code = run(session, list(arguments))
        out, err = session.stdout, session.stderr
        assert isinstance(out, io.StringIO)
        assert isinstance(err, io.StringIO)
        return CliResult(code, out.getvalue(), err.getvalue())

    return call


@pytest.fixture
def etcd_cli(cli: Cli, etcd_cluster: Cluster, etcd_prefix: str) -> Cli:
    """Like `cli`, on a real etcd, with a cluster name that no other test uses."""
    settings = {"ETCDMETA_ENDPOINTS": ",".join(etcd_cluster.endpoints), "ETCDMETA_CLUSTER": etcd_prefix}

    def call(*arguments: str, env: Mapping[str, str] | None = None, **more: Any) -> CliResult:
        return cli(*arguments, env={**settings, **(env or {})}, **more)

    return call


@pytest.fixture
def _real_etcd() -> None:
    """Turns `_in_process_etcd` off."""


@pytest.fixture
def _in_process_etcd(request: pytest.FixtureRequest) -> Iterator[None]:
    """See `tests.cli.etcd_choice`."""
    used = request.fixturenames
    if "etcd_cluster" not in used or "_real_etcd" in used or request.config.getoption("--soak"):
        yield
        return
    shared, local = list(request.getfixturevalue("etcd_cluster").endpoints), LocalCluster()

    def connect(endpoints: str | Sequence[str], **options: Any) -> Strategy:
        given = endpoints.split(",") if isinstance(endpoints, str) else list(endpoints)
        return LocalStrategy(local) if given == shared else open_strategy(endpoints, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("etcdmeta.store.metastore.open_strategy", connect)
        yield


@pytest.fixture(autouse=True)
def _no_wait_for_leftovers(monkeypatch: pytest.MonkeyPatch) -> None:
    """No database runs in these tests, so no node would list its files."""
    monkeypatch.setattr("etcdmeta.admin.leftovers.PATIENCE_SECONDS", 0.0)


@pytest.fixture(autouse=True)
def _restore_log_level() -> Iterator[None]:
    """Each command restores the level that it has found, so two that overlap may leave theirs to later tests."""
    logger = logging.getLogger("etcdmeta")
    level = logger.level
    yield
    logger.setLevel(level)


@pytest.fixture
def notes(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The messages that commands have written to stderr so far, including commands that still run."""
    texts, note = [], CliSession.note

    def record(session: CliSession, text: str, level: str = "info", **fields: str) -> None:
        note(session, text, level, **fields)
        texts.append(text)

    monkeypatch.setattr(CliSession, "note", record)
    return texts


@contextmanager
def timing_out(after: str = "") -> Iterator[None]:
    """Let an hour pass for commands that wait for a change, as soon as their stderr contains the text ``after``.

    Use it with a long ``--timeout``. A short one would also limit the steps before the wait, which must succeed.
    """
    watch_snapshots = CliSession.watch_snapshots

    def watch(session: CliSession) -> Iterator[Snapshot]:
        assert isinstance(session.stderr, io.StringIO)
        for snapshot in watch_snapshots(session):
            is_last = after in session.stderr.getvalue()  # one more round shows whether the text is repeated
            yield snapshot
            if is_last:
                session._started_at -= 3600

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CliSession, "watch_snapshots", watch)
        yield


@contextmanager
def idle_steps(*steps: Callable[[CliSession], None]) -> Iterator[None]:
    """Take one step whenever a command that follows changes has printed all. After the last one, let an hour pass."""
    watch_changes, remaining = CliSession.watch_changes, list(steps)

    def take_steps(session: CliSession, changes: Iterator[Any]) -> Iterator[Any]:
        for change in changes:
            yield change
            if change is None and remaining:
                remaining.pop(0)(session)
            elif change is None:
                session._started_at -= 3600

    def watch(session: CliSession, snapshot: Snapshot) -> Iterator[Any]:
        return take_steps(session, watch_changes(session, snapshot))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CliSession, "watch_changes", watch)
        yield


@contextmanager
def while_waiting(step: Callable[[], object]) -> Iterator[None]:
    """Take the step as soon as a command waits for a change, and has seen the first snapshot."""
    watch_snapshots = CliSession.watch_snapshots

    def watch(session: CliSession) -> Iterator[Snapshot]:
        for number, snapshot in enumerate(watch_snapshots(session)):
            yield snapshot
            if number == 0:
                step()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CliSession, "watch_snapshots", watch)
        yield


def press_ctrl_c() -> NoReturn:
    raise KeyboardInterrupt
