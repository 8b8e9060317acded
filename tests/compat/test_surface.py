"""Today's code offers everything that a release has offered."""

from __future__ import annotations

from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from etcdmeta import MetaStore
from tests.compat.python_surface import compare_signatures
from tests.compat.surface import describe_interfaces, find_breaks, read_surface
from tests.compat.versions import RELEASES

pytestmark = [pytest.mark.xdist_group("surface"), pytest.mark.filterwarnings("ignore::DeprecationWarning")]


@pytest.fixture(scope="module")
def today(etcd_cluster):
    paths = {key.split()[1] for release in RELEASES for key in read_surface(release) if key.startswith("route ")}
    return describe_interfaces(etcd_cluster.endpoints, "surface", paths)


@pytest.mark.parametrize("release", RELEASES)
def test_nothing_that_a_release_offered_is_gone(release, today):
    """To rename or move something, add its old name to etcdmeta/_compat/tables.py."""
    lines = Path(__file__).with_name("accepted.txt").read_text().splitlines()
    accepted = [line.removeprefix(f"{release} ") for line in lines if line.startswith(release)]
    breaks = list(find_breaks(read_surface(release), today))
    unexpected = [found for found in breaks if not any(fnmatchcase(found, pattern) for pattern in accepted)]
    assert not unexpected, "\n".join(["", *unexpected])
    assert [pattern for pattern in accepted if not any(fnmatchcase(found, pattern) for found in breaks)] == []


def test_a_removed_method_is_found(today, monkeypatch):
    monkeypatch.delattr(MetaStore, "wait_for")
    assert "python etcdmeta:MetaStore.wait_for is gone" in find_breaks(read_surface("88be9b4"), today)


@pytest.mark.parametrize(
    ("key", "old", "new", "expected"),
    [
        ("command db create", "--replicas=", "", "command db create lost --replicas="),
        ("command export", "--format=json", "", "command export lost --format=json"),
        ("required db create", "$1", "$1 --replicas", "command db create needs --replicas"),
        ("json NodeList.items", "host", "", "json NodeList.items lost host"),
        ("json NodeList.items", "host", "host?", "json NodeList.items lost host"),
        ("json /api/v1/summary", "summary.cause", "", "json /api/v1/summary lost summary.cause"),
        ("csv NodeList", "host", "rack host", "csv NodeList has other positions"),
        ("error DATABASE_EXISTS", "exit=4", "exit=2", "error DATABASE_EXISTS lost exit=4"),
        ("route /query", "POST", "", "route /query lost POST"),
    ],
)
def test_a_changed_interface_is_found(today, key, old, new, expected):
    changed = " ".join(new if word == old else word for word in today[key]).split()
    assert expected in find_breaks(read_surface("88be9b4"), today | {key: changed})


@pytest.mark.parametrize(
    ("old", "new", "problems"),
    [
        ("(a * b=)", "(a= c= b= * d=)", []),
        ("(a b=)", "(a c= b=)", ["has other positions"]),
        ("(a b=)", "(a * b=)", ["has other positions"]),
        ("(* a=)", "(* a b)", ["needs a b"]),
        ("(* a=)", "(* b=)", ["lost a"]),
        ("(a=1 b= c=None)", "(a=1 b=2 c=None)", []),
        ("(a=1 * b='x=y')", "(a=2 * b=)", ["has a=2 instead of 1", "has b= instead of 'x=y'"]),
        ("(*args)", "(**)", ["lost *args"]),
        ("()", "async()", ["differs in async"]),
    ],
)
def test_comparison_of_signatures(old, new, problems):
    assert list(compare_signatures(old, new)) == problems
