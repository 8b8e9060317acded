"""The public names of the package, and the tree of errors.

If one of these tests fails, a change may break the code of users.
"""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

import etcdmeta
import etcdmeta.testing
from etcdmeta import errors

PUBLIC_NAMES = {
    "Agent",
    "AgentConfig",
    "AgentJobRun",
    "AsyncMetaStore",
    "Change",
    "CustomRecord",
    "Duration",
    "Freshness",
    "HistoryEntry",
    "Job",
    "Lagged",
    "MetaStore",
    "MissingGroup",
    "NamedLease",
    "Node",
    "Outcome",
    "OwnerStatus",
    "OwnershipChange",
    "Position",
    "Route",
    "Shard",
    "ShardGroup",
    "ShardOwner",
    "Snapshot",
    "errors",
    "new_operation_id",
    "point_hash",
    "series_key",
}
TESTING_NAMES = {"EngineTests", "LocalCluster", "LocalStrategy", "Proxy", "Seen", "local_store"}
FIXTURES = {
    "_etcdmeta_no_disk_reports",
    "etcd_binaries",
    "etcd_cluster",
    "etcd_cluster_factory",
    "etcd_prefix",
    "etcd_store",
    "meta_store",
    "proxy_factory",
    "rng",
    "seed",
}


def test_names_of_the_package() -> None:
    assert set(etcdmeta.__all__) == PUBLIC_NAMES
    assert len(etcdmeta.__all__) == len(PUBLIC_NAMES)
    for name in PUBLIC_NAMES:
        assert getattr(etcdmeta, name) is not None
    assert set(dir(etcdmeta)) == PUBLIC_NAMES | {"__version__"}


def test_names_of_the_testing_package() -> None:
    assert set(etcdmeta.testing.__all__) == TESTING_NAMES
    for name in TESTING_NAMES:
        assert getattr(etcdmeta.testing, name) is not None


def test_pytest_fixtures() -> None:
    from etcdmeta.testing import plugin

    # The class of fixtures is not public in pytest, so it is recognized by its name.
    found = {name for name, value in vars(plugin).items() if "Fixture" in type(value).__name__}
    assert found == FIXTURES


def test_unknown_name_is_an_attribute_error() -> None:
    assert not hasattr(etcdmeta, "Metastore")


def test_importing_the_package_imports_no_large_dependency() -> None:
    code = (
        "import sys, etcdmeta, etcdmeta.errors;"
        "print([m for m in ('grpc', 'pydantic', 'google.protobuf', 'etcd3', 'typer', 'rich') if m in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60)
    assert done.stdout.strip() == "[]"


@pytest.mark.long
def test_local_metadata_do_not_import_grpc() -> None:
    """Programs that only use metadata in memory start faster without gRPC."""
    code = "import sys, etcdmeta; etcdmeta.MetaStore.open('local://').close(); print('grpc' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60)
    assert done.stdout.strip() == "False"


# --- The tree of errors


def documented_parents() -> dict[str, str]:
    """The parent of each error class, according to the tree in the docstring of `etcdmeta.errors`."""
    parents: list[str] = []
    found: dict[str, str] = {}
    for line in (errors.__doc__ or "").splitlines():
        match = re.match(r"    ((?:│   |    )*)(?:[├└]── )(\w+)", line)
        if match:
            depth = len(match[1]) // 4 + 1
            parents = [*parents[:depth], match[2]]
            found[match[2]] = parents[depth - 1]
        elif line.strip() == "EtcdMetaError":
            parents = ["EtcdMetaError"]
    return found


def error_classes() -> dict[str, type[errors.EtcdMetaError]]:
    return {
        name: value
        for name, value in vars(errors).items()
        if isinstance(value, type) and issubclass(value, errors.EtcdMetaError) and value is not errors.EtcdMetaError
    }


def test_docstring_shows_the_real_tree() -> None:
    assert {name: value.__bases__[0].__name__ for name, value in error_classes().items()} == documented_parents()


def test_docstring_names_builtin_parents() -> None:
    """Some errors are also caught by ``except ValueError`` and the like."""
    documented = set(re.findall(r"(\w+) \(also (\w+)\)", errors.__doc__ or ""))
    real = {(name, base.__name__) for name, value in error_classes().items() for base in value.__bases__[1:]}
    assert documented == real


def test_reasons_are_unique_constants() -> None:
    reasons = {value.reason for value in error_classes().values()}
    assert len(reasons) == len(error_classes())
    assert errors.DatabaseNotFound.reason == "DATABASE_NOT_FOUND"
    assert all(re.fullmatch(r"[A-Z_]+", reason) for reason in reasons)


def test_every_error_has_value_rule_and_remedy() -> None:
    for name, error_class in error_classes().items():
        extra = {"operation_id": "an id"} if name == "OutcomeUnknown" else {}
        error = error_class("the message", value=7, rule="the rule", remedy="the remedy", **extra)
        assert str(error) == "the message; the rule; the remedy"
        assert (error.value, error.rule, error.remedy) == (7, "the rule", "the remedy")
