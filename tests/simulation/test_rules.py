"""The entries in ``rules/`` still fit the code and the tests. Nothing here runs the simulation."""

import builtins
import dis
from pathlib import Path

import pytest

from tests.simulation.planting import RULES, Edit, Rule, compile_edits, walk_code

ROOT = Path(__file__).parents[2]


def find_global_names(code):
    steps = (step for each in walk_code(code) for step in dis.get_instructions(each))
    return {step.argval for step in steps if step.opname == "LOAD_GLOBAL"}


def test_each_rule_has_edits_or_a_reason():
    assert [rule.name for rule in RULES.values() if not (rule.edits or rule.unchecked)] == []


def test_each_edit_applies_and_uses_only_defined_names():
    for rule in RULES.values():
        for function, code in compile_edits(rule).items():
            undefined = find_global_names(code).difference(function.__globals__, vars(builtins))
            assert not undefined, f"[{rule.name}] uses names that {function.__module__} lacks"


def test_each_named_test_exists():
    for rule in RULES.values():
        if rule.test:
            path, name = rule.test.split("::")
            assert f"def {name}(" in (ROOT / path).read_text(), f"[{rule.name}] names a test that does not exist"


def test_an_outdated_edit_names_its_entry():
    edit = Edit("tests.simulation.planting:plant", old="no such text")
    with pytest.raises(ValueError, match=r"update \[outdated\] .* occurs 0 times"):
        compile_edits(Rule("outdated", "", (edit,)))
