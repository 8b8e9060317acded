"""Runs pytest in a new network namespace, which has addresses beyond loopback and reaches nothing else."""

import fcntl
import os
import shutil
import socket
import struct
import subprocess
import sys
from pathlib import Path

import pytest

PUBLIC_HOST = "192.0.2.1"
_CLIENT_HOST = "192.0.2.2"
"""On the loopback device, an address makes its whole network local, and is the source of connections to it."""
_VARIABLE = "ETCDMETA_TEST_NETWORK"
_UNSHARE = ["unshare", "--user", "--map-root-user", "--net"]
_SIOCSIFFLAGS, _SIOCSIFADDR, _IFF_UP = 0x8914, 0x8916, 1


def _identify_network() -> str:
    return os.readlink("/proc/self/ns/net")


IS_INSIDE = _VARIABLE in os.environ and os.environ[_VARIABLE] == _identify_network()


def run_pytest_inside(*arguments: str) -> subprocess.CompletedProcess[str]:
    give_up = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
    if not shutil.which("unshare"):
        give_up("install util-linux, for unshare")
    if subprocess.run([*_UNSHARE, "true"], check=False).returncode:
        give_up("this machine does not allow a network namespace in a user namespace")
    command = [*_UNSHARE, sys.executable, "-m", "tests.access.namespace", _identify_network(), *arguments]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    root = Path(__file__).parents[2]
    return subprocess.run(command, cwd=root, env=environment, capture_output=True, text=True, check=False)


def _main(outer_network: str, *arguments: str) -> None:
    assert outer_network.startswith("net:"), "only `run_pytest_inside` may start this"
    assert _identify_network() != outer_network, "this would change the machine's own network"
    with socket.socket() as control:  # as `ip` would, which not every machine has
        fcntl.ioctl(control, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", _IFF_UP))
        address = struct.pack("16sH2x4s16x", b"lo:public", socket.AF_INET, socket.inet_aton(_CLIENT_HOST))
        fcntl.ioctl(control, _SIOCSIFADDR, address)
    os.environ[_VARIABLE] = _identify_network()
    os.execv(sys.executable, [sys.executable, "-m", "pytest", *arguments])


if __name__ == "__main__":
    _main(*sys.argv[1:])
