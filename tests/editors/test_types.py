"""What a builder gets from a type checker and from an editor."""

import inspect
import re
import subprocess
import sys
from pathlib import Path
from typing import get_args

import pytest

from etcdmeta import AsyncMetaStore, OwnerStatus
from etcdmeta.api.offered import find_members
from etcdmeta.cache.changes import INDEX_KINDS, ChangeKind
from etcdmeta.model.states import AnyOwnerStatus, AnyPrivilege, AnySubscriptionMode, Privilege, SubscriptionMode
from etcdmeta.records.codec import RECORD_TYPES
from etcdmeta.records.keys import RecordKind
from etcdmeta.store.async_methods import AsyncMethods
from tests.docs.pages import ROOT
from tests.editors.async_stub import STUB, write_stub
from tests.sizes import soak

ORDINARY_METHODS = set(vars(AsyncMethods)) - {"open", "snapshot", "create_database", "update_record"}
"""The stub declares each like one of those four: as a class method, a plain method, a coroutine, or with overloads."""


@pytest.mark.long
@pytest.mark.timeout(600)  # without mypy's cache, it checks the whole package
def test_the_type_checker_finds_each_planted_mistake_and_nothing_else(tmp_path):
    text = Path(__file__).with_name("mistakes.py.txt").read_text()
    (program := tmp_path / "mistakes.py").write_text(text)
    command = [sys.executable, "-m", "mypy", "--strict", program]
    checked = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    lines = text.splitlines()
    found = {lines[int(number) - 1] for number in re.findall(r"mistakes\.py:(\d+): error", checked.stdout)}
    assert found == {line for line in lines if line.endswith("# wrong")}, checked.stdout + checked.stderr


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.parametrize("left_out", [ORDINARY_METHODS, soak(set())], ids=["each kind", "all"])
def test_an_editor_shows_the_arguments_and_the_text_of_each_asynchronous_method(tmp_path, monkeypatch, left_out):
    import jedi

    monkeypatch.setattr(jedi.settings, "cache_directory", str(tmp_path))
    methods = [name for name in find_members(AsyncMetaStore) if callable(getattr(AsyncMetaStore, name, None))]
    assert len(methods) > 60
    head = "from etcdmeta import AsyncMetaStore\nasync def main():\n  async with AsyncMetaStore.open() as store:\n"
    settings = {"project": jedi.Project(ROOT), "environment": jedi.InterpreterEnvironment()}
    for name in sorted(set(methods) - left_out):
        typed = "AsyncMetaStore.open(" if name == "open" else f"store.{name}("
        signatures = jedi.Script(f"{head}    {typed}", **settings).get_signatures()
        assert signatures, name
        signature = signatures[0]
        method = getattr(AsyncMetaStore, name)
        expected = [argument for argument in inspect.signature(method).parameters if argument != "self"]
        assert [parameter.name for parameter in signature.params] == expected, name
        assert signature.docstring(raw=True).splitlines()[0] == inspect.getdoc(method).splitlines()[0], name


def test_the_stub_of_the_asynchronous_store_is_up_to_date():
    assert STUB.read_text() == write_stub(), "run scripts/gen-async-stub"


@pytest.mark.parametrize(
    ("alias", "enum"),
    [(AnyOwnerStatus, OwnerStatus), (AnyPrivilege, Privilege), (AnySubscriptionMode, SubscriptionMode)],
)
def test_each_value_of_an_enum_can_be_passed_as_a_string(alias, enum):
    _, literal = get_args(alias)
    assert set(get_args(literal)) >= set(enum)
    assert {text.lower() for text in get_args(literal)} == {value.lower() for value in enum}


def test_the_type_and_the_manual_list_each_kind_of_change():
    kinds = set(RecordKind) - INDEX_KINDS
    assert set(get_args(ChangeKind)) == kinds
    page = (ROOT / "etcdmeta" / "docs" / "embedding.md").read_text()
    table, _, _ = page.partition("| `kind` | Record |\n|---|---|\n")[2].partition("\n\n")
    listed = {}
    for row in table.splitlines():
        names = re.findall(r"`([\w ]+)`", row)
        listed |= zip(filter(str.islower, names), (name for name in names if not name.islower()), strict=True)
    assert listed == {kind: RECORD_TYPES[kind].__name__ for kind in kinds}
