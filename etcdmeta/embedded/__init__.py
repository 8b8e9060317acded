"""Real etcd processes on this machine, for tests and for trying things out. Not for production.

::

    with Cluster(members=3) as etcd:
        etcd.endpoints            # ("127.0.0.1:20312", …)
        etcd.kill(etcd.leader())  # SIGKILL; the other two members elect a new leader
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from etcdmeta.embedded.binaries import Binaries, EtcdNotInstalled, find_binaries
    from etcdmeta.embedded.cluster import Cluster
    from etcdmeta.embedded.member import (
        DataDirectoryMismatch,
        EtcdctlFailed,
        MemberDidNotStart,
        MemberProcess,
        TlsFiles,
    )
    from etcdmeta.embedded.ports import PortsTaken

__all__ = [
    "Binaries",
    "Cluster",
    "DataDirectoryMismatch",
    "EtcdNotInstalled",
    "EtcdctlFailed",
    "MemberDidNotStart",
    "MemberProcess",
    "PortsTaken",
    "TlsFiles",
    "find_binaries",
]

# Imported when they are first used, because `etcdmeta version` needs only the first module.
_MODULES = {
    "binaries": ("Binaries", "EtcdNotInstalled", "find_binaries"),
    "cluster": ("Cluster",),
    "member": ("DataDirectoryMismatch", "EtcdctlFailed", "MemberDidNotStart", "MemberProcess", "TlsFiles"),
    "ports": ("PortsTaken",),
}


def _import_name(name: str) -> Any:
    for module, names in _MODULES.items():
        if name in names:
            return getattr(import_module(f"{__name__}.{module}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


if not TYPE_CHECKING:  # A type checker would accept any misspelled name.
    __getattr__ = _import_name


def __dir__() -> list[str]:
    return [*__all__]
