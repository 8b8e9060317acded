"""The steps of the production guide, on an etcd with TLS and authentication. Only paths and addresses differ.

tests/reference/test_secured.py continues with the database nodes.
"""

import http.client
import json
import os
import re
import shlex
import socket
import subprocess
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread
from urllib.parse import urlencode, urlsplit

import pyarrow as pa
import pytest
import yaml

from etcdmeta import MetaStore
from etcdmeta.demo.writer import ask_node
from etcdmeta.errors import PermissionDenied
from etcdmeta.model.durations import DAY
from tests.docs.pages import ROOT, CommandLine, read_blocks
from tests.reference.guide import ETCD_USER, GUIDE, PASSWORDS, SECONDS, ask, find_block, install_site, start_etcd
from tests.reference.test_secured import SecuredWriter
from tests.store.worlds import wait_until


class Ping(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(204 if self.path == "/ping" else 404)
        self.end_headers()


@contextmanager
def run_database(machine):
    with HTTPServer(("127.0.0.1", machine.database_port), Ping) as server:
        Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield
        finally:
            server.shutdown()


def start_agent(machine):
    machine.start()
    wait_until(lambda: ask_node(machine.page, "/ready", timeout=SECONDS).status == 200, "the agent is ready", SECONDS)


def test_the_unit_of_etcd_starts_it_with_all_flags_of_the_guide(tmp_path, etcd_binaries):
    def run(script):
        return subprocess.check_output(["sh", "-ec", script.replace("/etc/etcd", str(tmp_path))], text=True)

    steps = "".join(map(find_block, ("--peer-cert-file", "--auto-compaction-mode", "--initial-cluster")))
    run(steps)
    command = re.search("ExecStart=(.*)", find_block("etcd.service"))[1].replace("$$", "$")  # as systemd does
    passed = run(command.replace("/usr/local/bin/etcd", "echo")).replace(str(tmp_path), "/etc/etcd")
    assert passed.split() == re.findall(r"--\S+", steps)
    # etcd refuses an unknown flag before it prints its version.
    assert run(command.replace("/usr/local/bin/etcd", f"{etcd_binaries.etcd} --version")).startswith("etcd Version")


@pytest.mark.long
def test_the_guide_leads_to_the_status_page(tmp_path, etcd_cluster_factory):
    with install_site(tmp_path, etcd_cluster_factory, 1, bare_agents=True) as site:
        [machine] = site.machines
        machine.configure({"advertise": f"{machine.name}:8188"})  # the agent answers only to its own name
        start_agent(machine)
        site.operate(find_block("--admin"))
        url = urlsplit(re.search("open `(https://.*?)`", GUIDE)[1])
        host, port = machine.page.split(":")

        def get(**headers):
            with closing(http.client.HTTPConnection(url.netloc)) as connection:
                plain = socket.create_connection((host, int(port)))
                connection.sock = site.client().wrap_socket(plain, server_hostname=url.hostname)
                connection.request("GET", url.path, headers=headers)
                return connection.getresponse().status

        wait_until(lambda: get() == 401, "the agent asks for the admin's password", SECONDS)
        assert get(Authorization=f"Token admin:{PASSWORDS['admin']}") == 200


@pytest.mark.long
@pytest.mark.soak
def test_a_node_is_live_only_while_a_database_runs(tmp_path, etcd_cluster_factory, etcd_binaries):
    if etcd_binaries.version < (3, 5, 28):
        pytest.skip("the guide rules this etcd out, and `health` is never OK with it")
    with install_site(tmp_path, etcd_cluster_factory, 1, bare_agents=True) as site, site.open_store() as store:
        [machine] = site.machines
        terminal = site.open_terminal(ETCDMETA_TIMEOUT=f"{SECONDS:g}s")

        def wait_for_refusal():
            store.wait_for(lambda now: now.database_problem(1) == "connection refused", timeout=SECONDS)
            assert not store.latest().is_live(1)

        machine.configure({"ttl": "4s"})  # a new node is joining for this time
        start_agent(machine)
        wait_for_refusal()
        assert "connection refused" in terminal.run("etcdmeta node show 1")
        wait_until(lambda: "down (database)" in terminal.run("etcdmeta node list"), "the node is down", SECONDS)
        health = " ".join(terminal.run("etcdmeta health").split())
        assert health.startswith("UNAVAILABLE")
        assert "connection refused" in health

        with run_database(machine):
            store.wait_for(lambda now: now.is_live(1), timeout=SECONDS)
            assert machine.run(find_block("config.toml <<")).startswith("OK")
            version = ".".join(map(str, site.etcd.binaries.version))
            assert version in site.administer_etcd("etcdmeta health --cluster prod")
        wait_for_refusal()

        machine.node.stop()
        machine.install_node()
        site.start()
        store.wait_for(lambda now: now.is_live(1), timeout=SECONDS)
        health = terminal.run("etcdmeta health")
        assert health.startswith("OK")
        assert "database-check" not in health


@pytest.mark.long
def test_prometheus_is_told_of_a_new_node(tmp_path, etcd_cluster_factory):
    [job] = yaml.safe_load(find_block("scrape_configs"))["scrape_configs"]
    assert job["job_name"].startswith("etcdmeta")
    [path] = {urlsplit(source["url"]).path for source in job["http_sd_configs"]}
    with install_site(tmp_path, etcd_cluster_factory, 2, bare_agents=True) as site:
        first, second = site.machines

        def discover():
            groups = json.loads(ask_node(first.page, path, timeout=SECONDS).text)
            return {target for group in groups for target in group["targets"]}

        start_agent(first)
        first.run(find_block("9188/ready"))
        start_agent(second)
        wait_until(lambda: discover() == {first.page, second.page}, "both agents are targets", SECONDS)


@pytest.mark.long
def test_a_certificate_of_a_node_gives_no_rights_at_etcd(tmp_path, etcd_cluster_factory):
    site = start_etcd(tmp_path, etcd_cluster_factory, 3)
    site.operate("etcdmeta cluster init")
    without_password = {**site.client_settings(), "user": None, "password": None}
    with pytest.raises(PermissionDenied):
        MetaStore.open(site.endpoints, timeout=SECONDS, **without_password)

    member = site.etcd.members[0]
    # It has this machine's address, or the peer port would refuse it for that reason alone.
    of_node = site.client(site.authority / "desk.pem", site.authority / "desk.key")
    assert ask(of_node, member.endpoint, "/version").status == 200
    assert ask(site.client(), member.endpoint, "/version").status is None

    peer_port = urlsplit(member.address.peer_url).netloc
    of_member = site.client(site.authority / "member.pem", site.authority / "member.key")
    statuses = [ask(client, peer_port, "/version").status for client in (of_member, of_node, site.client())]
    assert statuses == [200, None, None]


@pytest.mark.long
def test_the_agents_answer_the_operator_on_a_node_and_on_the_own_machine(tmp_path, etcd_cluster_factory):
    with install_site(tmp_path, etcd_cluster_factory, 1) as site:
        [machine] = site.machines
        site.start()
        machine.run(find_block("config.toml <<").partition("etcdmeta health")[0])
        backup = tmp_path / "last.backup"
        site.operate(f"etcdmeta backup {backup}\netcdmeta db create weather")
        assert ask(machine.as_client(), machine.node.host, "/write?db=weather", "air v=1").status == 204

        def run_on_both(command):
            line = f"XDG_CACHE_HOME={tmp_path} etcdmeta {command} --cluster prod 2>&1"
            return [" ".join(run(line).split()) for run in (machine.run, site.administer_etcd)]

        run_on_both("agent status")  # It fails unless all agents answer, and remembers them.
        site.etcd.etcdctl("del", "--prefix", "/etcdmeta/prod/")
        for printed in run_on_both(f"restore {backup} --dry-run"):
            assert "the agents have generation" in printed
        for printed in run_on_both("cluster recover --dry-run"):
            assert "chosen" in printed


@pytest.mark.long
@pytest.mark.soak
def test_the_trial_restore_needs_a_role_that_agents_do_not_get(tmp_path, etcd_cluster_factory):
    with install_site(tmp_path, etcd_cluster_factory, 1) as site, site.open_store() as store:
        [machine] = site.machines
        site.start()
        site.operate("etcdmeta db create weather")
        store.wait_for(lambda now: now.is_live(1), timeout=SECONDS)
        machine.run(find_block("config.toml <<") + find_block("cron.daily/etcdmeta-backup"))
        [backup] = (machine.etc / "backups").iterdir()
        epoch = store.read_consistent().cluster.epoch

        def be_refused(terminal):
            printed = terminal.run(f"etcdmeta restore {backup} --cluster prod-again --yes --timeout {SECONDS:g}s")
            assert terminal.exit_code == 6, printed
            return " ".join(printed.split())

        operator = site.open_terminal()
        refusal = be_refused(operator)
        assert "each name of a cluster has its own roles" in refusal
        way_out = operator.run(re.search("`(etcdmeta .*?)`", refusal)[1])
        assert "grant-role USER etcdmeta-prod-again-writer" in way_out

        site.administer_etcd(find_block("grant-role operator"))
        for _ in range(2):
            assert "identical" in machine.run(find_block("--verify"))
            site.administer_etcd(find_block("etcdctl del"))
        be_refused(CommandLine(site.variables(ETCD_USER)))
        real = store.read_consistent()
        assert (real.cluster.epoch, [database.name for database in real.databases()]) == (epoch, ["weather"])


@pytest.mark.long
@pytest.mark.soak
def test_a_removed_cluster_leaves_nothing_and_spares_its_neighbour(tmp_path, etcd_cluster_factory):
    blocks = [block.text for block in read_blocks(ROOT / "etcdmeta" / "docs" / "operating.md")]

    def step(words):
        [block] = [text for text in blocks if words in text]
        return block

    with install_site(tmp_path, etcd_cluster_factory, 1) as site:
        [machine] = site.machines

        def remove_cluster():
            machine.node.stop()  # instead of systemctl
            assert "live" not in site.open_terminal().run("etcdmeta node list").split()
            site.administer_etcd(step("etcdctl del "))
            machine.run(step("-delete"))

        # Just after `auth enable`, a change of another user can make etcd 3.5 find root without its role in a buffer.
        # This command discards the buffer.
        site.etcd.etcdctl("defrag")
        site.etcd.etcdctl("role", "add", "neighbour")
        site.etcd.etcdctl("user", "grant-role", "operator", "neighbour")
        with site.open_store("root", cluster="prod-again") as neighbour:
            neighbour.init_cluster()
            neighbour.create_database("stays")
        keys_of_neighbour = site.etcd.etcdctl("get", "--prefix", "", "--keys-only")
        site.start()
        site.operate("etcdmeta db create weather")
        assert ask(machine.as_client(), machine.node.host, "/write?db=weather", "air v=1").status == 204

        remove_cluster()
        site.start()
        with site.open_store() as store:
            assert (len(store.snapshot().nodes()), list(store.snapshot().databases())) == (1, [])

        remove_cluster()
        site.administer_etcd(step("role delete"))
        assert site.etcd.etcdctl("user", "get", "operator").split()[-2:] == ["Roles:", "neighbour"]
        site.administer_etcd(step("user delete"))
        assert site.etcd.etcdctl("get", "--prefix", "", "--keys-only") == keys_of_neighbour
        assert set(site.etcd.etcdctl("role", "list").split()) - {"root"} == {"neighbour"}
        assert site.etcd.etcdctl("user", "list").split() == ["root"]
        assert list((machine.etc / "state" / "etcdmeta").iterdir()) == []


def install_backup_of_points(machine):
    """The step also makes the first backup."""
    settings_of_operator, _, _ = find_block("config.toml <<").partition("etcdmeta health")
    machine.run(settings_of_operator + find_block("cron.daily/etcdmeta-points"))


def read_rows(machine, database, policy=""):
    """With their versions."""
    client = machine.as_client()
    with closing(http.client.HTTPSConnection(machine.node.host, timeout=SECONDS, context=client)) as connection:
        connection.request("GET", "/read?" + urlencode({"db": database, "rp": policy, "format": "arrow"}))
        table = pa.ipc.open_stream(connection.getresponse().read()).read_all()
    return {tuple(row.values()) for row in table.to_pylist()}


@pytest.mark.long
def test_points_saved_under_writes_are_restored_in_a_cluster_of_another_size(tmp_path, etcd_cluster_factory):
    odd_name = '-a "b.&\u00fc'
    with install_site(tmp_path, etcd_cluster_factory, 3) as site:
        *old, new = site.machines
        site.administer_etcd(find_block("grant-role operator").replace("operator", ETCD_USER))
        settings = new.etc / "agent.toml"
        settings.write_text(settings.read_text().replace('"prod"', '"prod-again"'))
        site.start()
        for cluster in ("prod", "prod-again"):
            with site.open_store(ETCD_USER, cluster=cluster) as store:
                store.create_database("weather")
                store.create_database(odd_name)
                store.create_policy(odd_name, "one week", duration="7d", replicas=1)
        client, hosts = old[0].as_client(), [machine.node.host for machine in old]
        assert ask(client, hosts[0], "/write?" + urlencode({"db": odd_name, "rp": "one week"}), "air v=1").status == 204
        ages = range(0, 70 * DAY, 7 * DAY)  # So new shard groups appear during the backup.
        with SecuredWriter(client, hosts, "weather", tmp_path / "air.points", ages=ages, interval=0.2) as writer:
            writer.wait_for_more(30)
            count = writer.acknowledged
            install_backup_of_points(old[0])
            writer.wait_for_more(10)
        acknowledged_before = set(writer.log.read_text().splitlines()[:count])

        [folder] = (old[0].etc / "backups-points").glob("2*")
        printed = new.run(f"cd {shlex.quote(str(folder))}\n" + find_block("*.arrows.gz") + find_block("--upload-file"))

        assert (printed.count(": complete"), printed.count("restored ")) == (3, 3), printed
        assert acknowledged_before <= set(ask(client, new.node.host, "/read?db=weather").text.splitlines())
        assert read_rows(new, "weather") <= read_rows(old[1], "weather")
        [row] = read_rows(old[1], odd_name, "one week")
        assert read_rows(new, odd_name, "one week") == {row}


@pytest.mark.long
@pytest.mark.soak
def test_a_failed_backup_of_points_says_why_and_deletes_no_older_one(tmp_path, etcd_cluster_factory):
    with install_site(tmp_path, etcd_cluster_factory, 2) as site:
        first, second = site.machines
        site.start()
        site.operate("etcdmeta db create weather")
        assert ask(first.as_client(), first.node.host, "/write?db=weather", "air v=1").status == 204
        install_backup_of_points(first)
        [older] = (first.etc / "backups-points").glob("2*")
        os.utime(older, (0, 0))

        second.node.kill()
        failure = first.run("/etc/cron.daily/etcdmeta-points 2>&1 || echo FAILED")
        assert "the read has failed with this error" in failure
        assert failure.endswith("FAILED\n")
        assert list(older.parent.glob("2*")) == [older]

        second.start()
        second.node.wait_until_ready()
        assert first.run("/etc/cron.daily/etcdmeta-points 2>&1") == ""
        [newer] = older.parent.glob("2*")
        assert newer != older


def test_the_files_that_the_guide_installs_are_those_of_scripts():
    named = set(re.findall(r"/opt/etcdmeta/current/deploy/([\w.-]+)", GUIDE))
    links = {file.name: file.resolve() for file in (ROOT / "etcdmeta" / "deploy").iterdir()}
    assert links == {name: (ROOT / "scripts" / name).resolve() for name in named}
