"""Settings: the order of the sources, the configuration file, and passwords."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from etcdmeta.cli.runtime.passwords import read_password_file
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.cli.runtime.settings import CliSettings
from etcdmeta.errors import ConfigurationInvalid, InvalidDuration


def write_config(environ: dict[str, str], text: str) -> Path:
    path = Path(environ["XDG_CONFIG_HOME"]) / "etcdmeta" / "config.toml"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


PROD = """
current-context = "prod"
cluster = "from-file"
timeout = "10s"
[contexts.prod]
endpoints = ["a:2379", "b:2379"]
cacert = "ca.pem"
user = "ops"
password-file = "secret"
[contexts.test]
endpoints = "t:2379"
cluster = "test"
"""


def test_order_of_sources(environ: dict[str, str]) -> None:
    path = write_config(environ, PROD)
    layers: list[tuple[dict[str, Any], dict[str, str], str, str]] = [
        ({"endpoints": "f:1"}, {"ETCDMETA_ENDPOINTS": "m:1", "ETCDCTL_ENDPOINTS": "c:1"}, "f:1", "flag --endpoints"),
        ({}, {"ETCDMETA_ENDPOINTS": "m:1", "ETCDCTL_ENDPOINTS": "c:1"}, "m:1", "ETCDMETA_ENDPOINTS"),
        ({}, {"ETCDMETA_ENDPOINTS": "", "ETCDCTL_ENDPOINTS": "c:1"}, "c:1", "ETCDCTL_ENDPOINTS"),
        ({}, {}, "a:2379,b:2379", f"{path}, context prod"),
        ({"context": "test"}, {}, "t:2379", f"{path}, context test"),
    ]
    for flags, variables, value, source in layers:
        setting = CliSettings(flags, environ | variables)["endpoints"]
        assert (setting.value, setting.source) == (value, source)


def test_defaults(environ: dict[str, str]) -> None:
    settings = CliSettings({}, environ)
    assert (settings["endpoints"].value, settings["endpoints"].source) == ("localhost:2379", "default")
    assert settings.cluster == "default"
    assert settings.timeout is None
    assert settings.user is None


def test_context_overrides_shared_keys(environ: dict[str, str]) -> None:
    path = write_config(environ, PROD)
    prod, test = CliSettings({}, environ), CliSettings({}, environ | {"ETCDMETA_CONTEXT": "test"})
    assert (prod.cluster, test.cluster) == ("from-file", "test")
    assert prod.timeout == test.timeout == 10.0
    assert prod.get("cacert") == str(path.parent / "ca.pem"), "relative to the file"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("x = ", "is not valid TOML"),
        ('endpoint = "a"', "did you mean endpoints"),
        ('password = "geheim"', "contains a password"),
        ("[contexts.p]\npassword = 'geheim'", "context p contains a password"),
        ('current-context = "nope"', "'nope'"),
        ("timeout = 5", "timeout is not a string"),
        ("contexts = 1", "not a table of tables"),
    ],
)
def test_invalid_file(environ: dict[str, str], text: str, message: str) -> None:
    write_config(environ, text)
    with pytest.raises(ConfigurationInvalid) as caught:
        CliSettings({}, environ)
    assert message in str(caught.value)
    assert "geheim" not in str(caught.value)


def test_missing_file_given_by_flag(environ: dict[str, str]) -> None:
    with pytest.raises(ConfigurationInvalid, match="flag --config"):
        CliSettings({"config": "/nowhere/config.toml"}, environ)


def test_context_needs_a_file(environ: dict[str, str]) -> None:
    with pytest.raises(ConfigurationInvalid, match="there is no configuration file"):
        CliSettings({"context": "prod"}, environ)


@pytest.mark.parametrize(
    ("text", "error"), [("5", ConfigurationInvalid), ("0s", ConfigurationInvalid), ("soon", InvalidDuration)]
)
def test_invalid_timeout(environ: dict[str, str], text: str, error: type[Exception]) -> None:
    with pytest.raises(error):
        _ = CliSettings({"timeout": text}, environ).timeout


def test_timeout_in_seconds(environ: dict[str, str]) -> None:
    assert CliSettings({"timeout": "1m30s"}, environ).timeout == 90.0


def test_certificate_needs_its_key(environ: dict[str, str]) -> None:
    with pytest.raises(ConfigurationInvalid, match="TLS needs both"):
        CliSettings({"cert": "c.pem"}, environ)


@pytest.mark.parametrize(("name", "value"), [("ETCDMETA_OUTPUT", "xml"), ("ETCDMETA_LOG_FORMAT", "xml")])
def test_invalid_choice(environ: dict[str, str], name: str, value: str) -> None:
    with pytest.raises(ConfigurationInvalid, match=name):
        CliSettings({}, environ | {name: value})


def test_password_in_flag_is_refused(environ: dict[str, str]) -> None:
    with pytest.raises(ConfigurationInvalid) as caught:
        CliSettings({"user": "root:geheim"}, environ)
    assert "geheim" not in str(caught.value)


def make_session(environ: dict[str, str], **flags: Any) -> CliSession:
    import io

    session = CliSession(environ, io.StringIO(), io.StringIO(), io.StringIO())
    session.flags.update(flags)
    return session


@pytest.mark.parametrize(
    ("variables", "found"),
    [
        ({"ETCDCTL_USER": "root:a:b"}, ("ETCDCTL_USER", "a:b")),
        ({"ETCDCTL_USER": "root:a", "ETCDMETA_PASSWORD": "p"}, ("ETCDMETA_PASSWORD", "p")),
        ({"ETCDMETA_USER": "root", "ETCDCTL_PASSWORD": "q"}, ("ETCDCTL_PASSWORD", "q")),
        ({"ETCDMETA_PASSWORD": "p"}, None),
    ],
)
def test_password_sources(environ: dict[str, str], variables: dict[str, str], found: tuple[str, str] | None) -> None:
    session = make_session(environ | variables)
    assert session.read_etcd_password() == found


def test_password_of_another_user_is_not_used(environ: dict[str, str]) -> None:
    with pytest.raises(ConfigurationInvalid, match="no password for etcd user 'ops'") as caught:
        make_session(environ | {"ETCDCTL_USER": "root:geheim"}, user="ops").read_etcd_password()
    assert "geheim" not in str(caught.value)


def test_password_file(environ: dict[str, str], tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.write_text("geheim\nnot this\n")
    file.chmod(0o600)
    session = make_session(environ | {"ETCDMETA_USER": "ops", "ETCDMETA_PASSWORD_FILE": str(file)})
    found = session.read_etcd_password()
    assert found is not None
    assert found[1] == "geheim"


@pytest.mark.parametrize("mode", [0o444, 0o604, 0o644])
def test_password_file_readable_by_others_is_refused(environ: dict[str, str], tmp_path: Path, mode: int) -> None:
    file = tmp_path / "secret"
    file.write_text("geheim\n")
    file.chmod(mode)
    with pytest.raises(ConfigurationInvalid, match="chmod 600") as caught:
        read_password_file(str(file), make_session(environ).stdin)
    assert "geheim" not in str(caught.value)


def test_config_show_lists_sources_and_hides_passwords(cli: Any, environ: dict[str, str]) -> None:
    result = cli("config", "show", "-o", "json", "--cluster", "x", env={"ETCDCTL_USER": "root:geheim"})
    found = {item["name"]: (item["value"], item["source"]) for item in result.items}
    assert found["user"] == ("root", "ETCDCTL_USER")
    assert found["password"] == ("(set)", "ETCDCTL_USER")
    assert found["cluster"] == ("x", "flag --cluster")
    assert found["endpoints"] == ("localhost:2379", "default")
    assert "geheim" not in result.out + result.err
