"""Fixtures that run the command line in this process, with its own streams and environment."""

from __future__ import annotations

import io
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import jsonschema
import pytest

from etcdmeta.cli.main import run
from etcdmeta.cli.session import CliSession
from etcdmeta.embedded import Cluster

SCHEMAS = Path(__file__).parents[2] / "schemas" / "json"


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


@pytest.fixture(scope="session")
def etcd_cluster(single_etcd: Cluster) -> Cluster:
    return single_etcd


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
