"""``etcdmeta help api``."""

from __future__ import annotations

import re

import pytest

from etcdmeta import MetaStore
from etcdmeta._compat.tables import MEMBERS
from tests.docs.pages import CommandLine


@pytest.fixture
def terminal(monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    return CommandLine({"PAGER": "cat"})


def test_the_reference_has_every_method_of_the_store_but_no_old_one(terminal):
    shown = set(re.findall(r"^    (\w+)[(:]", terminal.run("etcdmeta help api MetaStore"), re.MULTILINE))
    missing = {name for name in dir(MetaStore) if not name.startswith("_")} - shown
    assert missing == MEMBERS["store.metastore:MetaStore"].keys()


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
