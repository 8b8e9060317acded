"""``etcdmeta help api``."""

from __future__ import annotations

import io
import pkgutil
import re
from functools import cache
from importlib import import_module
from pathlib import Path

import pytest

import etcdmeta
from etcdmeta import MetaStore, errors
from etcdmeta.api.offered import find_offered
from etcdmeta.api.reference import format_reference
from etcdmeta.cli.main import run
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.rpc.commands import COMMANDS
from etcdmeta.store.ownership_stream import OwnershipStream
from tests.docs.pages import CommandLine, find_blocks

find_offered_once = cache(find_offered)
"""Each command would search the same package again."""

INTERNAL_TYPES = {
    "AgentInfo", "AgentServer", "MutualTls", "OwnerCounts", "PolicyKey", "RawHeader", "RawKeyValue", "ShardIndex",
    "CertificateHolders", "DiskChecks", "NodeTokens", "PasswordChecks", "PortRules", "ShardStatuses", "SizeSums",
    "CopySize", "SizePage", "TimeRange",
}  # fmt: skip
"""A public signature names them, but programs do not need them."""


@pytest.fixture
def terminal(monkeypatch):
    monkeypatch.setattr("etcdmeta.cli.commands.help.find_offered", find_offered_once)
    monkeypatch.setenv("COLUMNS", "80")
    return CommandLine({"PAGER": "cat"})


@pytest.mark.long
def test_the_reference_has_every_method_of_the_store(terminal):
    shown = set(re.findall(r"^    (\w+)[(:]", terminal.run("etcdmeta help api MetaStore"), re.MULTILINE))
    missing = {name for name in dir(MetaStore) if not name.startswith("_")} - shown
    assert missing == set()


@pytest.mark.long
def test_the_whole_reference(terminal):
    text = terminal.run("etcdmeta help api etcdmeta")
    assert "api " in terminal.run("etcdmeta help")
    for exported_documented_or_returned in ("agent.Limits(", ".Copying(", ".page_routes(", ".ShardOwner(", ".AddNode("):
        assert exported_documented_or_returned in text
    assert "\n    node_id: int\n" in text
    assert [line for line in text.splitlines() if len(line) > 80 and len(line) - len(line.lstrip()) < 8] == []


def find_headings(text):
    return re.findall(r"^(?:class |async )?(etcdmeta\.[\w.]+)", text, re.MULTILINE)


@pytest.mark.long
def test_a_terminal_gets_a_short_overview_whose_names_and_commands_work(terminal):
    text = terminal.run("etcdmeta help api")
    assert len(text.splitlines()) < 50
    assert max(map(len, text.splitlines())) <= 80
    names = re.findall(r"^  ([\w.]+)  ", text, re.MULTILINE)
    commands = re.findall(r"^  (etcdmeta help .*)", text, re.MULTILINE)
    assert (len(names), len(commands)) == (31, 3)
    offered = find_offered_once()
    for name in names:
        typed = name.rpartition(".")[2] if name.startswith("etcdmeta.") else name
        typed = "reference.main" if typed == "main" else typed  # The command line has one, too.
        (heading,) = find_headings("\n".join(format_reference(offered, typed)))
        assert heading.endswith(name)
    for command in commands:
        assert find_headings(terminal.run(command)), command


@pytest.mark.long
def test_a_pipe_gets_the_overview_and_the_whole_reference(terminal):
    pipe = io.StringIO()
    assert run(CliSession({}, io.StringIO(), pipe, io.StringIO()), ["help", "api"]) == 0
    expected = terminal.run("etcdmeta help api") + "\n" + terminal.run("etcdmeta help api etcdmeta")
    assert pipe.getvalue().splitlines() == expected.splitlines()


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "shown", "only_named"),
    [
        ("node", r"etcdmeta\.node\..*", "etcdmeta.commands.node"),
        ("store", r"etcdmeta\.store\..*", "etcdmeta.Agent.store"),
        ("backup", r"etcdmeta\.admin\.backup", "etcdmeta.backup"),
        ("user", r".*\.user", "etcdmeta.commands.user"),
    ],
)
def test_other_meanings_of_a_name_are_only_named(terminal, name, shown, only_named):
    text = terminal.run(f"etcdmeta help api {name}")
    assert {bool(re.fullmatch(shown, path)) for path in find_headings(text)} == {True}
    command = f"etcdmeta help api {only_named}"
    assert f"  {command}\n" in text
    assert {path.startswith(only_named) for path in find_headings(terminal.run(command))} == {True}


@pytest.mark.long
def test_a_module_is_found_without_its_package(terminal):
    shown = find_headings(terminal.run("etcdmeta help api parquet"))
    assert "etcdmeta.reference.parquet.ParquetStorage" in shown


@pytest.mark.long
def test_an_inherited_member_is_shown_once(terminal):
    shown = find_headings(terminal.run("etcdmeta help api remedy"))
    assert [path for path in shown if ".errors." in path] == ["etcdmeta.errors.EtcdMetaError.remedy"]
    assert find_headings(terminal.run("etcdmeta help api NotFound.remedy")) == ["etcdmeta.errors.NotFound.remedy"]


def test_one_name(terminal):
    assert terminal.run("etcdmeta help api AgentConfig.join").splitlines() == [
        "etcdmeta.AgentConfig.join: tuple[str, ...]",
        "    Addresses of other agents.",
    ]
    assert "did you mean create_database?" in terminal.run("etcdmeta help api MetaStore.create_databse")
    assert terminal.exit_code == 3


@pytest.mark.long
def test_every_name_in_the_manual_or_a_signature_has_an_entry():
    package = Path(etcdmeta.__file__).parent
    manual = "\n".join(page.read_text() for page in package.glob("docs/*.md"))
    manual = re.sub(r"^\| gRPC \|.*", "", manual, flags=re.MULTILINE)  # Its methods are not names of Python.
    text = "\n".join(format_reference(find_offered_once(), width=9999))
    entries = re.findall(r"^(?:    )?(?:class |async )?([\w.]+)([(:].*| = .*|)$", text, re.MULTILINE)
    quoted = " ".join(re.findall(r"`(?!etcdmeta.agent.v1)([\w.=]+)(?:\([^`]*)?`", manual))
    used = set(re.findall(r"\b(?:[a-z]+_\w+|[A-Z][a-z]\w+)", quoted))
    used |= {name for _, rest in entries for name in re.findall(r"(?:: |-> |\| |\[)([A-Z][a-z]+[A-Z]\w+)", rest)}
    # gRPC's services, the inside of snapshots, pytest's fixtures, and the times that only these tests set
    hidden = re.compile(r"(_pb2|tables|persistentmap|plugin)[^/]*$|/(agent|copies|node)/times\.py$")
    sources = [path for path in package.rglob("*.py") if not hidden.search(path.as_posix())]
    definition = re.compile(r"^(?:class |def |async def |(?=\w+(?:: \w+)? = ))(\w+)", re.MULTILINE)
    defined = {name for path in sources for name in definition.findall(path.read_text())}
    assert {"AgentFence", "restore_backup", "AnyTime", "OnProgress"} <= used & defined
    assert (used & defined) - {part for path, _ in entries for part in path.split(".")} == INTERNAL_TYPES
    assert "AnyTime = datetime | int\n    A datetime with a time zone" in text


@pytest.mark.long
def test_a_name_is_found_as_a_program_spells_it(terminal):
    text = terminal.run("etcdmeta help api store.create_database")
    assert "etcdmeta.MetaStore.create_database" in find_headings(text)
    for wrong in ("Snapshot.create_database", "nowhere.MetaStore", "node."):
        terminal.run(f"etcdmeta help api {wrong}")
        assert terminal.exit_code == 3


@pytest.mark.long
def test_a_class_has_the_text_of_a_private_base_to_which_it_refers(terminal):
    assert "\n    BaseStorage: " in terminal.run("etcdmeta help api ShardStorage")


@pytest.mark.long
def test_the_whole_reference_begins_with_what_a_builder_needs(terminal):
    most_needed = re.findall(r"^  (etcdmeta\.[\w.]+)  ", terminal.run("etcdmeta help api"), re.MULTILINE)
    assert find_headings(terminal.run("etcdmeta help api etcdmeta"))[: len(most_needed)] == most_needed


@pytest.mark.long
def test_the_reference_leaves_out_members_that_the_list_calls_private(terminal):
    shown = re.findall(r"^    (\w+)", terminal.run("etcdmeta help api OwnershipStream"), re.MULTILINE)
    assert {name for name in shown if hasattr(OwnershipStream(1), name)} == {"closed", "poll", "wait", "close"}


@pytest.mark.long
def test_the_list_of_public_names_has_what_packages_export_and_examples_import():
    """Add the name to etcdmeta/api/public_names.toml, or keep it out of ``__all__`` and the manual."""
    subpackages = [found.name for found in pkgutil.iter_modules(etcdmeta.__path__, "etcdmeta.") if found.ispkg]
    packages = [import_module(name) for name in ("etcdmeta", *subpackages)]
    used = {f"{package.__name__}.{name}" for package in packages for name in getattr(package, "__all__", ())}
    for block in find_blocks("python"):
        for module, names in re.findall(r"^from (etcdmeta[\w.]*) import (\([^)]*\)|[\w, ]+)", block.text, re.MULTILINE):
            used |= {f"{module}.{name}" for name in re.findall(r"(\w+)(?: as \w+)?", names)}
    used |= {f"etcdmeta.errors.{name}" for name, value in vars(errors).items() if hasattr(value, "reason")}
    used |= {f"{command.__module__}.{command.__name__}" for command in COMMANDS.values()}
    modules = {"etcdmeta.errors", *subpackages}
    assert used - modules - find_offered_once().keys() == set()
