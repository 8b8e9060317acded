"""`node label`."""

from __future__ import annotations

import pytest

from etcdmeta.errors import InvalidInput
from etcdmeta.model.labels import parse_label_changes
from tests.cli.conftest import Cli
from tests.cli.etcd_choice import mostly_in_process, on_real_etcd
from tests.cli.stored_keys import read_keys

pytestmark = mostly_in_process


@pytest.fixture
def node(etcd_cli: Cli) -> Cli:
    assert etcd_cli("node", "join", "--host", "a:8088", "--label", "zone=a", "--label", "disk=ssd").code == 0
    return etcd_cli


def labels(cli: Cli) -> dict[str, str]:
    return dict(cli("node", "show", "1", "-o", "json").items[0]["labels"])


@on_real_etcd
def test_labels_are_set_and_removed(node: Cli) -> None:
    result = node("node", "label", "a:8088", "zone=b", "rack=7", "disk-")
    assert (result.code, result.err) == (0, "")
    assert result.out.startswith("labelled node 1 (a:8088): zone=b rack=7 disk- (generation ")
    assert labels(node) == {"zone": "b", "rack": "7"}


def test_no_change_is_reported(node: Cli) -> None:
    result = node("node", "label", "n1", "zone=a", "gpu-")
    assert (result.code, "already has these labels; nothing changed" in result.out) == (0, True)


def test_json_has_the_new_record(node: Cli) -> None:
    result = node("node", "label", "1", "zone=b", "-o", "json")
    assert (result.json["kind"], result.items[0]["labels"]) == ("NodeList", {"zone": "b", "disk": "ssd"})
    assert [operation["changed"] for operation in result.json["summary"]["operations"]] == [True]


def test_a_dry_run_changes_nothing(node: Cli, etcd_store) -> None:
    before = read_keys(etcd_store)
    result = node("node", "label", "1", "zone=b", "--dry-run", "-o", "json")
    assert (result.json["kind"], result.items[0]["command"], result.items[0]["changed"]) == (
        "PlanList",
        "label node",
        True,
    )
    assert (read_keys(etcd_store), labels(node)["zone"]) == (before, "a")


def test_errors(node: Cli) -> None:
    for arguments, code in [
        (("9", "zone=b"), 3),
        (("1",), 2),
        (("1", "zone"), 2),
        (("1", "=b"), 2),
        (("1", "-"), 2),
        (("1", "zone=b", "zone-"), 2),
        (("1", "zone=b", "zone=c"), 2),
        (("1", "zone=" + "x" * 256), 2),
    ]:
        result = node("node", "label", *arguments)
        assert (result.code, result.out) == (code, ""), arguments
    assert labels(node) == {"zone": "a", "disk": "ssd"}


def test_parse_label_changes() -> None:
    assert parse_label_changes(["zone=a=b", "rack=", "gpu-", "a-b-", "x=y-"]) == (
        {"zone": "a=b", "rack": "", "x": "y-"},
        ("gpu", "a-b"),
    )
    for text in ("", "zone", "=a", "-"):
        with pytest.raises(InvalidInput):
            parse_label_changes([text])
