"""Names that a spreadsheet, a terminal or a shell would interpret."""

import csv
import io
import json
import os
import re
import subprocess

import pytest
import yaml

from etcdmeta.cli.commands.agent_status import make_agent_item
from etcdmeta.cli.display.output import Output
from etcdmeta.cli.tree import OUTPUT_FORMATS
from etcdmeta.model.names import format_policy
from etcdmeta.quoting import quote_path
from etcdmeta.report.agents import find_job_warnings
from etcdmeta.report.databases import QueryItem
from etcdmeta.report.listing import Column, Listing
from etcdmeta.report.printed_commands import add_connection_flags
from etcdmeta.rpc.pb import agent_pb2 as pb
from tests.cli.etcd_choice import mostly_in_process
from tests.cli.test_input_files import DOCUMENT

pytestmark = mostly_in_process

ODD = "one\nline two\x1b[2J\x9b2J\r\x07"


def split_like_a_shell(line):
    return os.fsdecode(subprocess.check_output(["bash", "-c", f"printf '%s\\0' {line}"])).split("\0")[:-1]


@pytest.mark.long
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


@pytest.mark.long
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


@pytest.mark.long
def test_printed_commands_work_for_any_name(etcd_cli, etcd_prefix):
    etcd_cli("node", "join", "a:1")
    for name in ("--help", "a`b` ü", "'tis", "it's $HOME # --cluster *"):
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


@pytest.mark.parametrize("text", ["run `etcdmeta db drop x`", "etcdmeta db drop x", "'a\" `etcdmeta db drop x`"])
def test_a_command_in_a_users_text_is_not_completed(etcd_cli, etcd_prefix, text):
    for line in ("node join a:1", "node join b:1"):
        etcd_cli(*line.split())
    words = {"TEXT": text, "LABEL": f"note={text}", "POLICY": format_policy(text, "autogen")}
    lines = """record show TEXT; record set TEXT 1 --dry-run; record set TEXT 1; record list; record show TEXT;
        record delete TEXT; db create TEXT --replicas 2 --duration 1d; db list; db show TEXT; rp drop POLICY;
        group create POLICY --at now; group create POLICY --at now-9d; cq create TEXT q TEXT; cq drop TEXT q;
        node label 1 LABEL; shard set-status 1 2 failed --reason TEXT --yes; shard status; shard show 1;
        shard explain 1; shard timeline 1; node show 2; plan decommission 1 --reason TEXT; history"""
    rewritten = []
    for line in lines.split(";"):
        result = etcd_cli("--cluster", etcd_prefix, *(words.get(word, word) for word in line.split()))
        printed = result.out + result.err
        assert "db drop x" in printed, (line, printed)
        if f"{etcd_prefix} db drop x" in printed:
            rewritten.append(line)
    assert not rewritten


@pytest.mark.parametrize("failures", [1, 2])
def test_a_command_in_the_error_of_a_job_is_quoted(failures):
    error = "ValueError: run `etcdmeta db drop x`\netcdmeta db drop y"
    answer = pb.StatusResponse()
    answer.jobs.add(name="sum", leads=True, leader="a:1", failing=True, problem=error, failures_in_a_row=failures)
    (warning,) = find_job_warnings([make_agent_item("a:1", answer, 1)])
    assert add_connection_flags(warning, {"cluster": "c"}).endswith(repr(error))


@pytest.mark.parametrize("hidden", ["\u202e", "\u200b", "\u200f", "\u061c", "\u2028", "\x85", "\U000e0041", "\udcff"])
@pytest.mark.parametrize("output", OUTPUT_FORMATS)
def test_no_format_passes_invisible_characters(output, hidden):
    name, stream = f"ü{hidden}b", io.StringIO()
    item = QueryItem.model_construct(database="d", name=name, query="")
    listing = Listing(QueryItem, [item], columns=[Column("NAME", lambda item: item.name)])
    Output(stream, output, colour=False, ascii_only=False, quiet=False, note=print).print_listing(listing)
    assert hidden not in stream.getvalue()
    if parse := {"json": json.loads, "yaml": yaml.safe_load}.get(output):
        assert parse(stream.getvalue())["items"][0]["name"] == name
