"""Examples, data and agents of each release work with today's code.

``scripts/compat`` runs this file. ``scripts/test`` does not, because it needs the history of the repository.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from urllib.request import urlopen

import pytest

import etcdmeta
from etcdmeta import MetaStore, new_operation_id
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.backup.file import EPHEMERAL_PREFIXES
from etcdmeta.backup.sources import read_source
from etcdmeta.cache.metadata import list_custom_records
from etcdmeta.commands.custom_record import SetRecord
from etcdmeta.commands.group_maintenance import ExpireShardGroups
from etcdmeta.commands.subscription import CreateSubscription
from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.embedded import Cluster
from etcdmeta.embedded.ports import PortLease
from etcdmeta.influxdb import decode
from etcdmeta.model.entities import StorageProblemKind
from etcdmeta.records import keys
from etcdmeta.rpc.commands import COMMANDS, command_to_wire
from tests.backup.sample_cluster import DAY, EXACT_JSON, NOW, read_records
from tests.cli.small_cluster import simulated_copies, small_cluster
from tests.compat.mixed_nodes import MixedNodes, make_lines
from tests.compat.newest_cluster import LATER_KEY, fill_newest_cluster
from tests.compat.surface import read_surface
from tests.compat.versions import FIRST, NEWEST, RELEASES, ROOT, SECONDS, V0_1, V0_2, V0_3, V0_4, V0_5, V0_6
from tests.docs.pages import is_standalone, needs_running_cluster, read_blocks, read_program, read_steps
from tests.docs.reference import NOT_RUN, parse
from tests.influxdb.fixture_files import FIXTURES
from tests.sizes import soak
from tests.store.every_command import create_base

RICH = FIXTURES / "v0.9-owners" / "rich.bin"
CORRECTED = {(FIRST, "user create bob"): 4}
"""Examples whose exit code was wrong, and today's. This user exists already, with another password."""
NOT_REPEATED_BY = {
    FIRST: {"create subscription"},
    V0_1: {"create subscription"},
    V0_2: {"expire shard groups"},
}
"""Commands that a release may not recognise in today's ledger, because the releases disagree on their fingerprints."""


def only(*releases):
    """Leaves out the releases whose failure one of these would show.

    `FIRST` has its own code for much that the others share. `V0_2` is the last one that knows no weights, no damage and
    no verification. A test without this mark runs with every release.
    """
    return pytest.mark.parametrize("release", releases)


def flatten(value, path=""):
    """The values of a JSON document by their paths."""
    if not isinstance(value, dict | list):
        return {path: value}
    if not value:
        return {path: None}
    parts = value.items() if isinstance(value, dict) else enumerate(value)
    return {inner: leaf for key, part in parts for inner, leaf in flatten(part, f"{path}/{key}").items()}


def assert_same_values(expected, found, *, ignore):
    """``found`` may have more keys."""
    expected, found = flatten(expected), flatten(found)
    assert {p: (v, found.get(p)) for p, v in expected.items() if found.get(p) != v and not re.search(ignore, p)} == {}


# --- Examples


def read_pages(source):
    return [list(read_blocks(page)) for page in (source / "README.md", *sorted(source.glob("etcdmeta/docs/*.md")))]


def read_programs(source):
    """Each block of Python is a program, except that those of the page on DuckDB are one together."""
    blocks = [block for page in read_pages(source) for block in page if block.language == "python"]
    blocks = [block for block in blocks if is_standalone(block)]
    joined = [read_program(page) for page in source.glob("etcdmeta/docs/duckdb.md")]
    return [*joined, *(block for block in blocks if block.page.name != "duckdb.md")]


def test_python_examples(old, etcd, new, monkeypatch):
    blocks = read_programs(old.path)
    assert len(blocks) > 5
    for number, block in enumerate(blocks):
        name = f"{new.cluster}-{number}"
        monkeypatch.chdir(new.elsewhere(name).directory)  # Several examples use the same data directory.
        text = block.text.replace("localhost:2379", new.endpoints[0])
        text = re.sub('"prod"|"example"', f'"{name}"', text)
        is_server = "main(MyStorage" in text or block.page.name == "tutorial.md"
        with ExitStack() as stack:
            for address in re.findall(r"127\.0\.0\.1:[1-9]\d+", block.text):
                stack.callback((lease := PortLease("127.0.0.1", 1)).release)
                text = text.replace(address, f"127.0.0.1:{lease.ports[0]}")
            if needs_running_cluster(block):
                stack.enter_context(simulated_copies(stack.enter_context(small_cluster(None, etcd, name))))
            code = compile("\n" * (block.line - 1) + text, str(block.page), "exec")
            exec(code, {"__name__": "server" if is_server else "__main__"})


def read_sessions(source):
    """The console blocks of each page, and the list with an example of each command."""
    for page in read_pages(source):
        sessions = [[step.command for block in page if block.language == "console" for step in read_steps(block)]]
        sessions += [b.text.splitlines() for b in page if b.language == "sh" and b.text.count("\netcdmeta ") > 50]
        for lines in filter(None, sessions):
            yield [line[9:] for line in lines if line.startswith("etcdmeta ") and parse(line)[0] not in NOT_RUN]


def json_keys(result):
    try:
        paths = flatten(result.json)
    except ValueError:
        return set()
    steps = [re.sub(r"/\d+", "", path).split("/") for path in paths if not path.startswith("/warnings")]
    return {"/".join(names[:end]) for names in steps for end in range(2, len(names) + 1)}


@only(soak(FIRST), NEWEST)
def test_command_examples(release, old, new):
    """They exit as in the release, and print the same JSON keys, also those of summaries, which have no schema."""
    differences, count = [], 0
    for number, lines in enumerate(read_sessions(old.path)):
        runs = []
        for version in (old.elsewhere(f"old{number}"), new.elsewhere(f"new{number}")):
            own = [line.replace("--cluster ", f"--cluster {version.cluster}") for line in lines]
            runs.append(version.run(*own, check=False))
        for then, now in zip(*runs, strict=True):
            count += then.code == 0
            expected = CORRECTED.get((release, " ".join(now.line.split()[:3])), then.code)
            if now.code != expected:
                differences.append(f"{now.line}: exit code {now.code} instead of {expected}\n{now.err}")
            elif now.code == then.code and (lost := json_keys(then) - json_keys(now)):
                differences.append(f"{now.line}: lost {lost}")
    assert not differences, "\n".join(differences)
    assert count > 80


# --- Stored data

FILL = (
    *(f"node join --host db-{number}:8088 --label zone={zone}" for number, zone in ((2, "b"), (3, "c"), (4, "a"))),
    "db create own --duration 30d --replicas 4",
    "group create own.autogen --at now",
    "group precreate own --ahead 3d",
    "group truncate own --at now+36h --yes",
    "node join --host db-5:8088",
    "shard set-status 2 n5 copying --source n3",
    "shard set-status 1 n2 failed --reason 'disk lost' --yes",
    "plan decommission n4 --reason 'old machine'",
    "plan apply 1 --detach --yes",
    "plan pause 1",
    "sub create own.autogen mirror --mode ALL http://mirror:8086",
    "user create keeper --password-file pw",
    "user grant keeper own write",
    f"import {RICH} --yes",
)
LISTINGS = ("export - -o table", "plan show 1 --moves", "import --list", "history --limit 1000")
VOLATILE = r"^/(asOf|ageSeconds|exportedAt|revision|warnings|counters/plan)|[rR]evision$|/why$"


def has_snapshot(store):
    try:
        return store.latest() is not None
    except etcdmeta.errors.Unavailable:
        return False


@only(*(soak(each) if each == V0_5 else each for each in RELEASES))
def test_stored_data(old, new):
    """Release 0.5.0 stores all of this in the same formats as 0.6.0."""
    with old.agent("db-1", "--services", "none") as older:
        old.run(*FILL)
        # The agent saves what it has when it stops, and on a busy machine it can lag behind the last commits.
        with MetaStore.open(f"agent://{older.address}", cluster=old.cluster, timeout=SECONDS) as client:
            client.read_consistent()
    written = old.run(*LISTINGS, "export old.json", "backup old.backup")
    opening = f"etcdmeta.MetaStore.open({old.endpoints}, cluster={old.cluster!r}, cache_file='old.cache')"
    old.python("-c", f"import etcdmeta; {opening}.close()")
    document = written[0].json
    assert len(document["databases"]) == 12

    login = "user verify keeper --password-file pw"
    for then, now in zip(written, new.run(*LISTINGS, login)[:-1], strict=False):
        assert_same_values(then.json, now.json, ignore=VOLATILE)
    for number, line in enumerate(("restore old.backup", "import old.backup", "import old.json")):
        *_, exported = replace(new, cluster=f"{new.cluster}-{number}").run(f"{line} --yes", login, "export - -o table")
        for part in ("nodes", "databases", "users"):
            assert_same_values(document[part], exported.json[part], ignore=VOLATILE)

    closed = PortLease("127.0.0.1", 1)
    offline = replace(new, endpoints=(f"127.0.0.1:{closed.ports[0]}",))
    with MetaStore.open(new.endpoints, cluster=new.cluster) as store:
        groups = list(store.snapshot().groups())
        with MetaStore.open(offline.endpoints, cluster=new.cluster, cache_file=new.directory / "old.cache") as cached:
            assert list(cached.snapshot().groups()) == groups
        with offline.agent("db-1", "--no-sync", ready=False) as agent:
            agent.wait_until(lambda: "listening" in agent.log.read_text())
            with MetaStore.open(f"agent://{agent.address}", cluster=new.cluster, wait=False) as served:
                agent.wait_until(lambda: has_snapshot(served))  # it does not become live without etcd
                assert list(served.snapshot().groups()) == groups
        with new.agent("db-1", "--services", "none"):
            store.wait_for(lambda snapshot: snapshot.is_live(1), SECONDS)
    closed.release()


@only(FIRST)
@pytest.mark.parametrize("sample", ["small.bin", soak("rich.bin")])
def test_file_formats_of_the_first_release(old, new, sample):
    """Its functions for backups, documents and InfluxDB's files give the same results today."""
    with old.agent("db-1", "--services", "none"):
        old.run(*FILL)
    old.run("backup old.backup")
    files = [FIXTURES / name / sample for name in ("v0.9-ownerids", "v0.10.0", "v1.0.0", "v1.6-go")]
    files += [FIXTURES / "v0.9-owners" / "mixed.bin", FIXTURES / "v1.6" / "meta.db"]
    arguments = "-P", Path(__file__).with_name("file_formats.py"), old.endpoints[0], old.cluster, "old.backup"
    then, now = (json.loads(version.python(*arguments, *files)) for version in (old, new))
    assert len(then) > 200
    if now != then:  # The paths make the report readable, but they take seconds.
        assert flatten(now) == flatten(then)


@only(FIRST, soak(NEWEST))
def test_interrupted_and_finished_imports(old, new):
    old.run(f"import {RICH} --yes", "export old.json", "backup old.backup")
    data = decode(RICH.read_bytes())
    for policy in (policy for database in data.Databases for policy in database.RetentionPolicies):
        for shard in (group.Shards[0] for group in policy.ShardGroups if group.Shards):
            del shard.Owners[:], shard.OwnerIDs[:]
    (old.directory / "ownerless.bin").write_bytes(data.SerializeToString())
    databases = " ".join(f"--db {shlex.quote(os.fsdecode(database.Name))}" for database in reversed(data.Databases[:4]))
    sources = [f"{RICH} --nodes 2=n1", f"{RICH} {databases}", "ownerless.bin --owner n1", "old.json", "old.backup"]
    beginning, continuing = [], []
    for number, arguments in enumerate(sources):
        whole, half = (f"--cluster {new.cluster}-{name}{number}" for name in ("whole", "half"))
        line, join = f"import {arguments} --yes", "node join --host here:8088"
        beginning += [f"{join} {whole}", f"{line} {whole}", f"export - -o table {whole}"]
        beginning += [f"{join} {half}", "interrupt=60", f"{line} {half}", f"import --list {half}"]
        continuing += [f"{line} {whole}", f"{line} {half}", f"export - -o table {half}"]
    begun, continued = old.run(*beginning, check=False), new.run(*continuing)
    for number, arguments in enumerate(sources):
        _, finished, expected, _, _, interrupted = begun[6 * number :][:6]
        repeated, _, found = continued[3 * number :][:3]
        assert interrupted.json["items"][0]["state"] == "loading", arguments
        assert repeated.json["generation"] == finished.json["generation"], arguments
        for part in ("nodes", "databases", "users"):
            assert_same_values(expected.json[part], found.json[part], ignore="/(deletedAt|joinedAt)$")


@only(V0_1, soak(NEWEST))
def test_interrupted_restore(old, new):
    line = f"restore old.backup --cluster {new.cluster}-again"
    *_, stopped = old.run(f"import {RICH} --yes", "backup old.backup", "interrupt=150", f"{line} --yes", check=False)
    assert "interrupted by the test" in stopped.err
    new.run(f"{line} --yes", f"{line} --verify")


# --- A cluster with every new record

CHANGED_BY_IMPORT = rf"{VOLATILE}|/policies/\d+/id$|/joinedAt$"
"""An import numbers the policies anew. That of the first release also drops the time at which a node joined."""


@pytest.fixture
def newest(new):
    """A store on the cluster of `new` and `old`, which today's code has filled."""
    with MetaStore.open(new.endpoints, cluster=new.cluster, timeout=SECONDS) as store:
        fill_newest_cluster(store)
        yield store


def lasting_records(version, name=""):
    """The records of a cluster, without those that every restore or commit writes."""
    with closing(EtcdStrategy(version.endpoints)) as etcd:
        records = read_records(etcd, keys.Keyspace(version.cluster + name))
    ignored = (keys.CLUSTER, keys.GENERATION, b"ids/", *EPHEMERAL_PREFIXES)
    return {key: value for key, value in records.items() if not key.startswith(ignored)}


def find_lost(expected, found):
    """The keys of the expected records that are missing or changed."""
    return [key for key, value in expected.items() if found.get(key) != value]


def without_file_reports(records):
    return {key: value for key, value in records.items() if keys.parse_key(key)[0] is not keys.RecordKind.FILE_REPORT}


@only(FIRST, V0_2)
def test_its_backup_of_the_newest_cluster_opens_today(old, new, newest):
    old.run("backup old.backup")
    expected = lasting_records(new)
    line = f"restore old.backup --cluster {new.cluster}-restored"
    new.run(f"{line} --yes", f"{line} --verify")
    assert find_lost(expected, lasting_records(new, "-restored")) == []
    assert_same_import(new, "old.backup", *new.run("export - -o table"))
    with Cluster(1, unsafe_no_fsync=True) as empty:
        recovered = replace(new, endpoints=empty.endpoints)
        recovered.run("cluster recover old.backup --old-passwords --yes")
        assert find_lost(expected, lasting_records(recovered)) == []


def test_it_opens_todays_backup_of_the_newest_cluster(old, new, newest):
    (written,) = new.run("backup new.backup")
    assert written.json["items"][0]["counts"]["file report"] == 2
    line = f"restore new.backup --cluster {new.cluster}-restored"
    old.run(f"{line} --yes", f"{line} --verify")
    restored = lasting_records(new, "-restored")
    assert find_lost(without_file_reports(lasting_records(new)), restored) == []
    assert LATER_KEY in restored
    assert_same_import(old, "new.backup", *old.run("export - -o table"))


def assert_same_import(importer, file, expected):
    """The import of a file has the nodes, databases and users of the document ``expected``."""
    target = replace(importer, cluster=f"{importer.cluster}-imported")
    _, found = target.run(f"import {file} --yes", "export - -o table")
    for part in ("nodes", "databases", "users"):
        assert_same_values(expected.json[part], found.json[part], ignore=CHANGED_BY_IMPORT)


@only(soak(FIRST), V0_4)
def test_its_export_of_the_newest_cluster_opens_today(old, new, newest):
    then, _ = old.run("export - -o table", "export old.json")
    (now,) = new.run("export - -o table")
    assert_same_values(then.json, now.json, ignore=VOLATILE)
    assert ("customRecords" in then.out, "customRecords" in now.out) == (False, True)
    assert_same_import(new, "old.json", then)


@only(FIRST, V0_2)
def test_its_writes_keep_the_new_records_and_fields(old, new, newest):
    before, snapshot = lasting_records(new), newest.snapshot()
    lines = ["cluster read-only on --yes", "cluster read-only off --yes"]
    for node in snapshot.nodes():
        lines += [f"node label n{node.id} rack=7", f"node label n{node.id} rack-"]
    lines += ["rp alter sharded.autogen --replicas 2", "rp alter sharded.autogen --replicas 1"]
    old.run(*lines)
    assert find_lost(before, lasting_records(new)) == []
    assert newest.read_consistent().cluster.stored == snapshot.cluster.stored

    old.run("group truncate damaged --at 2026-11-23T01:00:00Z --yes")
    then, now = (list(found.policy("damaged").groups()) for found in (snapshot, newest.read_consistent()))
    assert [group.truncated_at is not None for group in now] == [True] * 3
    assert [group.shards for group in now] == [group.shards for group in then]


@pytest.mark.parametrize("writer", ["old", "new"])
@only(FIRST)
def test_either_continues_a_restore_that_the_other_has_begun(old, new, newest, writer):
    """They count the written records alike, although one of them may not see the file reports."""
    versions = {"old": old, "new": new}
    versions[writer].run("backup it.backup")
    expected = lasting_records(new)
    for name, beginning, continuing in (("-up", old, new), ("-down", new, old)):
        line = f"restore it.backup --yes --cluster {new.cluster}{name}"
        # The restore stops in the ledger, which it writes after all other counted records.
        (stopped,) = beginning.run(f"interrupt={len(expected) - 90}", line, check=False)
        assert "interrupted by the test" in stopped.err
        continuing.run(line)
    assert find_lost(expected, lasting_records(new, "-up")) == []
    assert find_lost(without_file_reports(expected), lasting_records(new, "-down")) == []


# --- Custom records. The newest cluster has some, so the tests above cover backups and exports.


@only(soak(FIRST), V0_4)
def test_it_works_beside_custom_records(old, new):
    new.run("cluster init")
    with MetaStore.open(new.endpoints, cluster=new.cluster, timeout=SECONDS) as store:
        store.create_database("d")
        store.execute(SetRecord(name="listed", text=EXACT_JSON))
        with (
            old.agent("db-1") as older,
            MetaStore.open(f"agent://{older.address}", cluster=new.cluster, timeout=SECONDS) as client,
        ):
            store.set_record("watched", 1, database="d")
            assert list_custom_records(client.read_consistent()) == list_custom_records(store.snapshot())
            with pytest.raises(etcdmeta.errors.UnknownCommand, match="set record") as caught:
                client.set_record("refused", 1)
            assert "newer than the agent" in str(caught.value), caught.value

            databases, *_ = old.run("db list", "db show d", "shard status", "history", "health")
            assert [item["name"] for item in databases.json["items"]] == ["d"]
            old.run("db drop d --yes")
            assert client.read_consistent().tables.custom_usage.records == 1
        cached = read_source(old.directory / "db-1" / "picture.cache", new.cluster)
        assert cached.state.snapshot.records() == store.snapshot().records()


@only(soak(FIRST), V0_4)
def test_no_import_loses_custom_records_because_another_release_finishes_it(old, new):
    new.run("cluster init")
    with MetaStore.open(new.endpoints, cluster=new.cluster, timeout=SECONDS) as store:
        store.create_database("d")
        store.set_record("limit", 1)
        for number in range(50):  # too many for one transaction
            store.create_policy("d", f"p{number}", duration="INF", replicas=1)
    new.run("backup it.backup")
    for name, beginning, continuing in (("up", old, new), ("down", new, old)):
        line = f"import it.backup --yes --cluster {new.cluster}-{name}"
        _, imports = beginning.run("interrupt=25", line, f"import --list --cluster {new.cluster}-{name}", check=False)
        assert imports.json["items"][0]["state"] == "loading"
        (refused,) = continuing.run(line, check=False)
        assert refused.code == 4, refused.err
        assert "--abort" in refused.out + refused.err
        beginning.run(line)


@only(V0_5)
def test_its_custom_records_open_today_and_the_other_way_round(old, new):
    """Version 1 of their format: in etcd, in a backup, in a JSON document and in a cache file."""

    def list_texts(snapshot):
        return [(record.name, record.text) for record in (*snapshot.records(), *snapshot.records("d"))]

    expected = [("a/b", EXACT_JSON), ("count", "1")]
    old.run("cluster init", "db create d", f"record set a/b {shlex.quote(EXACT_JSON)}", "record set count 1 --db d")
    old.run("backup old.backup", "export old.json")
    for number, line in enumerate(("restore old.backup", "import old.backup", "import old.json")):
        target = replace(new, cluster=f"{new.cluster}-{number}")
        target.run(f"{line} --yes")
        with MetaStore.open(new.endpoints, cluster=target.cluster, timeout=SECONDS) as store:
            assert list_texts(store.snapshot()) == expected

    with MetaStore.open(new.endpoints, cluster=new.cluster, timeout=SECONDS) as store:
        assert list_texts(store.snapshot()) == expected
        version = store.update_record("count", lambda count: count + 1, database="d").version
        batch = [SetRecord.of("count", 3, database="d", if_version=version), SetRecord.of("c", 4)]
        with (
            old.agent("db-1", "--services", "none") as older,
            MetaStore.open(f"agent://{older.address}", cluster=new.cluster, timeout=SECONDS) as client,
        ):
            outcomes = client.execute_all(batch)
        assert store.execute_all(batch, operation_id=outcomes[0].operation_id) == outcomes
        cached = read_source(old.directory / "db-1" / "picture.cache", new.cluster)
        assert list_texts(cached.state.snapshot) == list_texts(store.snapshot())


# --- Operation ids


def test_fingerprints_of_all_commands(release, old):
    """Today's code recognises those of the release, and writes those that the release expects."""
    samples = [command for request in create_base().requests for command in request]
    samples += [CreateSubscription(database="d", name="s", mode="ALL", destinations=("http://token@h:1",))]
    samples += [ExpireShardGroups(now=NOW, most=1), ExpireShardGroups(now=NOW, most=1, group_ids=(1,))]
    samples = [command for command in samples if command.NAME in COMMANDS]
    script = Path(__file__).with_name("fingerprints.py")
    wire = [command_to_wire(command).SerializeToString().hex() for command in samples]
    theirs = json.loads(old.python("-P", script, *wire))
    known = [(command, bytes.fromhex(found)) for command, found in zip(samples, theirs, strict=True) if found]
    assert len({command.NAME for command, _ in known}) > 45
    assert [command for command, fingerprint in known if not command.has_fingerprint(fingerprint)] == []
    refused = {command.NAME for command, fingerprint in known if command.fingerprint() != fingerprint}
    assert refused == NOT_REPEATED_BY.get(release, set())


@only(FIRST, V0_2)
def test_it_committed_an_operation_that_is_repeated_today(release, old, new):
    old.run("node join --host db-1:8088", "db create d --duration 1h", "group create d.autogen --at now")
    later = time.time_ns() + 30 * DAY
    module = "expiry" if release == FIRST else "group_maintenance"
    script = f"""if 1:
        import etcdmeta
        from etcdmeta.commands.{module} import ExpireShardGroups
        with etcdmeta.MetaStore.open({old.endpoints}, cluster={old.cluster!r}) as store:
            done = store.execute(ExpireShardGroups(now={later}, most=5), operation_id={new_operation_id()!r})
            print(done.revision, done.result["group_ids"])"""
    first = old.python("-c", script)
    assert first.endswith(" [1]\n")
    assert new.python("-c", script) == first


# --- Agents


@only(soak(FIRST), NEWEST)
def test_agents_side_by_side(old, new):
    with (
        old.agent("db-1") as older,
        new.agent("db-2", "--join", older.address) as newer,
        new.agent("db-3", "--join", older.address, "--delegate"),
        MetaStore.open(new.endpoints, cluster=new.cluster) as store,
    ):
        store.wait_for(lambda snapshot: all(map(snapshot.is_live, (1, 2, 3))), SECONDS)
        for name, client, agent in (("a", old, newer), ("b", new, older)):
            *_, shards, nodes, _ = replace(client, endpoints=(f"agent://{agent.address}",)).run(
                f"db create {name} --replicas 3",
                f"group create {name}.autogen --at now",
                f"user create {name} --password-file pw",
                f"user verify {name} --password-file pw",
                f"shard status --db {name}",
                "node list",
                "agent status",
            )
            assert {shard["health"] for shard in shards.json["items"]} == {"ok"}
            assert [node["version"] for node in nodes.json["items"]][1:] == [etcdmeta.__version__] * 2


@only(V0_2)
def test_its_agent_passes_a_storage_problem_on(old, new):
    with old.agent("db-1") as older:
        place = {"cluster": new.cluster, "join": (older.address,), "delegate": True}
        with Agent(AgentConfig(new.directory / "db-2", "db-2:8088", "127.0.0.1:0", **place)) as newer:
            newer.report_storage_problem(StorageProblemKind.FULL, "no space left")
            newer.store.wait_for(lambda snapshot: snapshot.storage_problem(2), SECONDS)
            (nodes,) = old.run("node list")
            assert [node["condition"] for node in nodes.json["items"]] == ["live", "live"]


@only(FIRST)
def test_its_agent_and_commands_keep_a_weight(old, new):
    with new.agent("db-1", "--weight", "2"):
        new.run("node weight n1 3", "node join db-2:8088", "db create d --shards-per-group 5")
    with old.agent("db-1", "--label", "zone=a"):
        old.run("db create d", "node drain n1 --yes", "node undrain n1 --abort --yes")
    with new.agent("db-1", "--weight", "2"), MetaStore.open(new.endpoints, cluster=new.cluster) as store:
        node, policy = store.snapshot().node(1), store.snapshot().policy("d")
        assert (node.weight, node.agent_weight, node.labels, policy.shards_per_group) == (3, 2, {"zone": "a"}, 5)


@only(V0_2)
def test_its_agent_never_drops_a_weight_silently(old, new):
    with old.agent("db-1") as older, MetaStore.open(new.endpoints, cluster=new.cluster) as store:
        join = "--join", older.address
        with new.agent("db-2", *join, "--weight", "2", ready=False) as refused:
            assert refused.process.wait(SECONDS) != 0
            assert "cannot set the weight 2 of db-2:8088" in refused.log.read_text()
        assert len(store.read_consistent().nodes()) == 1

        with new.agent("db-2", *join):
            pass
        with new.agent("db-2", *join, "--weight", "2"):  # a member returns, and then reaches etcd itself
            assert store.read_consistent().node(2).weight == 2
        with new.agent("db-2", *join, "--weight", "4", "--delegate") as member:
            member.wait_until(lambda: "cannot set the weight 4 of db-2:8088" in member.log.read_text())
            assert store.read_consistent().node(2).weight == 2

        client = replace(new, endpoints=(f"agent://{older.address}",))
        lines = "node weight n2 3", "node join db-3:8088 --weight 3", "db create d --shards-per-group 3"
        for result in client.run(*lines, check=False):
            assert result.code != 0
            assert re.search(r"caller (is )?newer than the agent", result.err)


@only(FIRST, V0_2)
def test_it_names_the_weights_in_a_document(release, old, new):
    """Without these settings, the document has no key that the release does not know."""
    new.run("node join db-1:8088", "db create d", "export plain.json")
    new.run("node weight n1 2", "rp alter d.autogen --shards-per-group 3", "export weights.json")
    lines = (f"import {name}.json --yes --cluster {new.cluster}-{name}" for name in ("plain", "weights"))
    plain, weights = old.run(*lines, check=False)
    assert (plain.code, weights.code) == (0, 2 if release == FIRST else 0)
    assert not re.search(r"weight|shardsPerGroup|customRecords", plain.err + str(plain.json["items"]), re.IGNORECASE)
    assert "nodes[0].weight" in weights.out + weights.err


@only(FIRST, V0_1)
def test_old_agents_that_delegate(release, old, new):
    with new.agent("db-1") as newer, old.agent("db-2", "--join", newer.address, "--delegate", ready=False) as older:
        expected = "upgrade delegating agents first" if release == FIRST else "node 2 is live"
        older.wait_until(lambda: expected in older.log.read_text())


# --- Reference nodes


@only(V0_2)
def test_copies_of_its_reference_node_run_on_todays_package(old, new):
    """Its manual told people to copy the node. One has copied ``__main__.py``, and another one ``node.py`` as well."""
    folder = old.path / "etcdmeta" / "reference"
    main = (folder / "__main__.py").read_text()
    (new.directory / "only_main.py").write_text(main)
    (new.directory / "with_node.py").write_text(main.replace("etcdmeta.reference.node", "own_node"))
    shutil.copy(folder / "node.py", new.directory / "own_node.py")
    options = "--endpoints", new.endpoints[0], "--cluster", new.cluster, "--ttl", "60"
    with ExitStack() as stack:
        nodes = stack.enter_context(reference_nodes(2, new.directory))
        for node, program in zip(nodes, ("only_main.py", "with_node.py"), strict=True):
            command = [sys.executable, program, "--data-dir", node.folder.name, "--host", node.host, *options]
            node.launch(command, new.directory, PYTHONPATH=str(new.path))
        for node in nodes:
            node.wait_until_ready()
        store = stack.enter_context(MetaStore.open(new.endpoints, cluster=new.cluster, timeout=SECONDS))
        store.wait_for(lambda snapshot: all(snapshot.is_live(node.id) for node in nodes), SECONDS)
        store.create_database("copied", replicas=1)
        cluster = MixedNodes(store, "copied", nodes)
        for number, node in enumerate(nodes):
            cluster.write(node, make_lines(range(50 * number, 50 * number + 100), f"through {number}"))
        for shard in cluster.shards():
            store.begin_copy(shard.id, shard.owners[0].node_id, 3 - shard.owners[0].node_id)
        cluster.check_files()


@only(V0_3, V0_6)
def test_a_copy_of_its_front_runs_on_todays_package(old, new):
    front = (old.path / "etcdmeta" / "reference" / "front.py").read_text()
    program = f"{front}\nimport etcdmeta.reference as copied\ncopied.make_routes = make_routes\ncopied.main()"
    with reference_nodes(1, new.directory, program=("-c", program)) as (node,):
        node.start("--endpoints", new.endpoints[0], "--cluster", new.cluster, "--ttl", "60")
        with MetaStore.open(new.endpoints, cluster=new.cluster, timeout=SECONDS) as store:
            store.create_database("copied")
        lines = b"m,a=1 v=1,w=2 5\n"
        urlopen(f"http://{node.host}/write?db=copied", lines, SECONDS).close()
        if "delete_points" in front:
            urlopen(f"http://{node.host}/query?db=copied", b"q=DELETE FROM other", SECONDS).close()
        with urlopen(f"http://{node.host}/read?db=copied", timeout=SECONDS) as answer:
            assert answer.read() == lines


@only(V0_4, V0_6)
def test_a_copy_of_its_whole_reference_folder_runs_on_todays_package(old, new):
    """Its manual advised such a copy, which imports many modules of the node by their names of that time."""
    copy = shutil.copytree(old.path / "etcdmeta" / "reference", new.directory / "mydb")
    for file in copy.rglob("*.py"):
        file.write_text(file.read_text().replace("etcdmeta.reference", "mydb"))
    modules = [".".join(file.relative_to(new.directory).with_suffix("").parts) for file in copy.rglob("[a-z]*.py")]
    with reference_nodes(1, new.directory, program=("-c", f"import {', '.join(modules)}; mydb.main()")) as (node,):
        node.start("--endpoints", new.endpoints[0], "--cluster", new.cluster, "--ttl", "60")
        with MetaStore.open(new.endpoints, cluster=new.cluster, timeout=SECONDS) as store:
            store.create_database("copied")
        kept = b"m,a=1 v=1,w=2 5\n"
        urlopen(f"http://{node.host}/write?db=copied", kept + b"m,a=2 v=3 5", SECONDS).close()
        urlopen(f"http://{node.host}/query?db=copied", b"q=DELETE FROM m WHERE a = '2'", SECONDS).close()
        urlopen(f"http://{node.host}/query?db=copied", b"q=DELETE FROM m&dry_run=true", SECONDS).close()
        with urlopen(f"http://{node.host}/read?db=copied", timeout=SECONDS) as answer:
            assert answer.read() == kept


@only(V0_2)
@pytest.mark.parametrize("clusters", [8, soak(30)])
def test_clusters_without_weights_are_placed_as_by_the_last_release(old, new, clusters):
    script = (ROOT / "tests/compat/placements.py").read_text()
    assert json.loads(new.python("-c", script, clusters)) == json.loads(old.python("-c", script, clusters))


# --- The next release


def test_the_current_commit_can_be_recorded(tmp_path):
    file = tmp_path / "trial.txt"
    subprocess.run([ROOT / "scripts/record-release", "HEAD", file], check=True, timeout=SECONDS)
    kinds = {line.split()[0] for line in file.read_text().splitlines()}
    assert kinds >= {key.split()[0] for key in read_surface(NEWEST)}
