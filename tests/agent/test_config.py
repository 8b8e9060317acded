"""An agent's configuration, log and notifications to systemd."""

from __future__ import annotations

import io
import json
import logging
import os
import shutil
import socket
import subprocess
from pathlib import Path
from typing import Any

import pytest

from etcdmeta.agent import AgentConfig, ServerTls
from etcdmeta.agent.config import parse_host_port
from etcdmeta.agent.logs import log_fields, logging_to
from etcdmeta.agent.sources import MetadataSources, connect_agents, load_sources, open_strategy, save_sources
from etcdmeta.agent.systemd import SystemdNotifier
from etcdmeta.cli.main import run
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.errors import ConfigurationInvalid, InvalidAddress

SCRIPTS = Path(__file__).parents[2] / "scripts"
VALID: dict[str, Any] = {"data_dir": Path("/nowhere"), "host": "db-1:8088", "endpoints": ("etcd-1:2379",)}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"host": ""}, "--host"),
        ({"endpoints": ()}, "no address of etcd or of another agent"),
        ({"delegate": True}, "needs the address of another agent"),
        ({"listen": "0.0.0.0:8188"}, "requires mutual TLS"),
        ({"listen": "10.0.0.1:8188"}, "requires mutual TLS"),
        ({"listen": "0.0.0.0:8188", "insecure": True, "data_dir": None, "host": ""}, "--advertise"),
        ({"max_age": 0.0}, "maximum age"),
        ({"timeout": 0.0}, "timeout"),
    ],
)
def test_an_invalid_configuration_is_refused(change: dict[str, Any], message: str) -> None:
    AgentConfig(**VALID)
    with pytest.raises(ConfigurationInvalid) as refusal:
        AgentConfig(**{**VALID, **change})
    assert message in str(refusal.value)
    assert refusal.value.rule


@pytest.mark.parametrize("change", [{"host": "db-1"}, {"join": ("h1",)}, {"advertise": "x"}, {"listen": "x"}])
def test_addresses_are_checked(change: dict[str, Any]) -> None:
    with pytest.raises(InvalidAddress):
        AgentConfig(**{**VALID, **change})


def test_the_advertised_address() -> None:
    assert AgentConfig(**VALID).address(8188) == "127.0.0.1:8188"
    assert AgentConfig(**VALID, listen="127.0.0.1:0").address(4711) == "127.0.0.1:4711"
    assert AgentConfig(**VALID, listen="0.0.0.0:8188", insecure=True).address(8188) == "db-1:8188"
    assert AgentConfig(**VALID, advertise="agent-1:1").address(8188) == "agent-1:1"
    assert parse_host_port("[::1]:9188") == ("::1", 9188)


def test_the_password_is_not_in_the_repr() -> None:
    assert "hush" not in repr(AgentConfig(**VALID, user="root", password="hush"))


def test_the_command_line_reports_invalid_options(tmp_path: Path) -> None:
    def code(*arguments: str) -> tuple[int, str]:
        stderr = io.StringIO()
        node = ("--data-dir", str(tmp_path / "n1"), "--host", "db-1:8088")
        session = CliSession({"HOME": str(tmp_path)}, io.StringIO(), io.StringIO(), stderr)
        return run(session, ["agent", "run", *node, *arguments]), stderr.getvalue()

    for arguments, message in (
        (("--listen", "0.0.0.0:8188"), "--insecure"),
        (("--ttl", "10"), "write 10s"),
        (("--label", "zone"), "--label zone=a"),
        (("--tls-cert", "x.pem"), "--tls-key"),
        (("--allow-execute", "ops.example"), "there is no TLS"),
        (("--join", "nowhere"), "not a valid node address"),
    ):
        exit_code, stderr = code(*arguments, "--join", "127.0.0.1:1")
        assert (exit_code, message in stderr) == (2, True), (arguments, stderr)
    assert not (tmp_path / "n1" / "node.json").exists()


# --- The sources of an agent's data.


def test_sources_are_saved_privately_and_damaged_files_are_ignored(tmp_path: Path) -> None:
    path, sources = tmp_path / "sources.json", MetadataSources(("http://e1:2379",), ("h1:8188",))
    assert load_sources(path) is None
    save_sources(path, sources)
    assert load_sources(path) == sources
    assert path.stat().st_mode & 0o777 == 0o600
    path.write_text('{"participates": false, "etcd": ["e1:1"], "agents": ["h1:1"]}')
    assert load_sources(path) == MetadataSources((), ("h1:1",))
    for text in ("", "[]", '{"participates": true, "etcd": [], "agents": []}', "\x00"):
        path.write_text(text)
        assert load_sources(path) is None


def test_an_agent_does_not_follow_itself() -> None:
    config = AgentConfig(**{**VALID, "endpoints": (), "join": ("127.0.0.1:8188", "h2:8188")})
    sources = MetadataSources((), ("127.0.0.1:8188", "h2:8188"))
    strategy = open_strategy(config, sources, tuple, lambda: "127.0.0.1:8188")
    assert strategy.endpoints == ("h2:8188",)
    assert strategy._transport.metadata("Read", strategy.endpoints[0]) == (("etcdmeta-via", "127.0.0.1:8188"),)
    strategy.close()
    with pytest.raises(ConfigurationInvalid, match="no other agent"):
        open_strategy(config, MetadataSources((), ("127.0.0.1:8188",)), tuple)


def test_an_agent_uses_its_server_certificate_for_other_agents(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tls_arguments: list[dict[str, Any]] = []
    monkeypatch.setattr(
        "etcdmeta.consensus.agent.AgentStrategy",
        lambda _addresses, own_address, node, tokens, **tls: tls_arguments.append(tls),
    )
    tls = ServerTls(tmp_path / "cert", tmp_path / "key", tmp_path / "ca")
    connect_agents(AgentConfig(**VALID, tls=tls, cacert="etcd-ca"), ("h1:8188",))
    connect_agents(AgentConfig(**{**VALID, "endpoints": (), "join": ("h1:1",)}, cacert="ca", tls=tls), ("h1:1",))
    connect_agents(AgentConfig(**VALID, cacert="ca", cert="c", key="k"), ("h1:1",))
    expected_server_files = {name: str(tmp_path / name) for name in ("ca", "cert", "key")}
    assert tls_arguments == [
        expected_server_files,
        {"ca": "ca", "cert": None, "key": None},
        {"ca": "ca", "cert": "c", "key": "k"},
    ]


# --- The log and systemd.


@pytest.mark.parametrize("log_format", ["json", "text"])
def test_each_event_is_logged_in_one_line(log_format: str) -> None:
    out = io.StringIO()
    log = logging.getLogger("etcdmeta.test")
    with logging_to(out, format=log_format):
        log.info(
            "two\nlines of %s", "a=b", extra=log_fields(node=1, nothing=None, message="must not replace the message")
        )
        log.debug("below the level")
        try:
            raise ValueError("in\nhere")
        except ValueError:
            log.exception("failed")
    log.warning("after the end")
    lines = out.getvalue().splitlines()
    assert len(lines) == 2
    if log_format == "json":
        first, second = map(json.loads, lines)
        assert (first["message"], first["level"], first["node"]) == ("two\nlines of a=b", "info", 1)
        assert first["time"].endswith("Z")
        assert "nothing" not in first
        assert "Traceback" in second["exception"]
    else:
        assert ' level=info logger=etcdmeta.test message="two\\nlines of a=b" node=1' in lines[0]
        assert 'exception="Traceback' in lines[1]


@pytest.mark.parametrize("kind", ["path", "abstract"])
def test_systemd_gets_notifications(tmp_path: Path, kind: str) -> None:
    address = str(tmp_path / "notify") if kind == "path" else f"@etcdmeta-test-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.settimeout(20)
        systemd.bind(address.replace("@", "\0"))
        notifier = SystemdNotifier.from_environ({"NOTIFY_SOCKET": address, "WATCHDOG_USEC": "30000000"})
        assert notifier.watchdog == 30
        for notify, expected in (
            (lambda: notifier.ready("fine\nREADY=0"), "READY=1\nSTATUS=fine"),
            (notifier.ping_watchdog, "WATCHDOG=1"),
            (notifier.stopping, "STOPPING=1\nSTATUS=stopping"),
        ):
            notify()
            assert systemd.recv(4096).decode() == expected


def test_a_missing_or_unreachable_systemd_is_not_an_error(caplog: pytest.LogCaptureFixture) -> None:
    SystemdNotifier.from_environ({}).ready("fine")
    assert SystemdNotifier.from_environ({"WATCHDOG_USEC": "1", "WATCHDOG_PID": "1"}).watchdog is None
    assert not caplog.records
    SystemdNotifier("/nowhere/notify").ready("fine")
    assert "cannot send READY" in caplog.text


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed")
def test_the_systemd_unit_is_valid(tmp_path: Path) -> None:
    unit = tmp_path / "etcdmeta-agent.service"  # systemd also checks that the program is installed
    unit.write_text((SCRIPTS / unit.name).read_text().replace("/opt/etcdmeta/current/bin/etcdmeta", "/bin/true"))
    done = subprocess.run(
        ["systemd-analyze", "verify", unit],
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert (done.returncode, done.stderr) == (0, "")
