"""`--max-size`, its consent, and the screens that show it."""

import json
import time

import pytest

from etcdmeta import MetaStore
from etcdmeta.commands.hold import HoldCluster
from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.model.durations import DAY

pytestmark = pytest.mark.long

MIB = 2**20


@pytest.fixture
def store(etcd_cli, etcd_cluster, etcd_prefix):
    """The database ``d`` has six daily groups of 100 MiB, which have ended. Their ids follow their times."""
    with MetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix) as store:
        store.add_node("a:8088")
        store.create_database("d", group_duration="1d")
        for days in range(7, 1, -1):
            store.create_shard_group("d", "autogen", time.time_ns() - days * DAY)
        report_sizes(store, 100 * MIB)
        yield store


def report_sizes(store, size, **options):
    snapshot = store.read_consistent()
    sizes = {shard.id: size for group in snapshot.groups() for shard in group.shards}
    store.execute_all(list(ReportSizes.split(1, snapshot.position.epoch, [0], sizes, **options)))


def list_groups(store):
    return [group.id for group in store.read_consistent().groups()]


def read_words(result):
    return " ".join((result.out + result.err).split())


@pytest.mark.usefixtures("_real_etcd")
def test_setting_or_lowering_it_needs_consent_and_deletes_what_it_has_shown(etcd_cli, store):
    alter = "rp", "alter", "d.autogen", "--max-size"
    extent = "d.autogen loses 4 of its 6 shard groups"
    refused, dry_run = etcd_cli(*alter, "250MiB"), etcd_cli(*alter, "250MiB", "--dry-run")
    assert (refused.code != 0, dry_run.code) == (True, 0)
    for words in map(read_words, (refused, dry_run)):
        assert all(part in words for part in (extent, "400 MiB", "without a grace period")), words
    assert "no shard group of d.autogen is deleted now" in read_words(etcd_cli(*alter, "1GiB"))
    assert (store.read_consistent().policy("d").max_size, len(list_groups(store))) == (0, 6)

    assert etcd_cli(*alter, "1GiB", "--yes").code == 0
    assert etcd_cli(*alter, "2GiB").code == etcd_cli(*alter, "2GiB").code == 0
    assert etcd_cli(*alter, "1GiB").code == refused.code
    assert etcd_cli(*alter, "250MiB", "--name", "p", "--yes").code == 0
    assert list_groups(store) == [5, 6]
    assert "above its max size of 250 MiB: marked shard groups 1, 2, 3, 4" in read_words(etcd_cli("history"))
    assert etcd_cli("group", "list", "--all").out.count("for size") == 4
    assert etcd_cli("rp", "alter", "d.p", "--max-size", "off").code == 0


def test_a_raise_needs_consent_only_if_it_lets_retention_resume(etcd_cli, store):
    store.alter_policy("d", "autogen", max_size="100MiB")
    alter = "rp", "alter", "d.autogen", "--max-size"
    assert etcd_cli(*alter, "200MiB").code == 0
    refused = etcd_cli(*alter, "400MiB")
    assert (refused.code, "loses 2 of its 6 shard groups" in read_words(refused)) == (2, True)
    assert etcd_cli(*alter, "600MiB").code == 0
    assert len(list_groups(store)) == 6


def test_no_command_deletes_for_sizes_that_have_not_settled_and_each_says_so(etcd_cli, store):
    report_sizes(store, 100 * MIB, settled=dict.fromkeys(range(1, 7), 50 * MIB))
    question = read_words(etcd_cli("rp", "alter", "d.autogen", "--max-size", "400MiB"))
    assert "600 MiB (300 MiB not settled yet); if that part stays, retention deletes 2 shard groups" in question
    assert etcd_cli("rp", "alter", "d.autogen", "--max-size", "400MiB", "--yes").code == 0
    assert "waits for 300 MiB to settle" in read_words(etcd_cli("group", "delete", "--expired", "d.autogen", "--yes"))
    assert len(list_groups(store)) == 6


def test_a_policy_without_groups_needs_no_consent(etcd_cli, store):
    assert etcd_cli("db", "create", "e", "--max-size", "1GiB").code == 0
    assert etcd_cli("rp", "create", "e.p", "--duration", "1d", "--replicas", "1", "--max-size", "2GiB").code == 0
    assert etcd_cli("rp", "alter", "e.p", "--max-size", "1MiB").code == 0
    assert [item["maxSizeBytes"] for item in etcd_cli("rp", "list", "-o", "json").items] == [None, 2**30, MIB]


def test_groups_that_it_deletes_are_not_said_to_wait_for_a_shorter_duration(etcd_cli, store):
    alter = "rp", "alter", "d.autogen", "--duration", "5d", "--dry-run"
    assert "are served until" in read_words(etcd_cli(*alter))
    assert "are served until" not in read_words(etcd_cli(*alter, "--max-size", "250MiB"))


def test_a_group_that_is_made_live_in_a_document_loses_its_mark(etcd_cli, store, tmp_path):
    etcd_cli("rp", "alter", "d.autogen", "--max-size", "500MiB", "--yes")
    path = tmp_path / "document"
    etcd_cli("export", str(path))
    document = json.loads(path.read_text())
    document["databases"][0]["policies"][0]["groups"][0]["deletedAt"] = None
    path.write_text(json.dumps(document))
    etcd_cli("db", "drop", "d", "--yes")
    assert etcd_cli("import", str(path), "--yes").code == 0
    assert [group.exceeded_max_size for group in store.read_consistent().groups()] == [0] * 6


def test_during_a_hold_it_is_set_and_deletes_nothing(etcd_cli, store):
    store.execute(HoldCluster(epoch=store.snapshot().position.epoch))
    result = etcd_cli("rp", "alter", "d.autogen", "--max-size", "400MiB", "--yes")
    assert (result.code, "retention waits" in read_words(result), len(list_groups(store))) == (0, True, 6)


def test_the_screens_show_its_use(etcd_cli, store):
    store.alter_policy("d", "autogen", max_size="1GiB", shard_size="1GiB")
    oldest = time.strftime("%F", time.gmtime(store.snapshot().group(1).start // 10**9))
    assert f"uses 600 MiB of its max size of 1.0 GiB, back to {oldest}" in etcd_cli("db", "show", "d").out
    (item,) = etcd_cli("rp", "list", "-o", "json").items
    assert (item["usedBytes"], item["maxSizeBytes"], item["oldestTime"]) == (600 * MIB, 2**30, f"{oldest}T00:00:00Z")
    assert f"600 MiB 1.0 GiB {oldest}" in read_words(etcd_cli("rp", "list", "-o", "wide"))
    header, _ = etcd_cli("rp", "list").out.splitlines()
    assert (header.endswith("MAX SIZE"), len(header) <= 80) == (True, True)


def test_above_twice_the_max_size_health_asks_for_a_confirmation(etcd_cli, store):
    store.alter_policy("d", "autogen", max_size="1GiB", duration="6d")
    report_sizes(store, 500 * MIB)
    health = etcd_cli("health")
    assert (health.code, "etcdmeta group delete --expired d.autogen" in read_words(health)) == (10, True)
    assert etcd_cli("check", "--any-version").code == 1

    for texts in ((), ("d",)):
        unnamed = read_words(etcd_cli("group", "delete", "--expired", *texts, "--dry-run"))
        assert ("nothing is deleted for the max size of d.autogen" in unnamed, "loses" in unnamed) == (True, False)
    question = read_words(etcd_cli("group", "delete", "--expired", "d.autogen"))
    assert "this deletes 1 expired shard group" in question
    assert "d.autogen loses 3 of its 5 shard groups" in question
    assert "more than twice the max size" in question
    assert etcd_cli("group", "delete", "--expired", "--yes").code == 8
    assert etcd_cli("group", "delete", "--expired", "d.autogen", "--yes").code == 0
    deleted = store.read_consistent().policy("d").deleted_groups()
    assert [group.exceeded_max_size for group in deleted] == [0, *[2**30] * 3]
    assert etcd_cli("check", "--any-version").code == 0


def test_influxql_leaves_it_and_says_that_it_still_deletes(etcd_cli, store):
    store.alter_policy("d", "autogen", max_size="1GiB", duration="30d")
    result = etcd_cli("query", "ALTER RETENTION POLICY autogen ON d DURATION INF")
    assert "retention still deletes the oldest shard groups of d.autogen" in read_words(result)
    assert store.read_consistent().policy("d").max_size == 2**30


@pytest.mark.parametrize(("save", "load"), [("backup", "restore"), ("export", "import")])
def test_restore_and_import_name_it_and_keep_expired_turns_it_off(etcd_cli, etcd_prefix, store, tmp_path, save, load):
    etcd_cli("rp", "alter", "d.autogen", "--max-size", "500MiB", "--yes")
    path = str(tmp_path / "saved")
    assert etcd_cli(save, path).code == 0
    for name, options, max_size in (("same", (), 500 * MIB), ("kept", ("--keep-expired",), None)):
        env = {"ETCDMETA_CLUSTER": f"{etcd_prefix}-{name}"}
        assert etcd_cli(load, path, *options, env=env).code != 0
        result = etcd_cli(load, path, *options, "--yes", env=env)
        assert (result.code, "d.autogen (500 MiB)" in read_words(result)) == (0, True)
        assert [item["maxSizeBytes"] for item in etcd_cli("rp", "list", "-o", "json", env=env).items] == [max_size]
        groups = etcd_cli("group", "list", "--all", "-o", "json", env=env).items
        assert [item["exceededMaxSizeBytes"] for item in groups] == [500 * MIB, *[None] * 5]


def test_exports_have_it_only_if_it_is_set_or_say_that_they_lose_it(etcd_cli, store, tmp_path):
    etcd_cli("export", str(tmp_path / "without"))
    assert "axSize" not in (tmp_path / "without").read_text()
    store.alter_policy("d", "autogen", max_size="1GiB")
    etcd_cli("export", str(tmp_path / "with"))
    (database,) = json.loads((tmp_path / "with").read_text())["databases"]
    assert database["policies"][0]["maxSizeBytes"] == 2**30
    result = etcd_cli("export", str(tmp_path / "out"), "--format", "influxdb", "--dialect", "0.10")
    assert (result.code, "policy's max size" in result.err) == (4, True)
