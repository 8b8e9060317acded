"""The page of guarantees: each one names the tests that prove it, and these tests exist."""

from __future__ import annotations

import ast
import re

import pytest

from etcdmeta.copies.copying import DEFAULT_GRACE_SECONDS
from etcdmeta.model.durations import SECOND
from etcdmeta.store.commit_requests import MAX_BATCH_REQUESTS
from etcdmeta.store.commit_thread import LEDGER_RETENTION_NS
from etcdmeta.store.outcome_resolver import RESOLUTION_GRACE_SECONDS
from tests.docs.pages import ROOT
from tests.sizes import ONLY_AT_NIGHT

TEXT = (ROOT / "etcdmeta" / "docs" / "guarantees.md").read_text(encoding="utf-8")
GUARANTEES = dict(re.findall(r"^### ([^\n]+)\n(.*?)(?=^##|\Z)", TEXT, re.MULTILINE | re.DOTALL))
"""The text of each guarantee, by its heading."""
DAY_SECONDS = 24 * 3600


def test_each_group_has_guarantees() -> None:
    """Other pages link to these headings."""
    groups = dict(re.findall(r"^## ([^\n]+)\n(.*?)(?=^## |\Z)", TEXT, re.MULTILINE | re.DOTALL))
    assert [heading for heading, text in groups.items() if "\n### " in text] == [
        "Reading metadata",
        "Changing metadata",
        "While etcd is unreachable",
        "When etcd loses data",
        "Points",
        "Damaged copies",
        "Moving shards and deleting files",
    ]


@pytest.mark.parametrize("heading", GUARANTEES)
def test_each_guarantee_names_a_test(heading: str) -> None:
    assert re.search(r"^- `tests/[\w/]+/test_\w+\.py::test_\w+`", GUARANTEES[heading], re.MULTILINE)


def test_each_named_test_exists() -> None:
    missing = []
    for path, name in re.findall(r"([^\s`]+)::([^\s`]+)", TEXT):
        file = ROOT / path
        module = ast.parse(file.read_text(encoding="utf-8") if file.is_file() else "")
        functions = {node.name for node in module.body if isinstance(node, ast.FunctionDef)}
        if not name.startswith("test_") or name not in functions:
            missing.append(f"{path}::{name}")
    assert missing == []


def test_each_named_test_runs_in_ci(pytestconfig) -> None:
    """This sees the files that the run has collected, which in `scripts/test` are all."""
    named = set(re.findall(r"[^\s`]+::[^\s`]+", TEXT))
    assert named & pytestconfig.stash[ONLY_AT_NIGHT] == set()


def test_the_figures_match_the_code() -> None:
    assert set(re.findall(r"at most (\S+) s after its timeout", TEXT)) == {f"{RESOLUTION_GRACE_SECONDS:g}"}
    assert f"valid for {LEDGER_RETENTION_NS // SECOND // DAY_SECONDS} days" in TEXT
    assert f"up to {MAX_BATCH_REQUESTS} calls at a time" in TEXT
    assert "a day by default" in (ROOT / "etcdmeta" / "docs" / "copies.md").read_text()
    assert DEFAULT_GRACE_SECONDS == DAY_SECONDS
