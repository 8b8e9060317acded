"""`Cluster`: etcd members on this machine, which can be killed, frozen, compacted and restored."""

from __future__ import annotations

import json
import secrets
import shutil
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Self

from etcdmeta.durable_files import create_folder
from etcdmeta.embedded.binaries import Binaries, find_binaries
from etcdmeta.embedded.member import (
    DEFAULT_TIMEOUT_SECONDS,
    START_TIMEOUT_SECONDS,
    ClusterConfig,
    DataDirectoryMismatch,
    EtcdctlFailed,
    MemberAddress,
    MemberDidNotStart,
    MemberProcess,
    TlsFiles,
    run_etcdctl,
    run_program,
)
from etcdmeta.embedded.ports import PortLease, PortsTaken, is_free
from etcdmeta.embedded.reaper import Reaper
from etcdmeta.seconds import check_optional_seconds, check_seconds

_MAX_PORT_TRIES = 5
_PORTS_PER_MEMBER = 10


class Cluster:
    """A cluster of etcd members, numbered from 0. Use it in a ``with`` block, or call `start` and `close`.

    Without ``data_dir``, the data is in a temporary directory that `close` removes. With ``data_dir`` it stays, and
    another `Cluster` with the same directory continues with them.

    Without ``port``, free ports are chosen. With ``port``, member *i* listens for clients on ``port`` + 10 *i*, and for
    other members on the next port.

    - ``unsafe_no_fsync``: faster, but data is lost if the machine (not only the process) crashes. Needs etcd 3.4.23.
    - ``quota_bytes``: the limit for the size of the data. Without it, etcd's default applies.
    - ``snapshot_count``: transactions after which a member writes a snapshot and shortens its log.
    - ``extra_args``: additional flags of etcd. They override the others.

    The members end when this process ends, even if it is killed. Not thread-safe.
    """

    def __init__(
        self,
        members: int = 3,
        *,
        data_dir: Path | None = None,
        port: int | None = None,
        host: str = "127.0.0.1",
        unsafe_no_fsync: bool = False,
        quota_bytes: int | None = None,
        snapshot_count: int | None = None,
        tls: TlsFiles | None = None,
        extra_args: Sequence[str] = (),
        binaries: Binaries | None = None,
    ) -> None:
        """Nothing is started yet. Raises `EtcdNotInstalled`."""
        if members < 1:
            raise ValueError(f"a cluster needs at least one member, not {members}")
        self.binaries = binaries or find_binaries()
        self.tls = tls
        """The certificate files that a client needs. None without TLS."""
        self.members: tuple[MemberProcess, ...] = ()
        """All members, including those that are not running."""
        self._count = members
        self._host = host
        self._port = port
        self._given_directory = data_dir
        self._peer_scheme = "https" if tls is not None and tls.between_members else "http"
        self._flags = [] if tls is None else tls.server_arguments()
        if unsafe_no_fsync and self.binaries.version >= (3, 4, 23):
            self._flags.append("--unsafe-no-fsync=true")
        if quota_bytes is not None:
            self._flags.append(f"--quota-backend-bytes={quota_bytes}")
        if snapshot_count is not None:
            self._flags.append(f"--snapshot-count={snapshot_count}")
        self._flags += extra_args
        self._directory: Path | None = None
        self._config: ClusterConfig | None = None
        self._resources = ExitStack()
        self._credentials: tuple[str, str] | None = None

    # --- Start and end

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def start(self, timeout: float = START_TIMEOUT_SECONDS) -> None:
        """Start all members and wait until each of them serves, for at most ``timeout`` seconds.

        Raises `MemberDidNotStart`, `PortsTaken` or `DataDirectoryMismatch`. In this case no member stays running.
        """
        check_seconds(timeout)
        if self.members:
            raise ValueError("the cluster has already been started")
        deadline = time.monotonic() + timeout
        try:
            for last_try in (*[False] * (_MAX_PORT_TRIES - 1), True):
                self._prepare()
                try:
                    self._start_members(deadline - time.monotonic())
                    return
                except MemberDidNotStart as error:
                    if last_try or not self._is_port_conflict(error):
                        raise
                    self.close()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """End the members, and remove the data unless ``data_dir`` was given. Further calls do nothing."""
        if self._given_directory is not None:
            self.stop()
        for member in self.members:
            member.kill()
        self._resources.close()
        self.members, self._directory, self._config, self._credentials = (), None, None, None

    def _prepare(self) -> None:
        reaper = Reaper()
        self._resources.callback(reaper.close)
        if self._given_directory is None:
            self._directory = Path(tempfile.mkdtemp(prefix="etcdmeta-etcd-"))
            self._resources.callback(shutil.rmtree, self._directory)
            reaper.add_directory(self._directory)
        else:
            self._directory = self._given_directory.absolute()
            create_folder(self._directory)
        scheme = "http" if self.tls is None else "https"
        config = ClusterConfig.load(self._directory, scheme)
        if config is None:
            ports = self._choose_ports()
            config = ClusterConfig.from_ports(secrets.token_hex(8), self._host, ports, scheme, self._peer_scheme)
            config.save(self._directory)
        else:
            self._check_config(config)
        self._config = config
        for address in config.members:
            for port in (address.client_port, address.peer_port):
                if not is_free(address.host, port):
                    raise PortsTaken(
                        f"port {port} on {address.host} is already in use",
                        value=port,
                        remedy="stop the process that uses it, or choose another port with --port",
                    )
        self.members = tuple(self._create_member(config, address, reaper) for address in config.members)

    def _create_member(self, config: ClusterConfig, address: MemberAddress, reaper: Reaper) -> MemberProcess:
        directory = self.directory / address.name
        command = [
            str(self.binaries.etcd),
            f"--data-dir={directory / 'data'}",
            f"--listen-client-urls={address.client_url}",
            f"--advertise-client-urls={address.client_url}",
            f"--listen-peer-urls={address.peer_url}",
            "--enable-grpc-gateway=false",  # it would give all keys to any web page that the user visits
            "--logger=zap",
            "--pre-vote=true",  # the default since etcd 3.5: a member that was away does not depose the leader
            *config.bootstrap_arguments(address),
            *self._flags,
        ]
        return MemberProcess(address, directory, command, self.tls, reaper)

    def _choose_ports(self) -> tuple[int, ...]:
        if self._port is None:
            lease = PortLease(self._host, 2 * self._count)
            self._resources.callback(lease.release)
            return lease.ports
        firsts = [self._port + _PORTS_PER_MEMBER * i for i in range(self._count)]
        return tuple(port for first in firsts for port in (first, first + 1))

    def _check_config(self, stored: ClusterConfig) -> None:
        first = stored.members[0]
        asked = (self._count, self._host, self._port if self._port is not None else first.client_port)
        found = (len(stored.members), first.host, first.client_port)
        if asked != found:
            raise DataDirectoryMismatch(
                f"{self._directory} contains a cluster of {found[0]} member{'s' * (found[0] != 1)} on {first.endpoint}",
                value=self._directory,
                rule="the number and the addresses of the members cannot change, because they are part of their data",
                remedy="use the same number of members, host and port as before, or choose another data directory",
            )
        if first.peer_scheme != self._peer_scheme:
            raise DataDirectoryMismatch(
                f"{self._directory} contains a cluster whose members reach each other with {first.peer_scheme}",
                value=self._directory,
                rule="TLS between the members cannot be turned on or off, because their URLs are part of their data",
                remedy="set between_members as before, or choose another data directory",
            )

    def _is_port_conflict(self, error: MemberDidNotStart) -> bool:
        chosen_here = self._port is None and self._given_directory is None
        return chosen_here and "address already in use" in str(error)

    # --- The cluster as a whole

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The client address of each member as ``host:port``."""
        return tuple(member.endpoint for member in self.members)

    @property
    def directory(self) -> Path:
        """The directory with the data and the log of each member: ``<name>/data`` and ``<name>/log``."""
        if self._directory is None:
            raise ValueError("the cluster was not started")
        return self._directory

    def stop(self) -> None:
        """End the members with SIGTERM. They can be restarted with the same data and ports."""
        # One after the other: a leader first transfers its leadership, and would wait 7 s for a stopping member.
        for member in self.members:
            member.stop()

    # --- Single members

    def kill(self, index: int) -> None:
        """Send SIGKILL. `restart` starts the member again."""
        self.members[index].kill()

    def freeze(self, index: int) -> None:
        """Send SIGSTOP: connections stay open, but the member does not respond until `thaw`."""
        self.members[index].freeze()

    def thaw(self, index: int) -> None:
        """Send SIGCONT. The member may need some time before it serves: see `wait_until_serving`."""
        self.members[index].thaw()

    def restart(self, index: int, *, timeout: float = START_TIMEOUT_SECONDS, wait: bool = True) -> None:
        """Start a member again and wait until it serves. If it is running, it is stopped first.

        Use ``wait=False`` while there is no majority of members, because then none can serve.

        Raises `MemberDidNotStart`.
        """
        check_optional_seconds(timeout)
        self.members[index].stop()
        self.members[index].start()
        if wait:
            self.wait_until_serving(index, timeout=timeout)

    def wait_until_serving(self, *indices: int, timeout: float = START_TIMEOUT_SECONDS) -> None:
        """Wait until these members, or all, answer linearizable reads. Raises `MemberDidNotStart`."""
        check_seconds(timeout)
        deadline = time.monotonic() + timeout
        for index in indices or range(self._count):
            self.members[index].wait_until_serving(deadline)

    def leader(self, timeout: float = DEFAULT_TIMEOUT_SECONDS) -> int:
        """The index of the leader, according to a running member. Raises `MemberDidNotStart` if there is none."""
        check_seconds(timeout)
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline:
            statuses = self._statuses()
            indices = {member_id: index for index, (member_id, _) in statuses.items()}
            for _, leader in statuses.values():
                # The leader may be down or frozen, and the other members may not have noticed it yet.
                if leader in indices:
                    return indices[leader]
            time.sleep(0.05)  # etcd does not notify clients of an election
        raise MemberDidNotStart(f"the members did not elect a leader within {timeout:g} s", value=self.endpoints)

    def _start_members(self, timeout: float) -> None:
        for member in self.members:
            member.start()
        self.wait_until_serving(timeout=timeout)

    def _statuses(self) -> dict[int, tuple[int, int]]:
        """For each serving member by index: its id, and the id of the leader that it follows."""
        found: dict[int, tuple[int, int]] = {}
        for index, member in enumerate(self.members):
            if member.state == "running" and member.serves(1.0):
                answer = self.etcdctl("endpoint", "status", "--write-out=json", endpoints=[member.endpoint])
                status = json.loads(answer)[0]["Status"]
                found[index] = status["header"]["member_id"], status.get("leader", 0)
        return found

    # --- The data

    def etcdctl(
        self,
        *arguments: str,
        endpoints: Sequence[str] | None = None,
        stdin: str = "",
        timeout: float = DEFAULT_TIMEOUT_SECONDS,
    ) -> str:
        """Run etcdctl with the cluster's certificates and credentials, and return its output.

        By default it connects to the running members. ``timeout`` is in seconds. Raises `EtcdctlFailed`.
        """
        check_optional_seconds(timeout)
        if endpoints is None:
            endpoints = [member.endpoint for member in self.members if member.state == "running"]
        return run_etcdctl(
            self.binaries.etcdctl,
            arguments,
            endpoints=endpoints,
            tls=self.tls,
            credentials=self._credentials,
            stdin=stdin,
            timeout=timeout,
        )

    def revision(self) -> int:
        """The current revision, from a linearizable read."""
        answer = json.loads(self.etcdctl("get", "any key", "--keys-only", "--write-out=json"))
        revision: int = answer["header"]["revision"]
        return revision

    def compact(self, revision: int) -> None:
        """Compact the history before ``revision``, and wait until the old data is deleted. Raises `EtcdctlFailed`."""
        self.etcdctl("compact", str(revision), "--physical")

    def snapshot(self, path: Path) -> None:
        """Write a backup with all commits so far to a file. Raises `EtcdctlFailed`."""
        running = [member.endpoint for member in self.members if member.state == "running"]
        self.etcdctl("get", "any key", endpoints=running[:1])  # waits until the member has applied all commits
        self.etcdctl("snapshot", "save", str(path), endpoints=running[:1])

    def restore(self, path: Path, timeout: float = START_TIMEOUT_SECONDS) -> None:
        """Restart all members with the data of the backup at ``path``. Their names and addresses stay the same.

        The revision goes back to that of the backup. Raises `EtcdctlFailed`; then the cluster still runs with its old
        data. Raises `MemberDidNotStart`.
        """
        check_seconds(timeout)
        if self._config is None:
            raise ValueError("the cluster was not started")
        program = self.binaries.etcdutl or self.binaries.etcdctl
        restored = [member.data.with_name(member.data.name + ".restored") for member in self.members]
        try:
            for member, directory in zip(self.members, restored, strict=True):
                command = [str(program), "snapshot", "restore", str(path), f"--data-dir={directory}"]
                run_program(command + self._config.bootstrap_arguments(member.address), "", DEFAULT_TIMEOUT_SECONDS)
        except EtcdctlFailed:
            for directory in restored:
                shutil.rmtree(directory, ignore_errors=True)
            raise
        for member in self.members:
            member.kill()
        for member, directory in zip(self.members, restored, strict=True):
            shutil.rmtree(member.data)
            directory.rename(member.data)
        self._start_members(timeout)

    def wipe(self, timeout: float = START_TIMEOUT_SECONDS) -> None:
        """Restart all members without any data, users included. Their names and addresses stay the same.

        Raises `MemberDidNotStart`.
        """
        check_seconds(timeout)
        for member in self.members:
            member.kill()
            shutil.rmtree(member.data)
        self._credentials = None
        self._start_members(timeout)

    def enable_auth(self, password: str, user: str = "root") -> None:
        """Create the root user and enable authentication. From then on, the methods of this class use this user.

        Raises `EtcdctlFailed`, and ValueError for a password with white space, because etcdctl reads only up to it.
        """
        if password.split() != [password]:
            raise ValueError("the password is empty or contains white space, which etcdctl does not support")
        self.etcdctl("user", "add", user, "--interactive=false", stdin=password + "\n")
        self.etcdctl("user", "grant-role", user, "root")
        self.etcdctl("auth", "enable")
        self._credentials = (user, password)
