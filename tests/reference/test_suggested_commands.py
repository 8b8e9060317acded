"""The commands that a node or an agent prints work in the shell of an operator, who lacks the process's environment."""

import io
import logging
import re

import pytest

from etcdmeta.agent.datadir import IDENTITY_COPY
from etcdmeta.cli.main import run
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.errors import Refused
from tests.docs.pages import Screen
from tests.reference.guide import SECONDS, ask, find_block, install_site
from tests.store.worlds import wait_until


@pytest.mark.long
@pytest.mark.soak
def test_the_command_of_a_rebuilt_node_works_with_the_settings_of_the_guide(tmp_path, etcd_cluster_factory):
    with install_site(tmp_path, etcd_cluster_factory, 1) as site:
        [machine] = site.machines
        site.start()
        machine.run(find_block("config.toml <<").partition("etcdmeta health")[0])
        site.operate("etcdmeta db create weather")
        assert ask(machine.as_client(), machine.node.host, "/write?db=weather", "air v=1").status == 204
        machine.node.stop()
        for name in ("node.json", IDENTITY_COPY):
            next((machine.etc / "state").rglob(name)).unlink()

        machine.start()
        wait_until(lambda: not machine.node.is_running, "the node has refused to start", SECONDS)

        [command] = re.findall("`(etcdmeta .*?)`", machine.node.output())
        assert command.endswith(" node show 1")
        assert machine.node.host in machine.run(command)


FILES = {
    "login.toml": 'endpoints = "etcd:1"\ncluster = "prod"\nuser = "agents"',
    "complete.toml": 'endpoints = "etcd:1"\nuser = "agents"\npassword-file = "password"',
    "unit.toml": 'endpoints = "etcd:1"\ncacert = "credentials/ca.pem"',
    "password": "secret",
}
PASSWORD = {"ETCDMETA_PASSWORD": "secret"}


@pytest.fixture
def suggest(tmp_path, monkeypatch):
    """Runs an agent that logs a command, and then ends with another. Returns the flags, which both must have."""
    monkeypatch.chdir(tmp_path)
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o600)

    def fail(_):
        logging.getLogger("etcdmeta.agent").warning("the node's copy is stuck; see `etcdmeta shard explain %d`", 7)
        raise Refused("the address is taken", remedy="see `etcdmeta node list`")

    monkeypatch.setattr("etcdmeta.agent.process.run", fail)

    def suggest(arguments, variables, stderr):
        session = CliSession({"HOME": str(tmp_path), **variables}, io.StringIO(), io.StringIO(), stderr)
        run(session, ["agent", "run", "--data-dir", "data", "--host", "db:1", *arguments.split()])
        text = stderr.getvalue().replace(str(tmp_path), "DIR")
        in_log, in_error = re.findall("`etcdmeta (.*?) ?(?:shard explain 7|node list)`", text)
        assert in_log == in_error
        return in_log

    return suggest


@pytest.mark.parametrize(
    ("arguments", "variables", "flags"),
    [
        ("", {}, ""),
        ("--endpoints etcd:1 --cluster prod --no-sync", {}, "--endpoints etcd:1 --cluster prod --no-sync"),
        ("", {"ETCDCTL_ENDPOINTS": "etcd:1", "ETCDMETA_CLUSTER": "prod"}, "--endpoints etcd:1 --cluster prod"),
        ("--join a:1,b:1", {}, "--endpoints agent://a:1,b:1"),
        ("--endpoints etcd:1 --cacert ca.pem", {}, "--endpoints etcd:1 --cacert DIR/ca.pem"),
        ("--config complete.toml", {}, "--config DIR/complete.toml --endpoints etcd:1"),
        ("", {"ETCDMETA_CONFIG": "complete.toml"}, "--config DIR/complete.toml --endpoints etcd:1"),
        ("--config login.toml", PASSWORD, "--endpoints etcd:1 --cluster prod"),
        ("--endpoints etcd:1 --user agents", PASSWORD, "--endpoints etcd:1"),
        ("--endpoints etcd:1", {"ETCDCTL_USER": "agents:secret"}, "--endpoints etcd:1"),
        ("--config unit.toml", {"CREDENTIALS_DIRECTORY": "credentials"}, "--endpoints etcd:1"),
    ],
)
def test_a_service_names_its_cluster_and_no_credentials_that_only_it_has(suggest, arguments, variables, flags):
    assert suggest(arguments, variables, io.StringIO()) == flags


def test_on_a_terminal_the_flags_are_repeated_as_by_any_command(suggest):
    assert suggest("--config login.toml", PASSWORD, Screen()) == "--config login.toml"
