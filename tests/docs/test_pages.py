"""The documentation is true: its examples run, what it names exists, its tables match the code.

``ETCDMETA_DOCS=write`` replaces the output in console blocks by what the commands print now: look at the diff.
"""

from __future__ import annotations

import builtins
import os
import re
import subprocess
import sys
import tomllib
from contextlib import ExitStack
from functools import cache
from pathlib import Path

import pytest
from google.rpc import error_details_pb2

from etcdmeta import MetaStore, admin, testing
from etcdmeta.api.offered import read_public_names
from etcdmeta.cli.runtime import exit_codes
from etcdmeta.cli.runtime.app import PROGRAM, make_root_command
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.cli.runtime.settings import CliSettings
from etcdmeta.embedded import Cluster
from etcdmeta.embedded.ports import PortLease
from etcdmeta.influxdb.pb import meta_pb2
from etcdmeta.report.printed_commands import has_command
from etcdmeta.report.trouble_kinds import Severity, TroubleKind
from etcdmeta.report.verdicts import Trouble
from etcdmeta.rpc import commands as rpc_commands
from etcdmeta.rpc.pb import agent_pb2, node_pb2
from etcdmeta.testing import plugin
from tests.alerts.promtool import ALERTS
from tests.cli.small_cluster import simulated_copies, small_cluster
from tests.docs import reference
from tests.docs.pages import (
    COLUMNS,
    DUCKDB_PAGE,
    PAGES,
    README,
    ROOT,
    Block,
    CommandLine,
    find_blocks,
    is_standalone,
    matches,
    needs_running_cluster,
    normalize,
    read_blocks,
    read_log_store,
    read_program,
    read_steps,
)
from tests.docs.reference import NOT_RUN, example_commands, find_commands, parse
from tests.sizes import soak

PROGRAMS = [read_program(DUCKDB_PAGE), *(block for block in find_blocks("python") if block.page != DUCKDB_PAGE)]


def page(name: str) -> Path:
    return ROOT / "etcdmeta" / "docs" / f"{name}.md"


def find_table(text: str, heading: str) -> list[list[str]]:
    """The cells of the first table below a heading, without its head."""
    rows = re.search(r"(?:^\|.*\n)+", text[text.index(heading) :], re.MULTILINE)
    assert rows is not None, heading
    return [re.split(r"\s*\|\s*", row)[1:-1] for row in rows[0].splitlines()[2:]]


# --- examples


@pytest.mark.long
@pytest.mark.parametrize("block", [block for block in PROGRAMS if is_standalone(block)], ids=lambda block: block.name)
def test_python_examples_run(block: Block, etcd_cluster: Cluster, etcd_prefix: str, tmp_path, monkeypatch) -> None:
    if block.page == page("storage"):  # its node creates a folder
        monkeypatch.chdir(tmp_path)
    text = block.text.replace("localhost:2379", ",".join(etcd_cluster.endpoints))
    text = re.sub('"prod"|"example"', f'"{etcd_prefix}"', text)
    # tests/nodetest runs the example that is a server.
    name = "server" if "main(MyStorage" in text else "__main__"
    with ExitStack() as stack:
        for address in re.findall(r"127\.0\.0\.1:[1-9]\d+", block.text):
            lease = PortLease("127.0.0.1", 1)
            stack.callback(lease.release)
            text = text.replace(address, f"127.0.0.1:{lease.ports[0]}")
        if needs_running_cluster(block):
            stack.enter_context(simulated_copies(stack.enter_context(small_cluster(None, etcd_cluster, etcd_prefix))))
        exec(compile("\n" * (block.line - 1) + text, str(block.page), "exec"), {"__name__": name})


@pytest.mark.long
@pytest.mark.parametrize("on_etcd", [False, True], ids=["local", "etcd"])
def test_the_examples_of_a_store_print_what_the_page_says(on_etcd: bool, etcd_cluster, etcd_prefix, capsys) -> None:
    blocks = list(read_blocks(page("embedding")))
    for program, output in zip(blocks[::2], blocks[1::2], strict=True):
        address = f'"{",".join(etcd_cluster.endpoints)}", cluster="{etcd_prefix}-{program.line}", timeout=60'
        exec(program.text.replace('"local://"', address) if on_etcd else program.text, {})
        assert capsys.readouterr().out == output.text, program.name


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.timeout(600)  # without mypy's cache, it checks the whole package
def test_python_examples_pass_the_type_checker(tmp_path: Path) -> None:
    files, names = [], {block: name for name, block in read_log_store().items()}
    for block in PROGRAMS:
        files.append(tmp_path / names.get(block, f"{block.page.stem}_{block.line}.py"))
        files[-1].write_text("\n" * (block.line - 1) + block.text)
    command = [sys.executable, "-m", "mypy", "--strict", *files]
    checked = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert checked.returncode == 0, checked.stdout + checked.stderr


@pytest.mark.parametrize("path", [path for path in PAGES if "```console\n" in path.read_text()], ids=lambda p: p.stem)
def test_console_examples_print_what_the_page_says(path: Path, command_line: CommandLine) -> None:
    """All blocks of a page are one session on a new cluster."""
    text = path.read_text()
    for block in read_blocks(path):
        if block.language != "console":
            continue
        written = ""
        for command, output in read_steps(block):
            printed = command_line.run(command)
            fits = matches(normalize(output), normalize(printed))
            written += f"$ {command}\n{output if fits else printed.rstrip() + chr(10)}"
            assert fits or os.environ.get("ETCDMETA_DOCS") == "write", f"{block.name}\n$ {command}\n{printed}"
        text = text.replace(block.text, written)
    if os.environ.get("ETCDMETA_DOCS") == "write":
        path.write_text(text)


@pytest.mark.parametrize(
    ("expected", "printed", "fits"),
    [
        ("a\nb", "a\nb", True),
        ("a\n…\nc", "a\nb\nb\nc", True),
        ("a\n…", "a", True),
        ("a\nb", "a", False),
        ("a\n…\nc", "a\nb", False),
        ("made 2026-11-23T10:00:00Z, generation 1", "made 2031-01-01T00:00:00.5Z, generation 1", True),
        ("generation 1", "generation 2", False),
    ],
)
def test_comparison_of_output(expected: str, printed: str, fits: bool) -> None:
    assert matches(normalize(expected), normalize(printed)) is fits


# --- commands


@pytest.mark.long
def test_each_command_has_an_example_that_runs(command_line: CommandLine) -> None:
    for line in example_commands():
        if parse(line)[0] not in NOT_RUN:
            printed = command_line.run(line)
            degraded = re.search("shard status|plan verify", line)
            assert command_line.exit_code in ({0, 10} if degraded else {0}), f"$ {line}\n{printed}"
            if not re.search("-o wide|etcdmeta (check|completion|help)", line):
                rows = printed.splitlines()
                assert [row for row in rows if len(row) > COLUMNS and not has_command(row)] == [], line
    assert {parse(line)[0] for line in example_commands()} == set(find_commands())


@pytest.mark.long
@pytest.mark.parametrize("width", [80, soak(200)])
def test_help_fits_the_terminal(width: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", str(width))
    for path in page("agents").parent.glob("*.md"):
        rows = CommandLine({"PAGER": "cat"}).run(f"etcdmeta help {path.stem}").splitlines()
        code = {line for block in read_blocks(path) for line in block.text.splitlines()}
        assert code <= set(rows), "code can be pasted"
        assert [row for row in rows if len(row) > width and row not in code] == []
        assert "".join(rows).count("…") == path.read_text().count("…"), "nothing is cut"


def test_help_turns_a_link_into_the_command_that_shows_the_page() -> None:
    shown = " ".join(CommandLine({"PAGER": "cat"}).run("etcdmeta help tutorial").split())
    assert "How it works (etcdmeta help how-it-works)" in shown


def test_help_shows_the_text_of_a_link_within_the_page_without_its_anchor() -> None:
    shown = " ".join(CommandLine({"PAGER": "cat"}).run("etcdmeta help guarantees").split())
    assert "A method that commits several steps has the whole timeout" in shown
    assert "the table of faults (tests/README.md in the repository)" in shown
    assert re.findall(r"\S*#[a-z]\S*", shown) == []


def test_help_puts_the_title_of_a_section_into_quotes() -> None:
    shown = " ".join(CommandLine({"PAGER": "cat"}).run("etcdmeta help guarantees").split())
    assert '"While etcd is unreachable" (etcdmeta help embedding) lists which error' in shown
    assert "heals it (etcdmeta help storage)" in shown


def test_help_does_not_break_options() -> None:
    assert re.findall(r".*(?:[a-z]-|\[default:)$", page("commands").read_text(), re.MULTILINE) == []


def find_command_lines() -> list[str]:
    """Those that no other test runs: in the text, and in blocks."""
    lines = [line for block in find_blocks("sh") for line in block.text.replace("\\\n", "").splitlines()]
    lines = [re.split(" [|>] ", line)[0].removesuffix(" &") for line in lines]
    lines += [line[2:] for block in find_blocks("text") for line in block.text.splitlines() if line.startswith("$ ")]
    for path in PAGES:
        written, _, _generated = path.read_text().partition(reference.MARKER)
        lines += re.findall(r"`(etcdmeta [^`…]+)`", written)
    return [line for line in lines if line.startswith("etcdmeta ") and line != "etcdmeta --help"]


def test_command_lines_are_valid() -> None:
    with make_root_command().make_context(PROGRAM, [], resilient_parsing=True) as parent:
        for line in dict.fromkeys(find_command_lines()):
            name, arguments = parse(line)
            assert name in find_commands(), line
            parent.obj = CliSession({})
            try:
                # A command without arguments is only mentioned: those that it needs may be missing.
                find_commands()[name].make_context(
                    name, list(arguments), parent=parent, resilient_parsing=not arguments
                )
            except Exception as error:
                error.add_note(line)
                raise


def test_the_command_reference_is_up_to_date() -> None:
    assert page("commands").read_text() == reference.write_reference(), "run scripts/gen-command-docs"


def test_influxdb_commands_have_a_counterpart() -> None:
    for row in find_table(page("influxdb").read_text(), "## Commands"):
        for name in re.findall(r"`([^`]+)`", row[1]):
            if not name.startswith("-"):
                assert parse(f"{PROGRAM} {name}")[0] in find_commands(), row


# --- names


def test_named_files_exist() -> None:
    for path in PAGES:
        text = path.read_text()
        names = re.findall(r"`((?:scripts|tests|etcdmeta|schemas|\.ci)/[\w./-]+)", text)
        names += re.findall(r"^(scripts/\S+)", text, re.MULTILINE)
        for name in names:
            assert (ROOT / name).exists(), f"{path.name}: {name}"
        for link in re.findall(r"\]\(([^)#]+)(?:#[^)]*)?\)", text):
            assert "://" in link or (path.parent / link).exists(), f"{path.name}: {link}"


@cache
def find_anchors(path: Path) -> set[str]:
    text = path.read_text()
    headings = re.findall(r"^#+ (.*)", text, re.MULTILINE)
    anchors = {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}
    return anchors | set(re.findall(r'<a id="([^"]+)">', text))


def test_links_lead_to_a_heading() -> None:
    for path in PAGES:
        for name, anchor in re.findall(r"\]\(([^):#]*)#([^)]+)\)", path.read_text()):
            assert anchor in find_anchors(path.parent / name if name else path), f"{path.name}: {name}#{anchor}"


def test_the_architecture_page_names_what_exists() -> None:
    package = ROOT / "etcdmeta"
    text = (package / "README.md").read_text()
    files = re.findall(r"`([a-z_]+(?:/[a-z_]+)+\.py)`", text)
    assert len(files) > 20
    code = "".join(file.read_text() for file in package.rglob("*.py"))
    for name in files:
        assert ((ROOT if name.startswith("tests/") else package) / name).exists(), name
    defined = set(re.findall(r"\n(?:class )?(\w+)", code))
    for name in re.findall(r"`([A-Z]\w+)(?:\.\w+)?`", text):
        assert name in defined
    for method in re.findall(r"`[A-Z]\w+\.(\w+)`", text):
        assert f"def {method}(" in code, method


def test_the_architecture_page_begins_with_the_part_of_each_package() -> None:
    package = ROOT / "etcdmeta"
    opening, _, _ = (package / "README.md").read_text().partition("\n## ")
    packages = {file.parent.name for file in package.glob("[a-z]*/__init__.py")}
    assert packages - set(re.findall(r"`(\w+)`", opening)) == set()


def test_invariants_and_failure_modes_in_the_code_are_in_the_protocol() -> None:
    defined = set(re.findall(r'<a id="([IF]\d+)">', (ROOT / "schemas" / "README.md").read_text()))
    for file in [*(ROOT / "etcdmeta").rglob("*.py"), *(ROOT / "tests").rglob("*.py")]:
        if "/pb/" not in str(file):
            text = file.read_text()
            mentioned = set(re.findall(r"(?:invariants?|failure modes?) ([IF]\d+)\b", text))
            assert mentioned <= defined, f"{file}: {mentioned - defined}"


def test_named_parts_of_the_library_exist() -> None:
    calls = {*agent_pb2.DESCRIPTOR.services_by_name["Metadata"].methods_by_name}
    calls |= {*node_pb2.DESCRIPTOR.services_by_name["DataNode"].methods_by_name}
    calls |= {command.__name__ for command in rpc_commands.COMMANDS.values()}
    known = calls | ALERTS | {path.rpartition(".")[2] for path in read_public_names().paths}
    known |= {*meta_pb2.ShardInfo.DESCRIPTOR.fields_by_name}
    for path in [ROOT / "README.md", *(ROOT / "etcdmeta" / "docs").glob("*.md")]:
        text = path.read_text()
        for name in re.findall(r"`store\.(\w+)", text):
            assert hasattr(MetaStore, name), name
        for name in re.findall(r"`admin\.(\w+)", text):
            assert hasattr(admin, name), name
        for name in re.findall(r"`((?:etcd|meta|proxy|local)_\w+)`", text):
            assert hasattr(plugin, name) or hasattr(testing, name), name
        for name in re.findall(r"`([A-Z][a-z]\w+)`", text):
            assert name in known or hasattr(builtins, name) or hasattr(error_details_pb2, name), f"{path.name}: {name}"


# --- tables


def test_exit_codes_match_the_code() -> None:
    rows = find_table(page("commands").read_text(), "## Exit codes")
    documented = {int(code): set(re.findall(r"`(\w+)`", names)) for code, _, names in rows}
    without_error = (
        0,
        exit_codes.PARTLY_DONE,
        exit_codes.DEGRADED,
        exit_codes.UNAVAILABLE,
        exit_codes.UNKNOWN,
        exit_codes.INTERRUPTED,
    )
    actual: dict[int, set[str]] = {code: set() for code in without_error}
    for kind, code in exit_codes.ERROR_EXIT_CODES:
        actual.setdefault(code, set()).add(kind.__name__)
    assert documented == actual


def test_kinds_of_problems_match_the_code() -> None:
    text = page("commands").read_text()
    documented = [
        (name, severity, bool(mark))
        for severity, _, kinds in find_table(text, "### Kinds of problems")
        for name, mark in re.findall(r"`([\w-]+)`(¹?)", kinds)
    ]
    only_in_prometheus = {"no-metrics", "agent-without-data", "agent-problem", "disk-filling", "agent-note"}
    shown = [kind for kind in TroubleKind if str(kind) not in only_in_prometheus]
    assert sorted(documented) == sorted((str(kind), kind.severity, kind.always_counts) for kind in shown)

    verdicts = {kind.severity: Trouble(kind, "").verdict for kind in shown}
    assert [(row[0], row[2]) for row in find_table(text, "## Verdicts")] == [
        (severity, f"`{verdicts[severity].upper()}`, {exit_codes.find_verdict_exit_code(verdicts[severity])}")
        for severity in Severity
    ]


def test_settings_match_the_code() -> None:
    rows = {row[0]: row for row in find_table(page("commands").read_text(), "## Configuration")}
    assert set(rows) == {*(setting.name for setting in CliSettings({"config": "/dev/null"}, {})), "password"}
    for name, (_, flag, variables, _) in rows.items():
        for variable in re.findall(r"`(\w+)`", variables) if name != "password" else ():
            both = {variable, variable.replace("CERT", "KEY"), variable.replace("KEY", "CERT")}  # one needs the other
            value = {"output": "json", "log-format": "json", "no-sync": "true"}.get(name, "x")
            assert CliSettings({}, dict.fromkeys(both, value))[name].source == variable
        if flag.startswith("`--"):
            assert flag.strip("`") == f"--{name}"


def test_the_configuration_file_is_valid(tmp_path: Path) -> None:
    (block,) = find_blocks("toml")
    file = tmp_path / "config.toml"
    file.write_text(block.text)
    for context in tomllib.loads(block.text)["contexts"]:
        assert CliSettings({"config": str(file), "context": context}, {}).file.context.value == context


@pytest.mark.parametrize(
    ("fact", "home"),
    [
        (r"\b0\.[1-6]\.0\b|(?:[Rr]eleases?|[Vv]ersions?|etcdmeta|[Aa]gents of) (?:up to )?0\.[1-6]\b", "changes"),
        (r"100,000 ids", "recovery"),
        (r"3\.5\.37", "production"),
    ],
    ids=["older releases", "the margin of ids", "the recommended versions of etcd"],
)
def test_a_fact_that_changes_stands_in_one_page(fact: str, home: str) -> None:
    def prose(path: Path) -> str:
        return re.sub(r"(?ms)^```.*?^```$", "", path.read_text())

    assert [path for path in PAGES if re.search(fact, prose(path))] == [page(home)]


def test_the_help_has_no_raw_forms() -> None:
    """Those of typer are ``[[ID]...]...``, ``{NAME}``, ``<list[int]>`` and ``x>=1``."""
    helps = page("commands").read_text().partition(reference.MARKER)[2]
    assert re.findall(r"\[\[|\.\.\.[]}]\.\.\.|^Usage: .*\{|<[\w[]|x[<>]=", helps, re.MULTILINE) == []
    assert "Usage: etcdmeta shard status [OPTIONS] [ID...]\n" in helps
    assert "Usage: etcdmeta node label [OPTIONS] NODE LABEL...\n" in helps
    assert "--sort health|size " in helps


def test_the_help_of_accept_restore_names_the_way_that_loses_nothing(capsys: pytest.CaptureFixture[str]) -> None:
    CommandLine({}).run("etcdmeta cluster accept-restore --help")
    assert "`etcdmeta cluster recover`" in capsys.readouterr().out


def test_the_readme_is_short() -> None:
    """It is read by people who have not decided yet."""
    assert len(README.read_text().split()) <= 1300
