"""Labels, times, durations and addresses as people type them."""

import math

import pytest

from etcdmeta import MetaStore
from etcdmeta.admin.leftovers import prepare_file_deletion
from etcdmeta.cli.runtime.parse import parse_patience
from etcdmeta.commands.join import JoinNode
from etcdmeta.commands.node import AddNode
from etcdmeta.errors import InvalidInput
from etcdmeta.model.labels import format_label_change, parse_label_changes, parse_labels
from etcdmeta.model.names import is_same_address
from etcdmeta.model.snapshot import Snapshot
from tests.cli.etcd_choice import mostly_in_process

pytestmark = mostly_in_process


@pytest.fixture
def store(etcd_cli, etcd_cluster, etcd_prefix):
    etcd_cli("node", "join", "first:1")
    with MetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix, timeout=60) as opened:
        yield opened


@pytest.mark.parametrize(
    ("text", "labels"),
    [
        ("zone = a, rack=1,\r", {"zone": "a", "rack": "1"}),
        ("disks=a,b,zone=c", {"disks": "a,b", "zone": "c"}),
        (r"dn=cn=a\,o=b", {"dn": "cn=a,o=b"}),
    ],
)
def test_labels(text, labels):
    assert parse_labels([text]) == labels
    assert parse_label_changes(format_label_change(key, labels[key]) for key in labels) == (labels, ())


@pytest.mark.parametrize("text", ["zone=a rack=1", "zone=a;rack=1", "zone=a,zone=b", "zone=a,=1", "zone=a,rack-"])
def test_unclear_labels_are_refused(text):
    with pytest.raises(InvalidInput):
        parse_labels([text])


def test_commas_separate_labels(etcd_cli):
    (node,) = etcd_cli("node", "join", "a:1", "--label", "zone=a,rack=1", "-o", "json").items
    assert node["labels"] == {"zone": "a", "rack": "1"}
    assert etcd_cli("node", "label", "1", "zone=b,rack-", "-o", "json").items[0]["labels"] == {"zone": "b"}


def test_a_label_that_looks_like_two_is_pointed_out(etcd_cli):
    for *command, value in ("join", "a:1", "--label", "a row=1"), ("label", "1", "a;row=2"):
        result = etcd_cli("node", *command, f"dc={value}")
        assert f"dc='{value}' is one label" in result.err
    assert "dc='a;row=2'" in result.lines[0]
    assert "dc='a;row=2'" in etcd_cli("node", "list").out


@pytest.mark.long
def test_unclear_and_impossible_values_change_nothing(etcd_cli, store):
    store.create_database("m")
    assert etcd_cli("group", "create", "m", "--at", "1798243200000000000").code == 0
    etcd_cli("node", "join", "second:1")
    before = store.read_consistent().generation
    times = "20261226", "2026", "20261226120000", "1798243200000", "1798243200000000", "-1", "+60"
    for command, advice in [
        *((f"group truncate m --yes --at {time}", "2026-11-23, now") for time in times),
        ("group truncate m --yes --at now-60", "60s"),
        ("history --operation \udcff", "not UTF-8"),
        (f"backup {'x' * 300}", "too long"),
        (f"group show {'9' * 5000}", "not a valid"),
        ("db list --config ~no-such-user/file", "cannot read"),
        (f"node drain 1 --yes --at-once {2**64}", "too high"),
        ("history --since 20261226", "2026-11-23, now"),
        ("db create n --shard-duration 86400", "86400s"),
        ("rp create m.p --replicas 1 --duration 30d --shard-duration 86400000", "has no unit"),
        ("rp alter m.autogen --shard-duration 7", "has no unit"),
        ("group precreate --ahead 3600", "3600s"),
        ("group precreate --ahead INF", "cannot be INF"),
        ("node start-maintenance 1 --for 30", "has no unit"),
        ("node start-maintenance 1 --for INF", "cannot be INF"),
        ("node start-maintenance 1 --for 30ms", "30m or 2h"),
        ("shard status --max-age 30", "30s"),
        ("cluster delete-files --yes --shard -1", "not a valid shard id"),
        ("cluster delete-files --yes --shard 0", "ids start at 1"),
        ("cluster release-files --yes --shard 0", "ids start at 1"),
        (f"cluster release-files --yes --shard {2**64}", "not a valid shard id"),
        *((f"shard verify --patience {time}", "at least 1s") for time in ("0", "-1", "nan", "30ms")),
        ("cluster merge --patience soon", "duration"),
    ]:
        result = etcd_cli(*command.split())
        assert (result.code, advice in result.err) == (2, True), (command, result)
    assert store.read_consistent().generation == before
    assert etcd_cli("db", "create", "n", "--duration", "0", "--shard-duration", "86400000000000").code == 0
    assert str(store.read_consistent().policy("n", "autogen").group_duration) == "24h0m0s"


@pytest.mark.parametrize(("text", "seconds"), [("30s", 30), ("2m", 120), ("30", 30), ("1.5", 1.5), ("inf", math.inf)])
def test_patience_is_a_duration_or_seconds(text, seconds):
    assert parse_patience(text) == seconds


def test_patience_takes_a_unit_and_the_library_checks_ids(etcd_cli, store):
    assert etcd_cli("shard", "verify", "--patience", "30s").code == 0
    with pytest.raises(InvalidInput):
        prepare_file_deletion(store, shards=[-1])


SPELLINGS = [
    ("DB-1.Example:8088", "db-1.example:8088"),
    ("db-2:8088", "db-2.:08088"),
    ("[2001:DB8:0::1]:1", "[2001:db8::0001]:1"),
    ("[::ffff:192.0.2.1]:1", "192.000.002.001:1"),
]


@pytest.mark.long
def test_spellings_of_an_address_are_one_node(etcd_cli):
    for one, other in SPELLINGS:
        etcd_cli("node", "join", one)
        assert etcd_cli("node", "join", other, "-o", "json").items[0]["host"] == one
    assert len(etcd_cli("node", "list", "-o", "json").items) == len(SPELLINGS)
    assert not is_same_address("a:1", "a:10")


@pytest.mark.long
def test_a_writer_that_has_not_seen_the_other_spelling_adds_no_node(store, etcd_cli, monkeypatch):
    prepare, rivals = AddNode.prepare, []

    def prepare_and_lose_the_race(command, context):
        prepared = prepare(command, context)
        if rivals:
            assert etcd_cli("node", "join", rivals.pop()).code == 0
        return prepared

    monkeypatch.setattr(AddNode, "prepare", prepare_and_lose_the_race)
    for one, other in SPELLINGS:
        rivals.append(one)
        store.execute(AddNode(host=other, cluster_id=1, epoch=1))
    assert [node.host for node in store.read_consistent().nodes()[1:]] == [one for one, _ in SPELLINGS]


def test_stored_nodes_with_two_spellings_stay_apart(store, monkeypatch):
    def join(host, identity):
        return store.execute(JoinNode(host=host, identity_hash=identity * 32, cluster_id=1, epoch=1)).result["node_id"]

    with monkeypatch.context() as as_older_releases:
        as_older_releases.setattr(Snapshot, "node_by_host", lambda *_: None)
        ids = join("DB:1", b"a"), join("db:1", b"b")
    assert (join("Db.:1", b"a"), join("db:1", b"b")) == ids
    assert (store.snapshot().node("DB:1").id, store.snapshot().node("db:1").id) == ids
