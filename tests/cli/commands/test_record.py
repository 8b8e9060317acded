"""``etcdmeta record``, and custom records on the other screens."""

import json
import re

import pytest

from etcdmeta.cli.runtime import execute
from etcdmeta.cli.tree import OUTPUT_FORMATS
from etcdmeta.records import keys
from etcdmeta.records.pb import records_pb2 as pb
from tests.benchmarks.dataset import put_all
from tests.cli.conftest import idle_steps
from tests.cli.etcd_choice import mostly_in_process, on_real_etcd
from tests.cli.stored_keys import read_keys

pytestmark = mostly_in_process

EXACT = '{"big": 123456789012345678901234567890,\n "fine": 0.10000000000000000000010, "run": "`etcdmeta health` ü"}'


@pytest.fixture
def store(etcd_store):
    """The cluster and its database each have a record ``limits``."""
    etcd_store.add_node("a:8088")
    etcd_store.create_database("metrics")
    etcd_store.set_record("limits", "private 1")
    etcd_store.set_record("limits", "private 2", database="metrics")
    return etcd_store


@on_real_etcd
def test_the_database_selects_the_record(etcd_cli, store):
    def list_texts(*flags):
        return [(item["database"], item["text"]) for item in etcd_cli("record", "list", *flags, "-o", "json").items]

    before = store.snapshot().generation
    (written,) = etcd_cli("record", "set", "a", "[1]", "--db", "metrics", "-o", "json").items
    assert written["version"] == store.read_consistent().record("a", "metrics").version
    assert list_texts("--db", "metrics") == [("metrics", "[1]"), ("metrics", '"private 2"')]
    assert etcd_cli("record", "show", "limits").lines[-1] == '"private 1"'
    assert etcd_cli("record", "delete", "limits", "--db", "metrics", "--yes").code == 0
    assert list_texts() == [(None, '"private 1"'), ("metrics", "[1]")]
    assert list_texts("--at-generation", str(before)) == [(None, '"private 1"'), ("metrics", '"private 2"')]


def test_an_edited_value_keeps_its_digits(etcd_cli, etcd_prefix, store, tmp_path):
    assert etcd_cli("record", "set", "exact", "-", stdin=EXACT + "\n").code == 0
    shown = etcd_cli("record", "show", "exact", "--value", "--cluster", etcd_prefix)
    file = tmp_path / "edited.json"
    file.write_text(shown.out.replace("big", "large"), encoding="utf-16", newline="\r\n")
    command = ("record", "set", "exact", "--file", str(file), "--if-version", shown.err.split()[-1])
    assert [etcd_cli(*command).code, etcd_cli(*command).code] == [0, 4]
    assert store.read_consistent().record("exact").text == EXACT.replace("big", "large")


def test_a_terminal_gets_the_same_value_without_control_characters(etcd_cli, store):
    text = '[\r"\x9b2J \u202e ü 😀"]'
    etcd_cli("record", "set", "odd", text)
    for flags in ([], ["--ascii"]):
        shown = etcd_cli("record", "show", "odd", "--value", *flags, terminal=True).out
        assert json.loads(shown) == json.loads(text)
        assert shown.replace("\n", "").isprintable()
        assert shown.isascii() == bool(flags)


@pytest.mark.long
def test_commands_that_change_nothing(etcd_cli, store):
    before = read_keys(store)
    for line, (code, message) in {
        "set limits 1": (2, "replaces the value"),
        "set limits 1 --dry-run": (0, "dry run"),
        "set limits 1 --if-version 0 --yes": (4, "does not exist"),
        "set limits 1 --db= --yes": (2, "--db is empty"),
        "set new 1 --db metrcs": (3, "did you mean 'metrics'"),
        f"set new 1 --if-version {2**64}": (2, "version"),
        "set new": (2, "missing"),
        "set new 1 --file x": (2, "twice"),
        "set new private": (2, "not JSON"),
        "set new -": (2, "not JSON"),
        "set new --file /dev/zero": (2, "64 KiB"),
        "set new --file /": (2, "cannot read"),
        "delete limits": (2, "11 bytes"),
        "delete limits --dry-run": (0, "dry run"),
        "delete limits --if-version 7 --yes": (4, "requires version 7"),
        "delete limts --yes": (3, "did you mean 'limits'"),
        "get limits": (2, "`etcdmeta record show limits`"),
    }.items():
        result = etcd_cli("record", *line.split())
        assert (result.code, message in result.err) == (code, True), (line, result.err)
        assert "private" not in result.out + result.err
    assert read_keys(store) == before


@pytest.mark.long
@on_real_etcd
def test_a_value_is_replaced_with_consent(etcd_cli, store):
    assert etcd_cli("record", "set", "limits", "1", terminal=True, stdin="y\n").code == 0
    assert etcd_cli("record", "set", "limits", "1").code == 0, "the same value needs none"
    assert etcd_cli("record", "set", "limits", "2", "--yes").code == 0
    assert store.read_consistent().record("limits").value == 2


@pytest.mark.parametrize("line", ["delete limits", "set limits 1"])
def test_consent_covers_only_the_version_in_the_question(etcd_cli, store, monkeypatch, line):
    monkeypatch.setattr(execute, "confirm", lambda *_: store.set_record("limits", "newer"))
    assert etcd_cli("record", *line.split()).code == 4
    assert store.read_consistent().record("limits").value == "newer"


@pytest.mark.long
@on_real_etcd
def test_a_text_that_is_not_json_can_be_listed_shown_and_deleted(etcd_cli, etcd_cluster, store):
    stored = pb.CustomRecord(text=b"=\x1b[2J\xff", version=1).SerializeToString()
    put_all(etcd_cluster.endpoints[0], store.keyspace, [(keys.custom(0, "broken"), stored)])
    for output in OUTPUT_FORMATS:
        listed = etcd_cli("record", "list", "-o", output)
        assert (listed.code, "broken" in listed.out, "\x1b" in listed.out) == (0, True, False), output
    shown = etcd_cli("record", "show", "broken")
    assert (shown.lines[-1], "not JSON" in shown.err) == (r"=\x1b[2J\xff", True)
    assert etcd_cli("record", "delete", "broken", "--yes").code == 0


def test_watch_and_history_name_records_without_values(etcd_cli, store):
    def change(session):
        session.store().set_record("limits", "private 3")
        session.store().set_record("limits", "private 4", database="metrics")
        session.store().create_database("other")
        session.store().delete_record("limits")

    with idle_steps(change):
        watched = etcd_cli("watch", "--kind", "record", "--timeout", "30m", "-o", "jsonl")
    assert [json.loads(line)["message"] for line in watched.lines] == [
        "custom record limits changed",
        "custom record metrics limits changed",
        "custom record limits removed",
    ]
    entries = etcd_cli("history", "--db", "metrics", "--command", "set record", "-o", "json").items
    assert [entry["summary"] for entry in entries] == [
        "changed custom record 'limits' of database 'metrics'",
        "created custom record 'limits' of database 'metrics'",
    ]
    assert "private" not in watched.out + etcd_cli("history", "-o", "json").out


def test_a_database_counts_its_records(etcd_cli, store):
    assert re.search(r"Custom records: +1\n", etcd_cli("db", "show", "metrics").out)
    assert etcd_cli("db", "list", "-o", "json").items[0]["customRecords"] == 1
    assert "1 custom record;" in etcd_cli("db", "drop", "metrics").err
    assert "1 custom record;" in etcd_cli("query", "DROP DATABASE metrics").err
