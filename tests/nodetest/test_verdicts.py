"""`etcdmeta node test` passes correct nodes, and names the rule that a mistake breaks.

test_mistakes.py has a mistake for each rule.
"""

import re
import shutil
import sys

import pytest

from etcdmeta.cli.manual import read_topic
from etcdmeta.nodetest import run_node_test
from etcdmeta.nodetest.scenarios import SCENARIOS
from tests.docs.pages import DUCKDB_PAGE, ROOT, read_blocks, read_program
from tests.sizes import soak

pytestmark = [pytest.mark.usefixtures("etcd_binaries"), pytest.mark.timeout(900)]

DOCS = ROOT / "etcdmeta" / "docs"
EMBEDDED = ["--host", "{host}", "--data-dir", "{folder}", "--endpoints", "{etcd}"]
FOREIGN = [sys.executable, "-m", "tests.foreign.program", "{host}", "{folder}", "{agent}"]
SCRIPT = [sys.executable, "-m", "tests.nodetest.script"]
TIMEOUT = 880
"""More than the default, for busy machines."""
ALL_RULES = [scenario.name for scenario in SCENARIOS]
OPTIONAL_RULES = ["selection", "deletion", "listing", "last-value", "pull"]
DUCKDB_RULES = ["storage", "copy", "versions", "deletion"]
"""Each call of DuckDB is dear, so CI plays the other rules on the foreign node or on the reference node."""
OTHER_RULES = [name for name in ALL_RULES if name not in DUCKDB_RULES]


@pytest.fixture(autouse=True)
def in_the_repository(monkeypatch):
    monkeypatch.chdir(ROOT)


def assert_passes(command, rules):
    result = run_node_test(command, only=rules, timeout=TIMEOUT)
    assert result.passed, str(result)
    assert [rule.status for rule in result.rules] == ["passed"] * len(rules)
    assert result.logs is None


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.xdist_group("foreign-node")
def test_the_foreign_node_passes_without_selections_and_deletions():
    result = run_node_test(FOREIGN, timeout=TIMEOUT)
    assert result.passed, str(result)
    assert not result.not_tested, "the manual of each release tells programs to require this"
    statuses = {rule.name: rule.status for rule in result.rules}
    assert statuses == dict.fromkeys(ALL_RULES, "passed") | dict.fromkeys(OPTIONAL_RULES, "not offered")
    passed = len(ALL_RULES) - len(OPTIONAL_RULES)
    assert f"passed {passed} of {len(ALL_RULES)} rules.\n\nNot offered: selection" in str(result)
    assert result.logs is None


@pytest.mark.long
@pytest.mark.soak
def test_a_foreign_node_with_selections_passes():
    assert_passes([*FOREIGN, "--kind", "selecting"], ["selection"])


@pytest.mark.long
@pytest.mark.soak
def test_a_foreign_node_that_pulls_passes():
    assert_passes([*FOREIGN, "--kind", "doubting"], ["pull"])


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "status"), [soak("deleting", "passed"), soak("selecting", "not offered"), soak("agreeing", "not offered")]
)
def test_only_a_node_that_knows_the_dry_run_offers_deletions(kind, status):
    result = run_node_test([*FOREIGN, "--kind", kind], only="deletion", timeout=TIMEOUT)
    assert [rule.status for rule in result.rules] == [status], str(result)


@pytest.mark.long
@pytest.mark.parametrize(("kind", "status"), [soak("listing", "passed"), ("deleting", "not offered")])
def test_a_node_with_selections_need_not_offer_lists_and_last_values(kind, status):
    result = run_node_test([*FOREIGN, "--kind", kind], only=["listing", "last-value"], timeout=TIMEOUT)
    assert [rule.status for rule in result.rules] == [status, status], str(result)


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.parametrize(
    ("storage", "problem", "name"),
    [("keeps-deleted-series", "deleted", "mem,host=a free"), soak("lacks-new-series", "lacks", "cpu,host=a load")],
)
def test_a_storage_with_a_wrong_list_breaks_its_rule(storage, problem, name):
    command = [sys.executable, "-m", "tests.nodetest.wrong_lists", storage, *EMBEDDED]
    result = run_node_test(command, only="listing", timeout=TIMEOUT)
    assert not result.passed
    shutil.rmtree(result.logs)
    assert problem in result.failure.problem
    assert name in result.failure.points


@pytest.mark.long
@pytest.mark.xdist_group("manual-node")
@pytest.mark.parametrize("rules", [DUCKDB_RULES, soak(OTHER_RULES)], ids=["storage", "other"])
def test_the_node_of_the_manual_passes(tmp_path, rules):
    (tmp_path / "my_node.py").write_text(read_program(DUCKDB_PAGE).text)
    assert_passes([*SCRIPT, str(tmp_path / "my_node.py"), *EMBEDDED], rules)


@pytest.mark.long
@pytest.mark.soak
def test_the_reference_node_passes_the_optional_rules_for_reads():
    assert_passes([sys.executable, "-m", "etcdmeta.reference", *EMBEDDED], ["selection", "listing", "last-value"])


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.parametrize(
    ("module", "not_passed"),
    [("etcdmeta.reference", {}), ("tests.node.lmdb_node", {"deletion": "not offered", "last-value": "not offered"})],
)
def test_a_node_with_another_storage_passes(module, not_passed):
    result = run_node_test([sys.executable, "-m", module, *EMBEDDED], timeout=TIMEOUT)
    assert {rule.name: rule.status for rule in result.rules if rule.status != "passed"} == not_passed, str(result)


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.parametrize(
    ("kind", "statuses", "reason"),
    [
        soak("unchecked", ["not tested", "not tested"], "it needs can_salvage and can_share"),
        ("one-file", ["passed", "not tested"], "no file of its own"),
    ],
)
def test_a_rule_that_does_not_fit_the_node_is_named_with_the_reason(kind, statuses, reason):
    result = run_node_test([*FOREIGN, "--kind", kind], only=["hand-over", "spread"])
    assert [rule.status for rule in result.rules] == statuses
    assert result.passed
    assert f"The node passed {statuses.count('passed')} of 2 rules." in str(result)
    assert reason in str(result)


@pytest.fixture
def node_in_memory(tmp_path):
    [program] = [block.text for block in read_blocks(DOCS / "storage.md") if "main(MyStorage)" in block.text]
    (tmp_path / "my_node.py").write_text(program)
    return [*SCRIPT, str(tmp_path / "my_node.py"), *EMBEDDED]


@pytest.mark.long
@pytest.mark.soak
def test_the_node_in_memory_works(node_in_memory):
    assert run_node_test(node_in_memory, only=["storage", "copy", "versions"], timeout=TIMEOUT).passed


@pytest.mark.long
@pytest.mark.soak
def test_the_node_in_memory_loses_points_if_all_owners_crash(node_in_memory):
    result = run_node_test(node_in_memory, only="durability", timeout=TIMEOUT)
    assert not result.passed
    shutil.rmtree(result.logs)
    assert result.failure.name == "durability"


@pytest.mark.long
@pytest.mark.soak
def test_a_scan_that_continues_without_the_field_breaks_its_rule(tmp_path):
    correct = read_program(DUCKDB_PAGE).text
    wrong = correct.replace("(time, series, field) > ($1, $2, $3)", "(time, series, '') > ($1, $2, $3)")
    (tmp_path / "my_node.py").write_text(wrong)
    result = run_node_test([*SCRIPT, str(tmp_path / "my_node.py"), *EMBEDDED], only="storage", timeout=TIMEOUT)
    assert not result.passed
    shutil.rmtree(result.logs)
    assert "lacks" in result.failure.problem


@pytest.mark.long
@pytest.mark.soak
def test_an_earlier_fault_does_not_hide_a_mistake():
    """After its start without etcd, an agent follows another one, through which it would learn of the copy."""
    result = run_node_test([*FOREIGN, "--mistake", "mark-acknowledges"], only=["floor", "mark"], timeout=TIMEOUT)
    assert [rule.status for rule in result.rules] == ["passed", "failed"]
    shutil.rmtree(result.logs)


def test_the_manual_has_each_rule():
    _, _, rules = read_topic("node-test").partition("\n## The rules for a node\n")
    listed = re.findall(r"^\| `([a-z-]+)` \|", rules, re.MULTILINE)
    assert listed == [scenario.name for scenario in SCENARIOS]
    for scenario in SCENARIOS:
        assert f"## {scenario.heading}\n" in read_topic(scenario.page)
