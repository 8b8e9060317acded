"""Reference nodes that are set up as the production guide says, with mutual TLS and etcd's authentication."""

import json
import re
import socket
import ssl
from contextlib import ExitStack
from functools import partial
from urllib.parse import quote

import pytest
from influxdb import InfluxDBClient

from etcdmeta import MetaStore
from etcdmeta.demo.census import count_points
from etcdmeta.demo.shard_files import read_shard_file
from etcdmeta.demo.writer import Answer, Writer, ask_node
from etcdmeta.model.restore_doubts import is_merging
from etcdmeta.replication.tickets import make_destination
from tests.access.table import NODE, read_table
from tests.agent.certs import Authority, write
from tests.backup.readers import Failure, Read, reading, wait_for_answers
from tests.reference.guide import GUIDE, PASSWORDS, SECONDS, ask, find_block, install_site
from tests.sizes import soak
from tests.store.worlds import wait_until

WRITE, READ, QUERY = "/write?db=weather", "/read?db=weather", "/query?db=weather"
LISTS = {
    "/measurements?db=weather": ["air"],
    "/tags?db=weather": ["city"],
    "/tag-values?db=weather&tag=city": ["Oslo", "Rome"],
    "/fields?db=weather": ["temperature"],
}
OLD_POINT = "air v=1i 1"


@pytest.fixture
def install(tmp_path, etcd_cluster_factory):
    """Sets up so many machines."""
    with ExitStack() as stack:
        yield lambda count: stack.enter_context(install_site(tmp_path, etcd_cluster_factory, count))


class SecuredWriter(Writer):
    def __init__(self, client, *arguments, **options):
        super().__init__(*arguments, **options)
        self._client = client

    def _post(self, lines):
        answer = ask(self._client, self._random.choice(self.hosts), WRITE, lines)
        return "" if answer.status == 204 else str(answer)


def create_database(site):
    """Follows the guide, and waits until every agent knows the users."""
    site.operate(find_block("--admin") + find_block("db create"))
    for machine in site.machines:
        wait_until(
            lambda page=machine.page: ask(site.client(), page, READ, user="dashboard").status == 200,
            "the agent knows the last privilege",
            SECONDS,
        )


def write_to_all_owners(client, machine, line):
    """Repeats the write, because an owner that was slow on a busy machine must catch up first."""
    path = f"{WRITE}&min_copies=2"
    wait_until(lambda: ask(client, machine.node.host, path, line).status == 204, f"{line} has two copies", SECONDS)


@pytest.mark.long
def test_three_nodes_take_writes_through_a_drain_show_their_page_and_survive_a_restore(install, tmp_path):
    site = install(3)
    site.start()
    create_database(site)
    first, _, last = site.machines
    nodes = [machine.node for machine in site.machines]

    assert first.run(find_block("--user sensor")).startswith("air,city=Oslo temperature=3.5 ")
    last.run(find_block("/CN=$user") + find_block("8088/write?db="))
    points = ask(last.as_client(), last.node.host, READ).text
    assert re.fullmatch(r"air,city=Oslo temperature=3\.5 \d+\nair,city=Rome temperature=14\.5 \d+\n", points)

    writer = SecuredWriter(first.as_client(), [node.host for node in nodes], "weather", tmp_path / "drain.points")
    with site.open_store() as store:
        drained = next(iter(store.read_consistent().policy("weather").groups())).shards[0].owners[0].node_id
        with writer:
            writer.wait_for_more(50)
            site.operate(f"etcdmeta backup {tmp_path / 'backup'}")
            site.operate(f"etcdmeta node drain n{drained} --wait --yes")
            writer.wait_for_more(50)
        snapshot = store.read_consistent()
        assert list(snapshot.shards_of(drained)) == []
        assert [dict(snapshot.node(node.id).labels) for node in nodes] == [{"zone": zone} for zone in "abc"]
        store.wait_for(lambda now: now.database_size("weather").all_copies.bytes, SECONDS)
        census = count_points(store, "weather", [writer.log], {node.id: node.shards for node in nodes})
    assert census.is_complete, str(census)
    assert census.acknowledged == writer.acknowledged >= 100

    for node in nodes:  # The drained one must ask the others.
        mean = ask(first.as_client(), node.host, "/aggregate?db=weather&field=temperature&function=mean")
        assert json.loads(mean.text) == [{"mean": 9.0}]
        assert ask(first.as_client(), node.host, f"{READ}&measurement=air") == Answer(200, points)
        latest = ask(
            first.as_client(), node.host, "/aggregate?db=weather&field=temperature&function=last&tag.city=Oslo"
        )
        assert json.loads(latest.text)[0]["last"] == 3.5
        for path, names in LISTS.items():
            assert json.loads(ask(first.as_client(), node.host, f"{path}&measurement=air").text) == names

    browser = site.client()
    for machine in site.machines:
        assert ask(browser, machine.page, "/").status == 401
        assert "<title>etcdmeta" in ask(browser, machine.page, "/", user="admin").text
        listed = ask(browser, machine.page, "/api/v1/nodes", user="admin").text
        assert [node.host for node in nodes if node.host not in listed] == []

    assert_complete_after_restore(site, tmp_path / "backup")


def assert_complete_after_restore(site, backup):
    """The restored metadata names the drained node as an owner, which lacks the later points."""
    client, nodes = site.machines[0].as_client(), [machine.node for machine in site.machines]

    def read(node):
        answer = ask(client, node.host, READ)
        return answer.text if answer.status == 200 else Failure(answer)

    reads = [Read(f"a read on n{node.id}", partial(read, node), read(node)) for node in nodes]
    with reading(reads, pause=0.1):
        site.etcd.etcdctl("del", "--prefix", "/etcdmeta/prod/")
        site.operate(f"etcdmeta restore {backup} --yes")
        wait_for_answers(reads)
    with site.open_store() as store:
        store.wait_for(lambda now: not any(is_merging(now, s) for group in now.groups() for s in group.shards), SECONDS)
        assert any(shard.restore_doubt for group in store.latest().groups() for shard in group.shards)


@pytest.mark.long
@pytest.mark.parametrize("allow_join", [soak("*.db.example"), None])
def test_only_nodes_reach_a_shard(install, tmp_path, allow_join):
    site = install(2)
    for machine in site.machines:
        machine.configure({"allow-join": allow_join, "allow-execute": "*.db.example,*.ops.example"})
    site.start()
    create_database(site)
    target, peer = site.machines
    write_to_all_owners(peer.as_client(), peer, OLD_POINT)
    with site.open_store() as store:
        snapshot = store.read_consistent()
    group = next(group for group in snapshot.policy("weather").groups() if group.start <= 1 < group.end)
    [shard] = group.shards
    ticket = make_destination(snapshot, group, shard, target.node.id).ticket
    rows = json.dumps([[2, "forged", "v", 1, "1i"]])
    requests = [(f"/shard/{name}?ticket={ticket}", None) for name in ("read", "export", "export-digests")]
    requests += [(f"/shard/read-selected?ticket={ticket}", "{}")]
    requests += [(f"/shard/answer-query?ticket={ticket}", '{"request": "e30=", "timeout": 60}')]
    requests += [(f"/shard/list-series?ticket={ticket}", '{"request": "", "timeout": 60}')]
    requests += [(f"/shard/write?ticket={ticket}", rows)]

    def try_all(client):
        answers = [ask(client, target.node.host, *request) for request in requests]
        assert [answer for answer in answers if answer.status != 200 and '"air"' in answer.text] == []
        return [answer.status for answer in answers]

    foreign = write(tmp_path / "foreign", Authority().client(peer.name, "127.0.0.1"), None)
    assert try_all(site.client()) == [None] * 7
    assert try_all(site.client(foreign.cert, foreign.key)) == [None] * 7
    assert [ask_node(target.node.host, *request, timeout=SECONDS).status for request in requests] == [None] * 7
    for name in ("reader.app.example", "alice.ops.example", "db-2.db.example.org", "*", "*.0.0.1", "127.0.0.*"):
        assert try_all(site.issue(name)) == [403] * 7, name

    operator = site.issue("alice.ops.example")
    assert "--allow-join" in ask(operator, target.node.host, *requests[0]).text
    for spelling in ("/shard/%77rite", "/%73hard/write", "//shard/write", "/shard/../shard/write", "/shard/write/"):
        assert ask(operator, target.node.host, f"{spelling}?ticket={ticket}", rows).status in (403, 404), spelling
    for path, body in requests:  # the agent forwards with the node's certificate
        assert ask(site.client(), target.page, path, body, user="admin").status in (404, 405)
    file = target.node.shards / str(shard.id)
    assert read_shard_file(file) == {OLD_POINT}

    # The same requests work for a node. Without the rule, only the address in a certificate makes it a node's.
    assert try_all(site.issue("db-9.db.example")) == ([*6 * [200], 204] if allow_join else [403] * 7)
    assert try_all(peer.as_client()) == [*6 * [200], 204]
    assert read_shard_file(file) == {OLD_POINT, "forged v=1i 2"}


def assert_gets_nothing_at_grpc_port(terminal):
    for command in ("db list", "node list", "user create eve --admin", "db drop weather --yes"):
        printed = " ".join(terminal.run(f"etcdmeta {command}").split())
        assert (terminal.exit_code, "is not allowed to" in printed) == (6, True), printed


def assert_gets_no_points(client, host, database):
    reads = [f"{path}?db={database}" for path in ("/read", "/measurements", "/tags", "/fields")]
    reads += [f"/tag-values?db={database}&tag=city", f"/aggregate?db={database}&field=v&function=count"]
    requests = [(path, None) for path in reads]
    requests += [
        (route.path, None if route.method == "GET" else "{}")
        for route in read_table()
        if route.port == NODE and route.path.startswith("/shard/") and "-entries" not in route.path  # a ShardServer's
    ]
    assert ("/shard/write", "{}") in requests
    assert {path: ask(client, host, path, body).status for path, body in requests} == dict.fromkeys(dict(requests), 403)


@pytest.mark.long
def test_the_client_of_the_guide_writes_to_its_database_and_can_do_nothing_else(install):
    site = install(1)
    [machine] = site.machines
    site.start()
    site.operate("etcdmeta db create other")
    create_database(site)
    node, host = machine.as_client(), machine.node.host
    assert ask(node, host, "/write?db=other", OLD_POINT).status == 204

    machine.run(find_block("/CN=$user") + find_block("8088/write?db="))
    points = ask(node, host, READ).text
    assert re.fullmatch(r"air,city=Rome temperature=14\.5 \d+\n", points)

    sensor = site.client(site.authority / "sensor.pem", site.authority / "sensor.key")

    def send(statement, database="weather"):
        return ask(sensor, host, f"/query?db={database}&q={quote(statement)}", "").status

    for database in ("weather", "other"):
        assert_gets_no_points(sensor, host, database)
        assert send("DROP MEASUREMENT air", database) == 403
    for path in ("/write?db=other", "/api/v2/write?bucket=other"):
        assert ask(sensor, host, path, "refused v=1i 1").status == 403
    assert send("DELETE FROM air", "other") == send("DROP SERIES FROM air", "other") == 403
    assert send("SHOW DATABASES") == send("DROP RETENTION POLICY autogen ON weather") == 400  # not at this port
    for path in (READ, f"{QUERY}&q=SHOW+DATABASES", "/api/v1/nodes"):
        assert ask(sensor, machine.page, path).status == 401
    assert_gets_nothing_at_grpc_port(site.open_terminal_at_agent(machine, "sensor"))

    # The agents have a rule for the name root, and etcd has such a user.
    named_root = site.issue_for_user("root")
    assert_gets_no_points(named_root, host, "weather")
    assert_gets_nothing_at_grpc_port(site.open_terminal_at_agent(machine, "user-root"))
    root = site.client(site.authority / "root.pem", site.authority / "root.key")
    [etcd] = site.etcd.endpoints
    assert [ask(client, etcd, "/version").status for client in (root, sensor, named_root)] == [200, None, None]

    assert ask(node, host, READ) == Answer(200, points)
    assert ask(node, host, "/read?db=other") == Answer(200, f"{OLD_POINT}\n")
    with site.open_store() as store:
        assert sorted(user.name for user in store.read_consistent().users()) == ["admin", "dashboard", "sensor"]

    # The guide warns that the privilege to write includes these.
    assert ask(sensor, host, WRITE, "sea v=1i 1").status == 204
    assert send("DELETE FROM air") == send("DROP SERIES FROM sea") == 200
    assert ask(node, host, READ) == Answer(200, "")
    drop_policy = f"{QUERY}&q={quote('DROP RETENTION POLICY autogen ON weather')}"
    assert ask(site.client(), machine.page, drop_policy, "", user="sensor").status == 200
    with site.open_store() as store:
        assert list(store.read_consistent().database("weather").policies()) == []


@pytest.mark.long
def test_a_certificate_reads_only_by_a_rule_and_then_sees_no_token(install):
    site = install(1)
    [machine] = site.machines
    name, pattern = re.search(r'such as `(\S+)` instead, and add `allow-read = "(.+?)"`', GUIDE).groups()
    machine.configure({"allow-read": pattern})
    destination = f"http://me:t0ken@127.0.0.1:{machine.database_port}"
    site.start()
    with site.open_store() as store:
        store.create_database("weather")
        other = store.add_node("other.invalid:8088")  # Reference nodes alone would refuse the subscription.
        store.query(f"CREATE SUBSCRIPTION alerts ON weather.autogen DESTINATIONS ALL '{destination}'")
        store.remove_node(other.id)
    host = machine.node.host
    assert ask(machine.as_client(), host, WRITE, OLD_POINT).status == 204

    stranger = site.issue("stranger.example")
    terminal = site.open_terminal_at_agent(machine, "agent")
    assert_gets_no_points(stranger, host, "weather")
    assert ask(stranger, host, WRITE, OLD_POINT).status == 403
    assert_gets_nothing_at_grpc_port(terminal)

    assert ask(site.issue(name), host, READ) == Answer(200, f"{OLD_POINT}\n")
    assert "weather" in terminal.run("etcdmeta db list")
    terminal.run("etcdmeta user create eve --admin")
    assert terminal.exit_code == 6

    def read_destinations(endpoints):
        files = {"cacert": "ca.pem", "cert": "agent.pem", "key": "agent.key"}
        tls = {key: str(site.authority / file) for key, file in files.items()}
        with MetaStore.open(endpoints, cluster="prod", timeout=SECONDS, **tls) as store:
            [subscription] = store.read_consistent().policy("weather").subscriptions()
        return list(subscription.destinations)

    assert read_destinations(f"agents://{machine.node.agent}") == [destination.replace("me:t0ken", "…")]
    site.etcd.etcdctl("user", "add", name, "--no-password")
    site.etcd.etcdctl("user", "grant-role", name, "etcdmeta-prod-reader")
    assert read_destinations(site.endpoints) == [destination]


@pytest.mark.long
def test_rights_of_clients(install):
    site = install(2)
    limited, default = site.machines
    limited.configure({"allow-read": "*.app.example", "allow-execute": "*.ops.example"})
    site.start()
    create_database(site)

    def try_both(name, machine):
        client = site.issue(name)
        return ask(client, machine.node.host, READ).status, ask(client, machine.node.host, WRITE, OLD_POINT).status

    assert try_both("stranger.example", default) == (403, 403)
    assert try_both("reader.app.example", default) == (403, 403)
    assert try_both("stranger.example", limited) == (403, 403)
    assert try_both("reader.app.example", limited) == (200, 403)
    assert try_both("alice.ops.example", limited) == (200, 204)
    assert try_both("db-9.db.example", limited) == (200, 204)
    for name, status in (("stranger.example", 403), ("reader.app.example", 200)):
        client = site.issue(name)
        assert {ask(client, limited.node.host, path).status for path in LISTS} == {status}
    assert "--allow-execute" in ask(site.issue("reader.app.example"), limited.node.host, WRITE, OLD_POINT).text

    browser = site.client()
    assert ask(browser, limited.node.host, WRITE, "refused v=1i 1", user="admin").status is None
    assert ask(browser, limited.page, WRITE, "refused v=1i 1").status == 401
    assert ask(browser, limited.page, f"{WRITE}&u=sensor&p={PASSWORDS['admin']}", "refused v=1i 1").status == 401
    assert ask(browser, limited.page, "/", user="sensor").status == 403
    site.operate("etcdmeta db create other")
    assert ask(browser, limited.page, "/write?db=other", "refused v=1i 1", user="sensor").status in (403, 404)
    login = f"&u=sensor&p={quote(PASSWORDS['sensor'])}"
    assert ask(browser, limited.page, WRITE + login, "air v=2i 2").status == 204
    assert ask(browser, limited.page, WRITE + login, "malformed").status == 400
    assert ask(limited.as_client(), default.node.host, READ) == Answer(200, f"{OLD_POINT}\nair v=2i 2\n")

    delete_old = f"{QUERY}&q={quote('DELETE FROM air WHERE time = 1')}"
    reader = site.issue("reader.app.example")
    assert ask(reader, limited.node.host, delete_old).status == 400
    assert ask(reader, limited.node.host, delete_old, "").status == 403
    assert ask(reader, limited.page, delete_old, "").status == 401
    assert ask(browser, limited.page, f"{QUERY}&q=DROP+MEASUREMENT+air", "", user="sensor").status == 403
    assert OLD_POINT in ask(reader, limited.node.host, READ).text
    assert ask(site.issue("alice.ops.example"), limited.node.host, delete_old, "").status == 200
    assert ask(default.as_client(), default.node.host, READ) == Answer(200, "air v=2i 2\n")
    assert ask(browser, limited.page, f"{QUERY}&q=DROP+SERIES+FROM+air", "", user="sensor").status == 200
    assert ask(default.as_client(), default.node.host, READ) == Answer(200, "")
    with site.open_store() as store:
        actors = [entry.actor for entry in store.history(commands=["finish deletion"])]
    assert actors == [
        "alice.ops.example@127.0.0.1 as agents",
        f"sensor@127.0.0.1 via {limited.name}@127.0.0.1 as agents",
    ]


@pytest.mark.long
@pytest.mark.soak
def test_the_python_client_writes_as_one_user_and_curl_reads_as_another(install):
    site = install(2)
    site.start()
    create_database(site)
    site.operate("etcdmeta db create other")
    first, second = site.machines
    host, port = first.page.split(":")
    tls = {"ssl": True, "verify_ssl": str(site.authority / "ca.pem"), "timeout": SECONDS}
    with InfluxDBClient(host, port, "sensor", PASSWORDS["sensor"], "weather", **tls) as client:
        cities = enumerate(["Oslo", "Rome"], 1)
        client.write_points(
            [{"measurement": "air", "tags": {"city": c}, "time": n, "fields": {"temperature": n}} for n, c in cities]
        )

    def curl(path, user="dashboard", flags=""):
        login = f"--cacert /etc/etcdmeta/ca.pem -u {user}:{PASSWORDS[user]}"
        printed = second.run(f"curl -sS {flags} -w '%{{http_code}}' {login} 'https://db-1.db.example:9188{path}'")
        return Answer(int(printed[-3:]), printed[:-3])

    points = "air,city=Oslo temperature=1i 1\nair,city=Rome temperature=2i 2\n"
    assert curl(READ) == curl(READ, flags="--http1.0 --no-alpn") == Answer(200, points)
    assert json.loads(curl("/aggregate?db=weather&field=temperature&function=mean").text) == [{"mean": 1.5}]
    assert {path: json.loads(curl(path).text) for path in LISTS} == LISTS
    assert curl(READ, user="sensor").status == curl("/read?db=other").status == 403
    assert curl(f"{READ}&db=other").status == 400
    assert curl(WRITE, flags="-d 'air v=1'").status == 403


@pytest.mark.long
@pytest.mark.soak
def test_a_user_drops_several_hosts_in_one_request(install):
    site = install(2)
    site.start()
    create_database(site)
    first, second = site.machines
    write_to_all_owners(first.as_client(), first, "".join(f"air,host={host} v=1i 1\n" for host in "abcd"))
    statements = quote("DROP SERIES WHERE host = 'a' OR host = 'b'; DROP SERIES WHERE host = 'b' OR host = 'c'")
    answer = ask(site.client(), first.page, f"{QUERY}&q={statements}", "", user="admin")
    assert [result["series"][0]["values"] for result in json.loads(answer.text)["results"]] == [[[2, 2]], [[1, 1]]]
    assert ask(first.as_client(), second.node.host, READ) == Answer(200, "air,host=d v=1i 1\n")


@pytest.mark.long
@pytest.mark.soak
def test_renewed_certificates_need_no_restart(install):
    """With new authorities, too, so that no connection can succeed with an old file on either side."""
    site = install(2)
    site.start()
    create_database(site)
    first, second = site.machines
    earlier = first.as_client()
    write_to_all_owners(earlier, first, OLD_POINT)
    earlier_user = site.issue_for_user("sensor")
    earlier_user.check_hostname, earlier_user.verify_mode = False, ssl.CERT_NONE

    site.create_authority()
    for machine in site.machines:
        machine.install_certificate()
    site.etcd.restart(0)  # etcd reads its authority only at its start
    for number, machine in enumerate(site.machines, 2):
        write_to_all_owners(site.issue("db-9.db.example"), machine, f"air v=1i {number}")
        assert ask(site.client(), machine.page, WRITE, f"login v=1i {number}", user="sensor").status == 204
        assert ask(site.issue_for_user("sensor"), machine.node.host, WRITE, f"user v=1i {number}").status == 204
    assert ask(first.as_client(), second.node.host, READ).text.count("\n") == 7
    assert ask(earlier_user, second.node.host, WRITE, OLD_POINT).status is None
    earlier.check_hostname, earlier.verify_mode = False, ssl.CERT_NONE  # so it is the node that refuses
    assert ask(earlier, second.node.host, READ).status is None


@pytest.mark.long
@pytest.mark.parametrize("fault", ["host", soak("usage"), soak("allow-join")])
def test_a_node_with_a_wrong_certificate_does_not_join(install, fault):
    site = install(1)
    [machine] = site.machines
    if fault == "host":
        machine.configure({"host": machine.node.host.replace("127.0.0.1", "localhost")})
    elif fault == "usage":
        block = find_block("/CN=$name").replace("serverAuth,clientAuth", "serverAuth")
        machine.run(block + find_block("install -d -m 755 /etc/etcdmeta"))
    else:
        machine.configure({"allow-join": "*.edge.example"})
    machine.start()
    wait_until(lambda: not machine.node.is_running or "is ready" in machine.node.output(), "the node ends", SECONDS)
    output = " ".join(machine.node.output().split())
    assert "other nodes would not accept the certificate" in output
    assert {"host": "not valid for 'localhost'", "usage": "purpose", "allow-join": "--allow-join"}[fault] in output
    assert site.etcd.etcdctl("get", "--prefix", "/etcdmeta/").strip() == ""


@pytest.mark.long
def test_the_node_takes_the_place_of_the_agent_in_the_unit(install, tmp_path_factory):
    """It keeps the identity, and notifies systemd, which otherwise would wait for ever and then kill it."""
    site = install(1)
    [machine] = site.machines
    drop_in = machine.etc / "etcdmeta-agent.service.d" / "node.conf"
    text = drop_in.read_text()
    drop_in.write_text(text.replace("etcdmeta.reference", "etcdmeta agent run"))
    machine.start()
    wait_until(lambda: ask(site.client(), machine.page, "/ready").status == 200, "the agent is ready", SECONDS)
    machine.node.stop()

    drop_in.write_text(text)
    address = str(tmp_path_factory.mktemp("systemd") / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(address)
        systemd.settimeout(SECONDS)
        machine.start(NOTIFY_SOCKET=address, WATCHDOG_USEC="1000000")
        for message in (b"READY=1", b"WATCHDOG=1"):
            while message not in systemd.recv(4096):
                pass
    machine.node.wait_until_ready()
    with site.open_store() as store:
        assert [node.id for node in store.read_consistent().nodes()] == [machine.node.id] == [1]
    assert (machine.node.shards / "gate").exists()
