"""Names that a spreadsheet, a terminal or a shell would interpret."""

import csv
import io
import json
import os
import re
import subprocess

import pytest
import yaml

from etcdmeta.quoting import quote_path
from etcdmeta.report.printed_commands import add_connection_flags
from tests.cli.test_input_files import DOCUMENT

ODD = "one\nline two\x1b[2J\x9b2J\r\x07"


def split_like_a_shell(line):
    return os.fsdecode(subprocess.check_output(["bash", "-c", f"printf '%s\\0' {line}"])).split("\0")[:-1]


def test_names_are_no_formulas(etcd_cli):
    names = ["=1+1", "+1", "-1", "@A1", " =1"]
    etcd_cli("node", "join", "a:1")
    for name in names:
        etcd_cli("db", "create", "--", name)
    assert [item["name"] for item in etcd_cli("db", "list", "-o", "json").items] == names
    assert etcd_cli("db", "list", "-o", "name").lines == names
    for command in (["db", "list"], ["query", "SHOW DATABASES"]):
        for output, delimiter in (("csv", ","), ("tsv", "\t")):
            for flags, prefix in (([], "'"), (["--raw"], "")):
                rows = csv.DictReader(etcd_cli(*command, "-o", output, *flags).lines, delimiter=delimiter)
                assert [row["name"] for row in rows] == [prefix + name for name in names]


def test_no_output_passes_control_characters(etcd_cli, tmp_path):
    document = json.loads(re.sub(r'"(m|p|a:1)"', lambda _: json.dumps(ODD), DOCUMENT))
    document["nodes"][0]["labels"] = {"zone": ODD}
    document["nodes"][1]["state"] = ODD
    document["users"] = [{"id": "1", "name": ODD, "hash": "", "grants": [{"database": ODD, "privilege": ODD}]}]
    database = document["databases"][0]
    database["queries"] = [{"name": ODD, "query": ODD}]
    database["policies"][0]["subscriptions"] = [{"name": ODD, "mode": ODD, "destinations": [ODD]}]
    database["policies"][0]["groups"][0]["shards"][0]["owners"][0] |= {"status": "failed", "reason": ODD}
    (tmp_path / ODD).write_text(json.dumps(document))
    commands = [["import", str(tmp_path / ODD), "--yes"], ["db", "show", ODD], ["db", "drop", ODD]]
    commands += [["db", "drop", ODD, "--dry-run"], ["user", "grants", ODD]]
    commands += [[noun, "list"] for noun in ("node", "rp", "group", "cq", "sub", "user")]
    commands += [["shard", verb, "6"] for verb in ("status", "show", "explain", "map", "timeline")]
    commands += map(str.split, ["node show 1", "group show 5", "history", "health", "check", "export -"])
    for output in ("table", "wide", "json", "jsonl", "yaml", "tsv", "name"):
        commands += [["db", "list", "-o", output], ["query", "SHOW DATABASES", "-o", output]]
    printed = {tuple(command): (result := etcd_cli(*command)).out + result.err for command in commands}
    assert "one" in printed["db", "list", "-o", "name"], printed[tuple(commands[0])][-300:]
    leak = re.compile(r".*(?:[\x1b\x9b\r\x07]|\bone\n|unexpected error)")
    assert not [(command[:2], found[0]) for command, text in printed.items() if (found := leak.search(text))]
    assert json.loads(printed["db", "list", "-o", "jsonl"])["name"] == ODD
    assert yaml.safe_load(printed["db", "list", "-o", "yaml"])["items"][0]["name"] == ODD
    (row,) = csv.DictReader(io.StringIO(etcd_cli("db", "list", "-o", "csv").out))
    assert row["name"] == "one\nline two\\x1b[2J\\x9b2J\\r\\x07"
    assert etcd_cli("db", "list", "-o", "name", "--raw").out == ODD + "\n"
    assert "\x1b" not in etcd_cli("db", "list", "-o", "name", "--raw", terminal=True).out


def test_printed_commands_work_for_any_name(etcd_cli, etcd_prefix):
    etcd_cli("node", "join", "a:1")
    for name in ("--help", "a`b` ü", "it's $HOME # --cluster *"):
        etcd_cli("db", "create", "--", name)
        refusal = etcd_cli("--cluster", etcd_prefix, "rp", "set-default", "--", f'"{name}".none')
        words = split_like_a_shell(re.search("`etcdmeta ([^`]*)`", refusal.err)[1])
        assert etcd_cli("-o", "json", *words, env={"ETCDMETA_CLUSTER": "other"}).items[0]["database"] == name


@pytest.mark.parametrize("path", ["my file", "-x", "~", "=a", "a'`b`", "a\n1\udcff"])
def test_printed_paths(path):
    assert split_like_a_shell(quote_path(path)) == ["./-x" if path == "-x" else path]


@pytest.mark.parametrize("path", ["no-break\xa0space", "latin-1 \udce4"])
def test_printed_commands_keep_a_flag_with_any_path(path):
    command = add_connection_flags("etcdmeta health", {"config": path})
    assert split_like_a_shell(command) == ["etcdmeta", "--config", path, "health"]
