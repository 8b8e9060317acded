"""`Cluster`: etcd members are started, killed, frozen, restored, and end together with their owner."""

import json
import os
import signal
import socket
import ssl
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from etcdmeta.embedded import Binaries, Cluster, DataDirectoryMismatch, EtcdctlFailed, MemberDidNotStart, PortsTaken
from etcdmeta.embedded.member import run_etcdctl
from etcdmeta.testing.plugin import ClusterFactory
from etcdmeta.testing.stores import make_certificates
from tests.embedded.web_page import ask_for_all_keys
from tests.sizes import soak

TIMEOUT = 30.0


def get(cluster: Cluster, key: str, **options: object) -> str:
    return cluster.etcdctl("get", key, "--print-value-only", **options).strip()  # type: ignore[arg-type]


def test_a_web_page_gets_no_keys(etcd_cluster: Cluster) -> None:
    assert ask_for_all_keys(etcd_cluster.endpoints[0]) == {404}


@pytest.mark.soak
def test_every_endpoint_serves(etcd_cluster_factory: ClusterFactory, etcd_prefix: str) -> None:
    etcd_cluster = etcd_cluster_factory()
    assert len(etcd_cluster.endpoints) == 3
    etcd_cluster.etcdctl("put", etcd_prefix, "value")
    for endpoint in etcd_cluster.endpoints:
        assert get(etcd_cluster, etcd_prefix, endpoints=[endpoint]) == "value"
    assert etcd_cluster.leader() in range(3)


@pytest.mark.soak
@pytest.mark.long
def test_members_catch_up_after_kill_and_freeze(etcd_cluster_factory: ClusterFactory) -> None:
    cluster = etcd_cluster_factory()
    cluster.etcdctl("put", "key", "1")
    leader = cluster.leader()

    cluster.kill(leader)
    assert cluster.members[leader].state == "down"
    assert cluster.leader() != leader
    cluster.etcdctl("put", "key", "2")
    cluster.restart(leader)
    assert get(cluster, "key", endpoints=[cluster.endpoints[leader]]) == "2"

    leader = cluster.leader()
    cluster.freeze(leader)
    assert cluster.members[leader].state == "frozen"
    assert not cluster.members[leader].serves(0.2)
    assert cluster.leader() != leader
    cluster.etcdctl("put", "key", "3")
    cluster.thaw(leader)
    cluster.wait_until_serving(leader)
    assert get(cluster, "key", endpoints=[cluster.endpoints[leader]]) == "3"


@pytest.mark.soak
def test_no_member_serves_without_a_majority(etcd_cluster_factory: ClusterFactory) -> None:
    cluster = etcd_cluster_factory()
    cluster.kill(0)
    cluster.kill(1)
    assert not cluster.members[2].serves(0.5)
    with pytest.raises(EtcdctlFailed):
        cluster.etcdctl("put", "key", "1", timeout=0.5)
    cluster.restart(0, wait=False)
    cluster.wait_until_serving(0, 2)
    cluster.etcdctl("put", "key", "1")


@pytest.mark.soak
def test_restarted_members_keep_data_and_addresses(etcd_cluster_factory: ClusterFactory) -> None:
    cluster = etcd_cluster_factory()
    endpoints = cluster.endpoints
    cluster.etcdctl("put", "key", "1")
    for index in range(3):
        cluster.kill(index)
    for index in range(3):
        cluster.restart(index, wait=False)
    cluster.wait_until_serving()
    assert cluster.endpoints == endpoints
    assert get(cluster, "key") == "1"


@pytest.mark.soak
@pytest.mark.long
def test_restore_goes_back_to_the_backup(etcd_cluster_factory: ClusterFactory, tmp_path: Path) -> None:
    cluster = etcd_cluster_factory()
    cluster.etcdctl("put", "key", "1")
    revision = cluster.revision()
    cluster.snapshot(tmp_path / "snapshot")
    cluster.etcdctl("put", "key", "2")
    with pytest.raises(EtcdctlFailed):
        cluster.restore(tmp_path / "missing")
    assert get(cluster, "key") == "2", "a failed restore changes nothing"
    cluster.restore(tmp_path / "snapshot")
    assert cluster.revision() == revision
    assert get(cluster, "key") == "1"
    assert [member.name for member in cluster.members] == ["etcd-1", "etcd-2", "etcd-3"]


@pytest.mark.long
def test_restore_without_etcdutl_keeps_the_data(etcd_cluster_factory: ClusterFactory, tmp_path: Path) -> None:
    cluster = etcd_cluster_factory(1)
    cluster.snapshot(tmp_path / "snapshot")
    cluster.etcdctl("put", "key", "1")
    installed, pid = cluster.binaries, cluster.members[0].pid
    deleted = replace(installed, etcdutl=tmp_path / "etcdutl")
    never_installed = replace(installed, etcdutl=None, etcdctl=Path("false"))  # etcdctl 3.6 cannot restore
    for binaries in (deleted, never_installed):
        cluster.binaries = binaries
        with pytest.raises(EtcdctlFailed):
            cluster.restore(tmp_path / "snapshot")
        assert cluster.members[0].pid == pid
    cluster.binaries = installed
    cluster.restart(0)  # a running member would not notice that its files were deleted
    assert get(cluster, "key") == "1"


@pytest.mark.soak
def test_compact(etcd_cluster_factory: ClusterFactory) -> None:
    cluster = etcd_cluster_factory(1)
    cluster.etcdctl("put", "key", "1")
    old = cluster.revision()
    cluster.etcdctl("put", "key", "2")
    cluster.compact(cluster.revision())
    with pytest.raises(EtcdctlFailed, match="compacted"):
        cluster.etcdctl("get", "key", f"--rev={old}")


def test_enable_auth(etcd_cluster_factory: ClusterFactory) -> None:
    cluster = etcd_cluster_factory(1)
    with pytest.raises(ValueError, match="white space"):
        cluster.enable_auth("a password")
    cluster.enable_auth("pass:wörd")
    cluster.etcdctl("put", "key", "1")
    assert get(cluster, "key") == "1"
    assert cluster.leader() == 0
    with pytest.raises(EtcdctlFailed) as refused:
        cluster.etcdctl("put", "key", "--no-such-flag")
    assert "wörd" not in str(refused.value) + repr(refused.value.value)


REFUSED_TOKEN = "Failed to defragment etcd member[h:1] (rpc error: code = Unknown desc = auth: invalid auth token)"


@pytest.mark.parametrize(
    ("first_error", "is_repeated"),
    [
        (REFUSED_TOKEN, True),
        ('{"level":"warn","error":"etcdserver: invalid auth token"}\nError: context deadline exceeded', False),
        (f"{REFUSED_TOKEN}\nFailed to defragment etcd member[h:2] (context deadline exceeded)", False),
    ],
)
def test_etcdctl_is_repeated_only_if_a_member_has_refused_its_new_token(tmp_path, first_error, is_repeated):
    program = tmp_path / "etcdctl"
    program.write_text('#!/bin/sh\nif [ -e "$0.err" ]; then cat "$0.err" >&2; rm "$0.err"; exit 1; fi; echo done\n')
    program.chmod(0o755)
    (tmp_path / "etcdctl.err").write_text(first_error)
    run = partial(run_etcdctl, program, ["defrag"], endpoints=["h:1"], credentials=("root", "pw"), timeout=TIMEOUT)
    if is_repeated:
        assert run() == "done\n"
    else:
        with pytest.raises(EtcdctlFailed, match="deadline exceeded"):
            run()


@pytest.mark.long
def test_etcdctl_with_a_password_reaches_every_member(etcd_cluster_factory):
    cluster = etcd_cluster_factory(3, extra_args=["--bcrypt-cost=4"])
    cluster.enable_auth("pw")
    with ThreadPoolExecutor(3) as threads:
        outputs = list(threads.map(lambda _: cluster.etcdctl("defrag", timeout=60), range(24)))
    assert {output.count("Finished defragmenting") for output in outputs} == {3}


def test_tls_with_client_certificates(
    etcd_cluster_factory: ClusterFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The CA has no keyUsage. The checks are those of Python 3.13."""
    create_context = ssl.create_default_context

    def create_strict_context(**options: Any) -> ssl.SSLContext:
        context = create_context(**options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", create_strict_context)
    cluster = etcd_cluster_factory(1, tls=make_certificates(tmp_path))
    cluster.etcdctl("put", "key", "1")
    assert get(cluster, "key") == "1"
    # A client without TLS gets no answer.
    host, _, port = cluster.endpoints[0].rpartition(":")
    with socket.create_connection((host, int(port)), timeout=TIMEOUT) as plain:
        plain.sendall(b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n")
        assert b'"health":"true"' not in plain.recv(4096)


@pytest.mark.long
def test_tls_between_members_belongs_to_the_data_directory(tmp_path: Path) -> None:
    tls = replace(make_certificates(tmp_path), between_members=True)
    for _ in range(2):
        with Cluster(2, data_dir=tmp_path / "etcd", tls=tls) as cluster:
            assert "http://" not in cluster.etcdctl("member", "list")
    with pytest.raises(DataDirectoryMismatch, match="reach each other with https"):
        Cluster(2, data_dir=tmp_path / "etcd", tls=replace(tls, between_members=False)).start()


@pytest.mark.soak
def test_options_are_passed_to_etcd(etcd_cluster_factory: ClusterFactory) -> None:
    cluster = etcd_cluster_factory(1, quota_bytes=512 * 1024, extra_args=["--max-request-bytes=100000"])
    with pytest.raises(EtcdctlFailed, match="too large"):
        cluster.etcdctl("put", "key", stdin="x" * 200_000)
    with pytest.raises(EtcdctlFailed, match="space exceeded"):  # noqa: PT012
        for number in range(100):
            cluster.etcdctl("put", f"key{number}", stdin="x" * 90_000)


@pytest.mark.long
def test_data_directory_can_be_used_again(tmp_path: Path) -> None:
    with Cluster(1, data_dir=tmp_path) as cluster:
        endpoints = cluster.endpoints
        cluster.etcdctl("put", "key", "1")
    with Cluster(1, data_dir=tmp_path) as again:
        assert again.endpoints == endpoints
        assert get(again, "key") == "1"
    for other in (Cluster(3, data_dir=tmp_path), Cluster(1, data_dir=tmp_path, port=20_000)):
        with pytest.raises(DataDirectoryMismatch, match="cluster of 1 member on"):
            other.start()
    (tmp_path / "cluster.json").write_text("{")
    with pytest.raises(DataDirectoryMismatch, match="cannot be read"):
        Cluster(1, data_dir=tmp_path).start()


@pytest.mark.long
def test_a_new_data_directory_is_private(tmp_path: Path) -> None:
    with Cluster(1, data_dir=tmp_path / "etcd", unsafe_no_fsync=True) as cluster:
        (member,) = cluster.members
        assert [path.stat().st_mode & 0o777 for path in (cluster.directory, member.directory)] == [0o700, 0o700]


@pytest.mark.long
def test_port_in_use(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(PortsTaken, match=str(port)):
            Cluster(1, port=port).start()


@pytest.mark.long
def test_member_that_cannot_start() -> None:
    cluster = Cluster(1, extra_args=["--no-such-flag"])
    with pytest.raises(MemberDidNotStart, match="no-such-flag"):
        cluster.start()
    assert cluster.members == ()
    with pytest.raises(ValueError, match="not started"):
        _ = cluster.directory


@pytest.mark.long
def test_close_ends_members_and_removes_data(etcd_binaries: Binaries) -> None:
    with Cluster(1, unsafe_no_fsync=True, binaries=etcd_binaries) as cluster:
        directory, pid = cluster.directory, cluster.members[0].pid
        assert pid is not None
        cluster.freeze(0)
    assert not directory.exists()
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)
    cluster.close()


OWNER = """
import json, select, sys
from etcdmeta.embedded import Cluster
cluster = Cluster(1, unsafe_no_fsync=True)
cluster.start()
print(json.dumps([str(cluster.directory), cluster.members[0].pid]), flush=True)
cluster.freeze(0)  # otherwise it would end by itself when its data is deleted
print("frozen", flush=True)
# In steps, because Python does not notice a signal that arrives just before a blocking call.
while not select.select([sys.stdin], [], [], 0.1)[0]:
    pass
"""


def run_owner() -> tuple[subprocess.Popen[str], Path, int]:
    owner = subprocess.Popen(
        [sys.executable, "-c", OWNER],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert owner.stdout is not None
    directory, pid = json.loads(owner.stdout.readline())
    assert owner.stdout.readline() == "frozen\n"
    return owner, Path(directory), pid


def is_gone(pid: int) -> bool:
    """Whether the process has ended. It may still be a zombie: in a container, often no process waits for orphans."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] in "ZX"
    except (FileNotFoundError, ProcessLookupError):  # the latter if it ends while the file is open
        return True


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="looks into /proc")
@pytest.mark.parametrize("number", [signal.SIGKILL, soak(signal.SIGTERM), soak(signal.SIGINT)])
def test_members_and_data_are_removed_when_the_owner_dies(number: signal.Signals) -> None:
    owner, directory, pid = run_owner()
    try:
        with owner:
            owner.send_signal(number)
            owner.wait(TIMEOUT)
        end = time.monotonic() + TIMEOUT
        while not (is_gone(pid) and not directory.exists()):
            assert time.monotonic() < end, (pid, directory)
            time.sleep(0.02)  # the reaper is not a child of this process, so there is no event to wait for
    finally:
        if not is_gone(pid):
            os.kill(pid, signal.SIGKILL)
