"""``--token-file``, and the commands that ask agents which refuse them. On a real etcd with authentication."""

from __future__ import annotations

import logging
import shlex
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

import pytest

from etcdmeta import MetaStore
from etcdmeta.agent import Agent, AgentConfig, Rules
from etcdmeta.copies.copying import AgentFence
from etcdmeta.embedded import Binaries, Cluster
from etcdmeta.errors import Refused, Unauthenticated
from etcdmeta.testing.plugin import ClusterFactory
from tests.agent import certs
from tests.backup.disaster import wait_until
from tests.cli.conftest import Cli, CliResult
from tests.cli.processes import Process

PASSWORD = "secret-of-root"
TIMEOUT = 60.0
NO_TOKEN = "this agent requires the token of a member of its cluster"
REMEDY = "in --token-file"


class Site(ExitStack):
    """A cluster with one agent that signs in to etcd."""

    def __init__(self, etcd: Cluster, name: str, folder: Path, **options) -> None:
        super().__init__()
        self.name, self.folder, self.token_file = name, folder, folder / "agent" / "token"
        self.config = AgentConfig(
            data_dir=folder / "agent",
            host="db-1:8088",
            listen="127.0.0.1:0",
            endpoints=etcd.endpoints,
            cluster=name,
            user="root",
            password=PASSWORD,
            timeout=TIMEOUT,
            reconnect_delay=0.1,
            **options,
        )
        self.agent = self.enter_context(Agent(self.config))
        self.agent.store.wait_for(lambda snapshot: snapshot.liveness(1), TIMEOUT)
        self.of_agent = {"ETCDMETA_CLUSTER": name, "ETCDMETA_TIMEOUT": "60s"}
        self.of_etcd = self.of_agent | {
            "ETCDMETA_ENDPOINTS": ",".join(etcd.endpoints),
            "ETCDMETA_USER": "root",
            "ETCDMETA_PASSWORD": PASSWORD,
        }
        self.of_agent["ETCDMETA_ENDPOINTS"] = f"agent://{self.agent.address}"
        self.with_token = ("--token-file", str(self.token_file))

    def open_at_etcd(self, **options) -> MetaStore:
        login = {"user": "root", "password": PASSWORD, "cluster": self.name, "timeout": TIMEOUT}
        return self.enter_context(MetaStore.open(self.config.endpoints, **login, **options))


def require_password(etcd: Cluster) -> Cluster:
    etcd.enable_auth(PASSWORD)
    return etcd


CHEAP_HASHES = {"extra_args": ["--bcrypt-cost=4"]}


@pytest.fixture(scope="module")
def secured_etcd(etcd_binaries: Binaries) -> Iterator[Cluster]:
    with Cluster(1, unsafe_no_fsync=True, binaries=etcd_binaries, **CHEAP_HASHES) as etcd:
        yield require_password(etcd)


@pytest.fixture(scope="module")
def site(secured_etcd: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with Site(secured_etcd, "shared", tmp_path_factory.mktemp("site")) as started:
        yield started


def check_refused(result: CliResult, cause: str = NO_TOKEN, remedy: str = REMEDY) -> None:
    assert result.code == 6, result.out + result.err
    assert cause in result.messages
    assert remedy in result.messages


def save_private(path: Path, content: bytes) -> str:
    certs.replace(path, content)
    return str(path)


def test_a_stranger_creates_no_admin(cli: Cli, site: Site) -> None:
    env, command = site.of_agent | {"ETCDMETA_USER_PASSWORD": "of-eve"}, ("user", "create", "eve", "--admin")
    check_refused(cli(*command, env=env))
    assert not site.agent.store.read_consistent().users()
    assert cli(*command, *site.with_token, env=env).code == 0
    assert [(user.name, user.admin) for user in site.agent.store.read_consistent().users()] == [("eve", True)]


def test_a_store_without_a_token_does_not_wait(site: Site) -> None:
    with pytest.raises(Unauthenticated, match=f"{NO_TOKEN}.*token_file in Python"):
        MetaStore.open(f"agent://{site.agent.address}", cluster=site.name, timeout=3600)


@pytest.mark.parametrize("command", ["health", "config test", "agent status", "shard status"])
def test_screens_through_an_agent(cli: Cli, site: Site, command: str) -> None:
    check_refused(cli(*command.split(), env=site.of_agent))
    assert cli(*command.split(), *site.with_token, env=site.of_agent).code == 0


@pytest.mark.parametrize("is_named", [False, True], ids=["from etcd", "by address"])
def test_agent_status_shows_a_refusal(cli: Cli, site: Site, is_named: bool) -> None:
    command = ("agent", "status", *([site.agent.address] if is_named else []), "-o", "json")
    refused = cli(*command, env=site.of_etcd)
    assert refused.code == 6
    assert [(item["state"], item["problem"]) for item in refused.items] == [("no access", NO_TOKEN)]
    (warning,) = refused.json["warnings"]
    assert site.agent.address in warning
    assert REMEDY in warning
    admitted = cli(*command, *site.with_token, env=site.of_etcd)
    assert (admitted.code, [item["state"] for item in admitted.items]) == (0, ["live"])


def test_the_sources_of_the_setting(cli: Cli, site: Site, tmp_path: Path) -> None:
    token = site.token_file.read_text().strip()
    copy = save_private(tmp_path / "copy", token.encode())
    config = save_private(tmp_path / "etcdmeta.toml", b'token-file = "copy"')
    for env, source in ({"ETCDMETA_TOKEN_FILE": copy}, "ETCDMETA_TOKEN_FILE"), ({"ETCDMETA_CONFIG": config}, config):
        shown = cli("config", "show", "-o", "json", env=env)
        assert {"name": "token-file", "value": copy, "source": source} in shown.items
        tested = cli("config", "test", "-vv", env=site.of_agent | env)
        assert tested.code == 0
        assert token not in shown.out + tested.out + tested.err


@pytest.mark.parametrize(("form", "encoding"), [("{}", "ascii"), (" {}\r\n\r\n", "utf-8-sig"), ("{}\r\n", "utf-16")])
def test_token_files_as_people_save_them(cli: Cli, site: Site, tmp_path: Path, form: str, encoding: str) -> None:
    file = save_private(tmp_path / "copy", form.format(site.token_file.read_text().strip()).encode(encoding))
    assert cli("agent", "status", site.agent.address, "--token-file", file).code == 0


def test_unusable_token_files(cli: Cli, site: Site, tmp_path: Path) -> None:
    token, public = site.token_file.read_text().strip(), tmp_path / "public"
    certs.replace(public, token.encode(), 0o644)
    assert token in (site.token_file.parent / "node.json").read_text()
    problems = {
        tmp_path / "missing": "cannot read the token file",
        site.token_file.parent: "cannot read the token file",
        save_private(tmp_path / "empty", b""): "does not contain a node's token",
        save_private(tmp_path / "binary", b"\xff\x80" + token.encode()): "token",
        site.token_file.parent / "node.json": "does not contain a node's token",
        public: f"chmod 600 {public}",
    }
    for file, problem in problems.items():
        for command in ("node", "list"), ("agent", "status", site.agent.address):
            result = cli(*command, "--token-file", str(file), "-vv", env=site.of_agent)
            assert (result.code, problem in result.err, str(file) in result.err) == (2, True, True), result.err
            assert token not in result.out + result.err
    foreign = save_private(tmp_path / "foreign", b"ab" * 32)
    check_refused(cli("node", "list", "--token-file", foreign, env=site.of_agent), "and got another")


def test_a_printed_command_has_the_token_file(cli: Cli, site: Site) -> None:
    missing = cli("node", "show", "99", *site.with_token, env=site.of_agent)
    assert missing.code == 3
    _, *suggested = shlex.split(missing.err.split("`")[1])
    assert cli(*suggested, env=site.of_agent).code == 0


@pytest.mark.parametrize(
    ("arguments", "of_status", "of_list"),
    [
        ("", "", ""),
        ("--cert c.pem --key c.key", "data/token", ""),
        ("--cert c.pem --key c.key --insecure", "", ""),
        ("--cert c.pem --key c.key --join a:1", "data/token", "data/token"),
        ("--join a:1 --token-file given", "given", "given"),
        ("--join a:1 --token-file credentials/token", "", ""),
    ],
)
def test_the_token_file_in_the_commands_of_a_service(
    cli: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arguments: str, of_status: str, of_list: str
) -> None:
    def fail(_agent: object) -> None:
        raise Refused("the address is taken", remedy="see `etcdmeta agent status` and `etcdmeta node list`")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("etcdmeta.agent.process.run", fail)
    run = ("agent", "run", "--data-dir", "data", "--host", "db-1:8088", *arguments.split())
    commands = cli(*run, env={"CREDENTIALS_DIRECTORY": "credentials"}).err.split("`")[1::2]
    files = [dict(pairwise(shlex.split(command))).get("--token-file") for command in commands]
    assert files == [str(tmp_path / name) if name else None for name in (of_status, of_list)]


def test_the_fence_sends_the_token_of_its_store(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    node_id, address = site.agent.node_id, site.agent.address
    own = wait_until(site.agent.fence)
    assert AgentFence(site.open_at_etcd(token_file=site.token_file), node_id, address)() == own
    refused = AgentFence(site.open_at_etcd(), node_id, address)
    assert [refused(), refused()] == [None, None]
    (record,) = (record for record in caplog.records if record.name == "etcdmeta.copies.copying")
    assert record.levelno == logging.WARNING
    assert "token_file" in record.getMessage()


# --- Long tests


@pytest.mark.long
@pytest.mark.parametrize("more", [(), ("--delegate",)], ids=["joins", "delegates"])
def test_a_second_agent(cli: Cli, secured_etcd: Cluster, etcd_prefix: str, tmp_path: Path, more: tuple[str]) -> None:
    with Site(secured_etcd, etcd_prefix, tmp_path) as site:
        own = str(tmp_path / "second" / "token")
        run = ("agent", "run", "--data-dir", str(tmp_path / "second"), "--host", "db-2:8088", "--listen", "127.0.0.1:0")
        run += ("--join", site.agent.address, "--cluster", site.name, *more)
        env = {} if more else {"ETCDMETA_USER": "root", "ETCDMETA_PASSWORD": PASSWORD}
        with Process(*run, env=env) as stranger:
            assert stranger.process.wait(TIMEOUT) == 6
        assert len(site.agent.store.read_consistent().nodes()) == 1
        for token_file in str(site.token_file), own:
            with Process(*run, "--token-file", token_file, env=env) as second:
                site.agent.store.wait_for(lambda snapshot: snapshot.liveness(2), TIMEOUT)
                address = site.agent.store.latest().liveness(2).agent_address
                through = site.of_agent | {"ETCDMETA_ENDPOINTS": f"agent://{address}"}
                check_refused(cli("db", "create", "stolen", env=through))
                assert cli("db", "create", "metrics", "--token-file", own, env=through).code == 0
                assert second.end() == 0
            site.agent.store.wait_for(lambda snapshot: snapshot.liveness(2) is None, TIMEOUT)
        assert [database.name for database in site.agent.store.read_consistent().databases()] == ["metrics"]


@pytest.mark.long
def test_an_agent_may_name_its_own_file_before_it_exists(
    cli: Cli, etcd_cluster_factory: ClusterFactory, tmp_path: Path
) -> None:
    etcd, own = etcd_cluster_factory(1), str(tmp_path / "token")
    env = {"ETCDMETA_ENDPOINTS": ",".join(etcd.endpoints), "ETCDMETA_TOKEN_FILE": own, "ETCDMETA_TIMEOUT": "60s"}
    run = ("agent", "run", "--data-dir", str(tmp_path), "--host", "db-1:8088", "--listen", "127.0.0.1:0")
    with Process(*run, env=env), MetaStore.open(etcd.endpoints, timeout=TIMEOUT) as store:
        store.wait_for(lambda snapshot: snapshot.liveness(1), TIMEOUT)
        assert cli("agent", "status", env=env).code == 0
        assert cli("agent", "status", env=env | {"ETCDMETA_TOKEN_FILE": ""}).code == 6


@pytest.mark.long
def test_a_plan_learns_from_the_agents_that_none_runs_it(
    cli: Cli, secured_etcd: Cluster, etcd_prefix: str, tmp_path: Path
) -> None:
    with Site(secured_etcd, etcd_prefix, tmp_path, services=()) as site:
        store = site.agent.store
        store.create_database("metrics", replicas=1)
        store.create_shard_group("metrics", "autogen", at=0)
        store.add_node("db-2:8088")
        drained = cli("node", "drain", "1", "--yes", "--detach", *site.with_token, env=site.of_agent)
        assert "no agent runs the service 'plans'" in drained.err


def lose_changes_after_backup(cli: Cli, site: Site, etcd: Cluster) -> str:
    """Returns the backup. Only the agent has the database ``later``."""
    backup = str(site.folder / "old.backup")
    assert cli("backup", backup, env=site.of_etcd).code == 0
    site.agent.store.create_database("later")
    site.agent.store.read_consistent()
    etcd.wipe()
    require_password(etcd)
    wait_until(lambda: list(site.token_file.parent.glob("incident-*")))
    wait_until(lambda: etcd.etcdctl("get", "--prefix", "--keys-only", f"/etcdmeta/{site.name}/state/live/").split())
    return backup


@pytest.mark.long
def test_recovery(cli: Cli, etcd_cluster_factory: ClusterFactory, tmp_path: Path) -> None:
    etcd = require_password(etcd_cluster_factory(1, **CHEAP_HASHES))
    with Site(etcd, "prod", tmp_path) as site:
        backup = lose_changes_after_backup(cli, site, etcd)
        recover = ("cluster", "recover", backup, "--yes", "--save-to", str(tmp_path))
        refused = cli(*recover, "-o", "json", env=site.of_etcd)
        check_refused(refused)
        assert {item["source"]: item["verdict"] for item in refused.items}[site.agent.address] == "no access"
        check_refused(cli("restore", backup, "--yes", env=site.of_etcd))
        assert cli("db", "list", env=site.of_etcd).code != 0
        for command in (*recover, "--choose", backup), ("restore", backup):
            planned = cli(*command, "--dry-run", env=site.of_etcd)
            assert (planned.code, NO_TOKEN in planned.err, REMEDY in planned.err) == (0, True, True)

        recovered = cli(*recover, *site.with_token, env=site.of_etcd)
        assert recovered.code == 0, recovered.err
        assert "not following" not in recovered.err
        assert cli("db", "list", "-o", "name", env=site.of_etcd).lines == ["later"]


@pytest.mark.long
def test_a_refusal_does_not_hide_that_the_cluster_runs_on_another_etcd(
    cli: Cli, site: Site, etcd_cluster_factory: ClusterFactory, tmp_path: Path
) -> None:
    backup = str(tmp_path / "cluster.backup")
    assert cli("backup", backup, env=site.of_etcd).code == 0
    env = site.of_agent | {"ETCDMETA_ENDPOINTS": ",".join(etcd_cluster_factory(1).endpoints)}
    for command in ("restore", backup, "--yes"), ("cluster", "recover", backup, "--yes"):
        check_refused(cli(*command, env=env))
        admitted = cli(*command, *site.with_token, env=env)
        assert (admitted.code, "still runs on another etcd" in admitted.err) == (4, True)
    assert cli("restore", backup, "--yes", "--cluster", "trial", env=env).code == 0


@pytest.mark.long
def test_screens_fall_back_to_agents_with_the_token(
    cli: Cli, etcd_cluster_factory: ClusterFactory, tmp_path: Path
) -> None:
    etcd = require_password(etcd_cluster_factory(1, **CHEAP_HASHES))
    with Site(etcd, "prod", tmp_path) as site:
        assert cli("node", "list", env=site.of_etcd).code == 0
        etcd.members[0].kill()
        env = site.of_etcd | {"ETCDMETA_TIMEOUT": ""}
        refused = cli("node", "list", env=env)
        assert (refused.code, NO_TOKEN in refused.err, REMEDY in refused.err) == (5, True, True)
        assert "db-1:8088" in cli("node", "list", *site.with_token, env=env).out


@pytest.mark.long
def test_certificates_with_too_few_rights(cli: Cli, etcd_cluster_factory: ClusterFactory, tmp_path: Path) -> None:
    """etcd has no TLS here, and is named with ``http://``."""
    authority, etcd = certs.Authority(), require_password(etcd_cluster_factory(1, **CHEAP_HASHES))
    tls = certs.write(tmp_path / "tls", authority.server(), authority.pem)

    def flags_of(name: str) -> tuple[str, ...]:
        files = certs.write(tmp_path / name, authority.client(f"{name}.example"), authority.pem)
        return "--cacert", str(files.client_ca), "--cert", str(files.cert), "--key", str(files.key)

    rules = Rules.parse(read=["reader.example"], execute=["ops.example"], join=["localhost"])
    with Site(etcd, "prod", tmp_path, tls=tls, rules=rules) as site:
        env = site.of_etcd | {"ETCDMETA_ENDPOINTS": f"http://{etcd.endpoints[0].rpartition('/')[2]}"}
        nobody, reader = flags_of("nobody"), flags_of("reader")
        no_rule = ("nobody.example is not allowed to read", "--allow-read")
        status = cli("agent", "status", site.agent.address, *nobody)
        check_refused(status, *no_rule)
        assert "no access" in status.out
        check_refused(cli("health", *nobody, env=site.of_agent), *no_rule)

        site.agent.store.create_database("metrics")
        site.agent.store.create_subscription("metrics", "autogen", "s", "ALL", ["http://a:secret@sink.example:9092"])
        backup = lose_changes_after_backup(cli, site, etcd)
        recover = ("cluster", "recover", backup, "--agent", site.agent.address, "--yes", "--save-to", str(tmp_path))
        check_refused(cli(*recover, *nobody, env=env), *no_rule)
        check_refused(cli("restore", backup, "--yes", *nobody, env=env), *no_rule)
        check_refused(cli(*recover, *reader, env=env), "may only read", "the right to execute")
        planned = cli("restore", backup, "--dry-run", *reader, env=env)
        assert (planned.code, "may only read" in planned.err, "would be refused" in planned.err) == (0, True, False)
        assert cli(*recover, *flags_of("ops"), env=env).code == 0
        assert sorted(cli("db", "list", "-o", "name", env=site.of_etcd).lines) == ["later", "metrics"]
