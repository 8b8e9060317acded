"""The table ``[agent]`` of the configuration file, and how ``etcdmeta agent run`` uses it."""

from __future__ import annotations

from pathlib import Path

import pytest

from etcdmeta.agent import AgentConfig
from etcdmeta.agent.authorization import Rules
from etcdmeta.cli.main import run
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.cli.runtime.settings import CliSettings
from etcdmeta.errors import ConfigurationInvalid
from etcdmeta.testing.stores import make_certificates

TABLE = """
cluster = "prod"
[agent]
listen = "10.0.0.7:8188"
tls-cert = "agent.pem"
tls-key = "/etc/agent.key"
tls-client-ca = "~/nodes-ca.pem"
allow-execute = ["ops.db.example", "node-*.db.example"]
allow-join = "node-*.db.example"
"""


def write_config(environ: dict[str, str], text: str) -> Path:
    path = Path(environ["XDG_CONFIG_HOME"]) / "etcdmeta" / "config.toml"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def test_values_of_the_table(environ: dict[str, str]) -> None:
    path = write_config(environ, TABLE)
    settings = CliSettings({}, environ)
    assert settings.cluster == "prod"
    assert settings.file.agent == {
        "listen": "10.0.0.7:8188",
        "tls-cert": str(path.parent / "agent.pem"),
        "tls-key": "/etc/agent.key",
        "tls-client-ca": str(Path("~/nodes-ca.pem").expanduser()),
        "allow-execute": ["ops.db.example", "node-*.db.example"],
        "allow-join": ["node-*.db.example"],
    }


@pytest.mark.parametrize("text", ["", "[contexts.p]\ncluster = 'c'\n[agent]\n"])
def test_nothing_is_set_without_the_table(environ: dict[str, str], text: str) -> None:
    assert CliSettings({}, environ).file.agent == {}
    write_config(environ, text)
    assert CliSettings({}, environ).file.agent == {}


def test_table_does_not_depend_on_context(environ: dict[str, str]) -> None:
    write_config(environ, TABLE + "[contexts.p]\ncluster = 'c'\n")
    settings = CliSettings({"context": "p"}, environ)
    assert settings.cluster == "c"
    assert settings.file.agent["listen"] == "10.0.0.7:8188"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("agent = 1", "not a table"),
        ("[agent]\nallow-exec = 'a'", "did you mean allow-execute"),
        ("[agent]\ninsecure = true", "can only be given as a flag"),
        ("[agent]\nlisten = ['a']", "listen is not a string"),
        ("[agent]\nallow-read = 1", "neither a string nor a list"),
        ("[agent]\nallow-read = ['a', 1]", "neither a string nor a list"),
        ("[contexts.p]\nagent = 1", "unknown key 'agent'"),
    ],
)
def test_invalid_table(environ: dict[str, str], text: str, message: str) -> None:
    write_config(environ, text)
    with pytest.raises(ConfigurationInvalid, match=message):
        CliSettings({}, environ)


@pytest.fixture
def started_configs(monkeypatch: pytest.MonkeyPatch) -> list[AgentConfig]:
    """The configurations that `agent run` would have started agents with."""
    configs: list[AgentConfig] = []
    monkeypatch.setattr("etcdmeta.agent.process.run", lambda agent: configs.append(agent.config))
    return configs


def test_agent_run_uses_table_and_flags_override_it(
    environ: dict[str, str], started_configs: list[AgentConfig], tmp_path: Path
) -> None:
    certificate = make_certificates(tmp_path)
    write_config(
        environ,
        f"""
        cluster = "prod"
        [agent]
        data-dir = "node"
        host = "db-7:8088"
        listen = "127.0.0.1:8189"
        ttl = "6s"
        label = ["zone=a", "rack=7"]
        tls-cert = "{certificate.cert}"
        tls-key = "{certificate.key}"
        tls-client-ca = "{certificate.ca}"
        allow-execute = ["ops.db.example"]
        allow-join = "node-*.db.example"
        """,
    )
    assert run(CliSession(environ), ["agent", "run"]) == 0
    flags = ["--ttl", "9s", "--allow-execute", "*.admin", "--label", "zone=b"]
    assert run(CliSession(environ), ["agent", "run", *flags]) == 0
    by_table, by_flags = started_configs
    assert by_table.data_dir == Path(environ["XDG_CONFIG_HOME"]) / "etcdmeta" / "node"
    assert (by_table.host, by_table.listen, by_table.cluster) == ("db-7:8088", "127.0.0.1:8189", "prod")
    assert (by_table.ttl, by_flags.ttl) == (6.0, 9.0)
    assert (dict(by_table.labels), dict(by_flags.labels)) == ({"zone": "a", "rack": "7"}, {"zone": "b"})
    assert by_table.tls is not None
    assert by_table.rules == Rules.parse(execute=["ops.db.example"], join=["node-*.db.example"])
    assert by_flags.rules == Rules.parse(execute=["*.admin"], join=["node-*.db.example"])


@pytest.mark.parametrize("missing", ["data-dir", "host"])
def test_missing_required_option(
    environ: dict[str, str], started_configs: list[AgentConfig], missing: str, capsys: pytest.CaptureFixture[str]
) -> None:
    given = {"data-dir": "d", "host": "h:1"}
    del given[missing]
    words = [word for name, value in given.items() for word in (f"--{name}", value)]
    assert run(CliSession(environ), ["agent", "run", *words]) == 2
    assert f"--{missing} is required" in capsys.readouterr().err
    assert not started_configs


JOIN = ["agent", "run", "--data-dir", "d", "--host", "h:1", "--join", "a:1"]


def test_weight_and_disk(environ: dict[str, str], started_configs: list[AgentConfig]) -> None:
    assert run(CliSession(environ), JOIN) == 0
    for value in ("2", "0.5", '"1.5"'):
        path = write_config(environ, f"[agent]\nweight = {value}\ndisk = 'shards'")
        assert run(CliSession(environ), JOIN) == 0
    assert run(CliSession(environ), [*JOIN, "--weight", "4", "--disk", "/data"]) == 0
    for value in ("0", "true", "nan", '"2TB"'):
        write_config(environ, f"[agent]\nweight = {value}")
        assert run(CliSession(environ), JOIN) == 2
    assert [config.weight for config in started_configs] == [None, 2, 0.5, 1.5, 4]
    assert [config.disk for config in started_configs] == [None, *[path.parent / "shards"] * 3, Path("/data")]


def test_connection_options_take_effect_with_join(environ: dict[str, str], started_configs: list[AgentConfig]) -> None:
    environ["ETCDMETA_PASSWORD"] = "secret"
    assert run(CliSession(environ), [*JOIN, "--user", "ann", "--no-sync", "--reconnect-delay", "3s"]) == 0
    del environ["ETCDMETA_PASSWORD"]
    assert run(CliSession(environ), JOIN) == 0
    write_config(environ, "no-sync = true\nuser = 'ops'\n[agent]\nreconnect-delay = '200ms'")
    assert run(CliSession(environ), [*JOIN, "--delegate"]) == 0
    assert [(each.user, each.password, each.sync, each.reconnect_delay) for each in started_configs] == [
        ("ann", "secret", False, 3.0),
        (None, None, True, 1.0),
        (None, None, False, 0.2),
    ]


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--delegate --user ann", "--user has no effect"),
        ("--delegate --endpoints e:1", "--endpoints has no effect"),
        ("--delegate --services plans", "--services has no effect"),
        ("--delegate --auto-repair", "--auto-repair has no effect"),
        ("--endpoints agents://a:1", "asks for TLS"),
    ],
)
def test_option_without_effect_is_refused(
    environ: dict[str, str],
    started_configs: list[AgentConfig],
    flags: str,
    message: str,
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert run(CliSession(environ), [*JOIN, *flags.split()]) == 2
    assert message in capsys.readouterr().err
    assert not started_configs


def test_login_grace(environ: dict[str, str], started_configs: list[AgentConfig]) -> None:
    codes = [run(CliSession(environ), [*JOIN, "--login-grace", text]) for text in ("5m", "0", "0s", "INF", "300")]
    assert codes == [0, 0, 0, 0, 2]
    assert [config.login_grace for config in started_configs] == [300, 0, 0, float("inf")]
