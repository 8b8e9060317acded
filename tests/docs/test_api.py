"""``etcdmeta help api``."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import etcdmeta
from etcdmeta import MetaStore
from etcdmeta._compat.tables import MEMBERS, NAMES
from etcdmeta.api.offered import find_offered
from etcdmeta.api.reference import format_reference
from tests.docs.pages import CommandLine


@pytest.fixture
def terminal(monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    return CommandLine({"PAGER": "cat"})


@pytest.mark.long
def test_the_reference_has_every_method_of_the_store_but_no_old_one(terminal):
    shown = set(re.findall(r"^    (\w+)[(:]", terminal.run("etcdmeta help api MetaStore"), re.MULTILINE))
    missing = {name for name in dir(MetaStore) if not name.startswith("_")} - shown
    assert missing == MEMBERS["store.metastore:MetaStore"].keys()


@pytest.mark.long
def test_the_whole_reference(terminal):
    text = terminal.run("etcdmeta help api")
    assert "api " in terminal.run("etcdmeta help")
    for exported_documented_or_returned in ("agent.Limits(", ".Copying(", ".page_routes(", ".ShardOwner(", ".AddNode("):
        assert exported_documented_or_returned in text
    assert "\n    node_id: int\n" in text
    assert [line for line in text.splitlines() if len(line) > 80 and len(line) - len(line.lstrip()) < 8] == []


def test_one_name(terminal):
    assert terminal.run("etcdmeta help api AgentConfig.join").splitlines() == [
        "etcdmeta.agent.AgentConfig.join: tuple[str, ...]",
        "    Addresses of other agents.",
    ]
    assert "did you mean create_database?" in terminal.run("etcdmeta help api MetaStore.create_databse")
    assert terminal.exit_code == 3


@pytest.mark.long
def test_every_name_in_the_manual_a_signature_or_a_warning_has_an_entry():
    package = Path(etcdmeta.__file__).parent
    manual = "\n".join(page.read_text() for page in package.glob("docs/*.md"))
    text = "\n".join(format_reference(find_offered(manual), width=9999))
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
    used |= {re.split("[.:]", new if isinstance(new, str) else new[1])[-1] for new in NAMES.values()}
    assert (used & defined) - {part for path, _ in entries for part in path.split(".")} == set()
    assert "AnyTime = datetime | int\n    A datetime with a time zone" in text
