"""The stable formats of `shard status`."""

from __future__ import annotations

import csv
import io
import json
from collections import Counter
from typing import Any

import pytest

from etcdmeta.cli.commands.shard import format_shard_details
from etcdmeta.cli.display.output import Output
from etcdmeta.model.moves import move_state
from etcdmeta.report.listing import make_envelope
from etcdmeta.report.shard_json import ShardStatusChangeItem, ShardStatusItem, make_status_listing
from etcdmeta.report.shard_status import ShardFilter, StatusView, evaluate_shards
from tests.cli.conftest import validate
from tests.report.plan_snapshots import plan_with_all_move_states
from tests.report.snapshots import NOW, SNAPSHOT_INFO, contract_example


def view(**wanted: Any) -> StatusView:
    return evaluate_shards(contract_example().snapshot(), SNAPSHOT_INFO, ShardFilter(**wanted), now=NOW)


def render(kind: str, **wanted: Any) -> str:
    stream = io.StringIO()
    output = Output(stream, format=kind, colour=False, ascii_only=False, quiet=False, note=print)
    shown = view(**wanted)
    output.print_listing(make_status_listing(shown), shown.snapshot_info)
    return stream.getvalue()


def test_json_matches_the_schema() -> None:
    document = json.loads(render("json"))
    validate(document)
    assert document["clusterId"] == "5577006791947779410"
    assert document["generation"] == 1284
    assert document["summary"] == {
        "verdict": "unavailable",
        "troubles": [
            {"kind": "shards-unavailable", "severity": "critical", "text": "1 shard unavailable"},
            {"kind": "node-down", "severity": "warning", "text": "node down: n3"},
            {"kind": "too-few-copies", "severity": "warning", "text": "1 shard with too few copies"},
        ],
        "shards": 12,
        "byHealth": {"ok": 10, "surplus": 0, "orphan": 0, "degraded": 1, "unknown": 0, "unavailable": 1},
        "deleted": 0,
        "sizeBytes": None,
        "minSizeBytes": 0,
        "allCopiesBytes": None,
        "minAllCopiesBytes": 0,
        "copying": 1,
        "misplaced": 0,
        "copyFraction": 0.43,
        "copyBytesPerSecond": 12582912,
        "copySecondsLeft": 237.5,
        "nodes": 4,
        "nodesDown": ["3"],
        "livenessNotReported": [],
        "databasesDown": [],
        "wrong": [
            {"kind": "down", "shards": 1, "nodes": [{"nodeId": "3", "owners": 1}], "reasons": []},
            {
                "kind": "failed",
                "shards": 1,
                "nodes": [{"nodeId": "4", "owners": 1}],
                "reasons": [{"reason": "disk full", "owners": 1}],
            },
            {"kind": "copying", "shards": 1, "nodes": [{"nodeId": "2", "owners": 1}], "reasons": []},
        ],
        "where": [{"database": "logs", "shards": 1}, {"database": "metrics", "shards": 1}],
        "underusedNodes": [{"nodeId": "4", "owners": 2, "share": 6.0}],
        "moving": {
            "troubles": [],
            "plans": [],
            "copies": [{"nodeId": "2", "copies": 1, "sources": [{"nodeId": "1", "copies": 1}]}],
        },
    }


def test_the_summary_has_the_progress_of_plans() -> None:
    snapshot = plan_with_all_move_states().snapshot()
    shown = evaluate_shards(snapshot, SNAPSHOT_INFO, ShardFilter(), now=NOW)
    document = make_envelope("ShardStatusList", [], SNAPSHOT_INFO, make_status_listing(shown).summary, ())
    validate(document)
    counts = Counter(move_state(snapshot, move) for move in snapshot.plan_moves(3))
    (plan,) = document["summary"]["moving"]["plans"]
    assert plan == {
        "id": "3",
        "kind": "rebalance",
        "state": "running",
        "moves": 11,
        "moveStates": {str(state): number for state, number in counts.items()},
    }
    assert sum(plan["moveStates"].values()) == 11
    some = evaluate_shards(snapshot, SNAPSHOT_INFO, ShardFilter(shards=(2,)), now=NOW)
    assert make_status_listing(some).summary["moving"] == {
        "troubles": None,
        "plans": None,
        "copies": [{"nodeId": "4", "copies": 1, "sources": [{"nodeId": "2", "copies": 1}]}],
    }


def test_a_running_copy() -> None:
    (item,) = json.loads(render("json", shards=(18,)))["items"]
    assert (item["health"], item["reason"], item["heat"]) == ("degraded", "n2 copies from n1", "hot")
    assert item["owners"][1] == {
        "nodeId": "2",
        "status": "copying",
        "node": "live",
        "serves": False,
        "source": "1",
        "attempt": 2,
        "since": "2026-11-25T11:55:00Z",
        "reason": "",
        "catchingUp": False,
        "databaseProblem": None,
        "storageProblem": None,
        "damage": None,
        "sizeBytes": None,
        "impairment": None,
        "misplaced": False,
        "pullsFrom": [],
        "awaits": [],
        "pullProblem": None,
        "progress": {
            "missingBytes": 0,
            "bytesDone": 2254438400,
            "bytesTotal": 5242880000,
            "bytesPerSecond": 12582912,
            "fraction": 0.43,
            "secondsLeft": 237.5,
            "updated": "2026-11-25T11:59:58Z",
        },
    }


def test_changes_match_the_schema() -> None:
    shard = ShardStatusItem.model_validate(view().statuses[0])
    item = ShardStatusChangeItem(action="changed", generation=1, revision=2, verdict="ok", shard=shard)
    validate(make_envelope("ShardStatusChangeList", [item.to_dict()], SNAPSHOT_INFO, {}, ()))


def test_owners_in_csv() -> None:
    rows = list(csv.DictReader(io.StringIO(render("csv"))))
    assert rows[0]["owners"] == "n4:failed,n3:active:down"
    assert rows[1]["owners"] == "n1:active,n2:copying:43%"
    assert len(rows) == 12


@pytest.mark.parametrize("kind", ["tsv", "yaml", "jsonl"])
def test_other_formats(kind: str) -> None:
    assert "n4: failed (disk full)" in render(kind)


def test_name_format_has_ids_worst_first() -> None:
    assert render("name").split()[:3] == ["21", "18", "50"]


def test_details_of_a_copy() -> None:
    shown = view(shards=(18,))
    text = "\n".join(format_shard_details(shown.statuses[0], shown.snapshot))
    assert "n2 h2:8088  copying, 43 % of 4.9 GiB, 12 MiB/s, 4 min left, from n1, attempt 2" in text
    assert "degraded (n2 copies from n1)" in text
