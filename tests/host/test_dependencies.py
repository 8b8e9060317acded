"""The program can use etcd3 itself, and needs no fnv-c."""

import importlib
import sys
import tomllib
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from packaging.requirements import Requirement

from etcdmeta import point_hash
from etcdmeta.model.routing import to_series_hash

PROJECT = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]


@pytest.mark.long
@pytest.mark.parametrize("moment", ["before", "during", "after"])
def test_the_client_of_etcd3_works_beside_a_store(run_program, moment):
    assert run_program("own_etcd3", moment) == ["created: metrics", "read: mine"]


@pytest.fixture(scope="module")
def routing_without_fnv_c():
    """The module, imported anew with all others of the package that it needs."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "fnv_c", None)
        for name in ("routing", "fnv"):
            patch.setattr(f"etcdmeta.model.{name}", None, raising=False)
            patch.delitem(sys.modules, f"etcdmeta.model.{name}", raising=False)
        return importlib.import_module("etcdmeta.model.routing")


@given(key=st.binary(min_size=1))
@example(key=b"\0\x80\xff" * 100)
def test_hashes_are_the_same_without_fnv_c(routing_without_fnv_c, key):
    assert routing_without_fnv_c.to_series_hash(key) == to_series_hash(key)
    assert routing_without_fnv_c.point_hash("foobar", {}) == point_hash("foobar", {}) == 0x85944171F73967E8


@pytest.mark.parametrize(
    ("python", "machine", "has_wheel"),
    [
        ("3.11", "x86_64", True),
        ("3.14", "aarch64", True),
        ("3.14", "arm64", True),
        ("3.15", "x86_64", False),
        ("3.11", "ppc64le", False),
    ],
)
def test_fnv_c_is_required_where_it_has_a_wheel(python, machine, has_wheel):
    [marker] = [each.marker for each in map(Requirement, PROJECT["dependencies"]) if each.name == "fnv-c"]
    assert (marker is None or marker.evaluate({"python_version": python, "platform_machine": machine})) is has_wheel
