"""A node's data directory: its identity, its cache file, and the lock that allows one agent at a time.

"The directory of an agent" in schemas/formats.md describes its files.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import secrets
import stat
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Self

from etcdmeta.agent.directory_lock import DirectoryLock
from etcdmeta.durable_files import create_folder, replace_file
from etcdmeta.errors import ConfigurationInvalid, EtcdMetaError, InvalidInput
from etcdmeta.model.node_token import TOKEN_FILE
from etcdmeta.quoting import quote_path
from etcdmeta.reading import MAX_SETTINGS_BYTES, read_file, read_json
from etcdmeta.replication.gate_file import Floor, GateFile
from etcdmeta.store.file_modes import access_of_strangers, is_own_group
from etcdmeta.store.token_file import read_token

log = logging.getLogger("etcdmeta.agent")

IDENTITY_FILE = "node.json"
IDENTITY_COPY = "node.json.copy"
SOURCES_FILE = "sources.json"
CACHE_FILE = "picture.cache"
"""The name predates the term "snapshot". It stays, so that an upgraded agent can still start without etcd."""


def find_agent_directory(folder: Path) -> Path:
    """The agent's directory in the ``--data-dir`` of a reference node, which has it beside its shards.

    It is the folder itself if a bare agent has used that.
    """
    nested = folder / "agent"
    is_bare = _has_identity(folder) and not _has_identity(nested)
    return folder if is_bare else nested


def _has_identity(directory: Path) -> bool:
    return any(os.path.lexists(directory / name) for name in (IDENTITY_FILE, IDENTITY_COPY))


class DataDirectory:
    """A node's data directory, locked by this process until `close`. Usable in ``with``.

    Creates a missing directory with mode 0700. Raises `ConfigurationInvalid` if the directory cannot be used, and
    `NodeAlreadyRunning` if another agent has locked it, be it in another process or in this one. For
    ``keeps_note``, see `DirectoryLock`.
    """

    def __init__(self, path: str | Path, *, keeps_note: bool = False) -> None:
        self.path = Path(path)
        self.cache_file = self.path / CACHE_FILE
        self.identity_file = self.path / IDENTITY_FILE
        self.identity_copy = self.path / IDENTITY_COPY
        self.sources_file = self.path / SOURCES_FILE
        self.members_file = self.path / "members.json"
        self.starts_file = self.path / "starts.json"
        self.versions_file = self.path / "versions.json"
        self.token_file = self.path / TOKEN_FILE
        self.grace_file = self.path / "grace"
        self.targets_file = self.path / "targets.json"
        try:
            create_folder(self.path)
            status = self.path.stat()
            mode = status.st_mode
            if mode & stat.S_IWOTH and mode & stat.S_ISGID and is_own_group(status):
                # An emptyDir with an fsGroup. It belongs to root, so the agent cannot change its mode.
                log.warning("all users can write to %s, which is only safe within a container", self.path)
            elif access_of_strangers(status) & stat.S_IWOTH:
                raise _invalid(
                    self.path,
                    f"is writable by other users (mode {stat.S_IMODE(mode):04o})",
                    "only the agent's user and groups may write to its data directory",
                    f"chmod 700 {quote_path(self.path)}; or use a new directory within it",
                )
            self.lock = DirectoryLock(self.path / "lock", keeps_note=keeps_note)
        except OSError as error:
            raise _invalid(
                self.path,
                f"cannot be used as data directory: {error.strerror}",
                "the data directory belongs to the agent's user",
                "choose another --data-dir, or change the owner of this one",
            ) from error

    def load_or_create_identity(self, gate_file: Path | None = None) -> NodeIdentity:
        """Returns the stored identity. Without one it creates and saves a new one. Raises `ConfigurationInvalid`.

        A lost or damaged file is restored from its copy. ``gate_file``: if it exists, the shards beside it belong to a
        node, and this directory must not become another one.
        """
        identity = find_identity(self.path, gate_file)
        if identity is None:
            identity = NodeIdentity()
            save_identity(self.identity_file, identity)
        elif identity != _read_if_intact(self.identity_file):
            log.warning("%s is missing, damaged or outdated: restoring it from its copy", self.identity_file)
            self._save_or_warn(self.identity_file, _encode_identity(identity))
        floor = _read_floor(gate_file)
        if floor is not None and not identity.node_id:
            # The file is from before the node joined. With these ids, the cluster accepts only that node's secret.
            return replace(identity, node_id=floor.node_id, cluster_id=floor.cluster_id)
        return identity

    def keep_identity_copy(self, identity: NodeIdentity) -> None:
        """Saves the copy of an identity. Call it only once the cluster has accepted that, and so proven it intact."""
        if _read_copy(self.identity_copy) != identity:
            self._save_or_warn(self.identity_copy, _encode_copy(identity))

    def keep_token_file(self, identity: NodeIdentity) -> None:
        """Saves the token for the programs beside the agent. The agent itself works without the file."""
        with suppress(ConfigurationInvalid):
            if read_token(self.token_file) == identity.token:
                return
        try:
            replace_file(self.token_file, f"{identity.token}\n".encode())
        except OSError as error:
            log.warning("cannot write %s (%s): local programs lack the node's token", self.token_file, error.strerror)

    def _save_or_warn(self, path: Path, content: bytes) -> None:
        """For one of the two files with the identity, while the other one is intact."""
        try:
            replace_file(path, content)
        except OSError as error:
            log.warning("cannot write %s (%s): the node's identity is stored only once", path, error.strerror)

    def close(self) -> None:
        """Releases the lock. May be called again."""
        self.lock.release()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


# --- The identity of a node: the file ``node.json``.

SECRET_BYTES = 32
_IDENTITY_FILE_VERSION = 1


@dataclass(frozen=True, slots=True)
class NodeIdentity:
    """The secret with which a node proves its identity, and the ids that the cluster gave it.

    The secret is created and saved before the node joins; the ids are 0 and ``cluster`` is empty until then. If the
    process ends before it has saved the answer to its join, it joins again with the same secret, and the cluster
    recognises the node.
    """

    secret: bytes = field(default_factory=lambda: secrets.token_bytes(SECRET_BYTES), repr=False)
    node_id: int = 0
    cluster_id: int = 0
    cluster: str = ""
    """Name of the cluster."""

    @property
    def token(self) -> str:
        """The secret as local programs send it. See `etcdmeta.agent.node_tokens`."""
        return self.secret.hex()

    @property
    def secret_hash(self) -> bytes:
        """The hash that etcd stores."""
        return hash_secret(self.secret)


def hash_secret(secret: bytes) -> bytes:
    """SHA-256 of a node's secret. Raises `InvalidInput` if it has the wrong length.

    A slow password hash is not necessary, because the secret is long and random.
    """
    if len(secret) != SECRET_BYTES:
        raise InvalidInput(
            f"invalid secret of a node: {len(secret)} bytes",
            value=len(secret),
            rule=f"a secret consists of {SECRET_BYTES} random bytes",
        )
    return hashlib.sha256(secret).digest()


def find_identity(directory: Path, gate_file: Path | None = None) -> NodeIdentity | None:
    """The identity in a data directory, from ``node.json`` or from its copy. None if there has never been one.

    ``gate_file``: see `DataDirectory.load_or_create_identity`. Raises `ConfigurationInvalid`.
    """
    path, copy_path = directory / IDENTITY_FILE, directory / IDENTITY_COPY
    identity, copy = _read_if_intact(path), _read_copy(copy_path)
    for file, found in ((path, identity), (copy_path, copy)):
        if found is not None:
            _require_private(file)
    # Only the copy has a checksum. But the identity of another node is not damage: somebody has put it there.
    if copy is not None and (identity is None or _is_same_node(identity, copy)):
        return copy
    if identity is not None:
        return identity
    if gate_file is not None and os.path.lexists(gate_file):
        raise _lost_identity(path, gate_file)
    if os.path.lexists(copy_path) and not os.path.lexists(path):
        raise _invalid(
            path,
            f"is missing, and its copy {IDENTITY_COPY} cannot be used",
            "a data directory that has belonged to a node does not join as another one",
            "restore the file from a backup, or save any shards in the directory, and empty it to join as a new node",
        )
    return load_identity(path)  # it says what is wrong with the file


def _is_same_node(one: NodeIdentity, other: NodeIdentity) -> bool:
    """Either the secret or the ids can be damaged, or the file can be from before the node had ids."""
    return one.secret == other.secret or (one.node_id, one.cluster_id) == (other.node_id, other.cluster_id)


def _read_floor(gate_file: Path | None) -> Floor | None:
    """None without an intact file. The gate reports its problems later."""
    if gate_file is None or not os.path.lexists(gate_file):
        return None
    with suppress(EtcdMetaError), closing(GateFile(gate_file)) as file:
        return file.read()
    return None


def _lost_identity(path: Path, gate_file: Path) -> ConfigurationInvalid:
    floor = _read_floor(gate_file)
    owner = "a node that has run here" if floor is None else f"node {floor.node_id}"
    command = "etcdmeta health" if floor is None else f"etcdmeta node show {floor.node_id}"
    return _invalid(
        path,
        f"is missing or damaged, and the shards in {gate_file.parent} belong to {owner}",
        "shards stay with the identity of their node; a new node would delete them",
        f"restore the file from a backup; without one, move {quote_path(path.parent)} and "
        f"{quote_path(gate_file.parent)} away, and follow `{command}`",
    )


def load_identity(path: Path) -> NodeIdentity | None:
    """Reads the identity from a file. Returns None if the file does not exist.

    Raises `ConfigurationInvalid` if the file cannot be read or is not valid, and if other users have access to it: a
    secret that they could have read proves nothing.
    """
    identity = _read_identity(path)
    if identity is not None:
        _require_private(path)
    return identity


def _read_if_intact(path: Path) -> NodeIdentity | None:
    with suppress(ConfigurationInvalid):
        return _read_identity(path)
    return None


def _read_copy(path: Path) -> NodeIdentity | None:
    """None unless the file is exactly what `_encode_copy` makes of the identity in it."""
    identity = _read_if_intact(path)
    with suppress(OSError):
        if identity is not None and read_file(path, MAX_SETTINGS_BYTES) == _encode_copy(identity):
            return identity
    return None


def _read_identity(path: Path) -> NodeIdentity | None:
    """None if the file does not exist. Raises `ConfigurationInvalid`."""
    identity = None
    try:
        content = read_json(path)
        version = content["version"]
        if version == _IDENTITY_FILE_VERSION:
            secret, ids = bytes.fromhex(content["secret"]), (int(content["nodeId"]), int(content["clusterId"]))
            hash_secret(secret)  # checks its length
            if not all(0 <= number < 2**64 for number in ids) or not isinstance(content["cluster"], str):
                raise ValueError("invalid id or name")
            identity = NodeIdentity(secret, *ids, content["cluster"])
    except FileNotFoundError:
        return None
    except (OSError, ValueError, TypeError, KeyError, OverflowError, InvalidInput) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is damaged"
        raise _invalid(
            path,
            f"cannot be read: {reason}",
            "the file is one that an agent has written",
            "restore the file from a backup, or move it away to join as a new node",
        ) from None  # the error could contain the secret
    if identity is None:
        raise _invalid(
            path,
            f"has version {version}, which this etcdmeta does not know",
            f"this etcdmeta reads version {_IDENTITY_FILE_VERSION}",
            "use the etcdmeta that wrote the file, or move it away to join as a new node",
        )
    return identity


def _require_private(path: Path) -> None:
    status = path.stat()
    if status.st_uid != os.geteuid() or access_of_strangers(status):
        raise _invalid(
            path,
            f"is accessible to other users (owner {status.st_uid}, mode {stat.S_IMODE(status.st_mode):04o})",
            "only the agent's user and groups may have access to a node's secret",
            f"chown {os.geteuid()} {quote_path(path)}; chmod 600 {quote_path(path)}",
        )


def _encode_identity(identity: NodeIdentity, **more: str) -> bytes:
    content = {
        "version": _IDENTITY_FILE_VERSION,
        "nodeId": str(identity.node_id),
        "clusterId": str(identity.cluster_id),
        "cluster": identity.cluster,
        "secret": identity.secret.hex(),
    }
    return json.dumps(content | more, indent=1).encode()


def _encode_copy(identity: NodeIdentity) -> bytes:
    return _encode_identity(identity, sha256=hashlib.sha256(_encode_identity(identity)).hexdigest())


def save_identity(path: Path, identity: NodeIdentity) -> None:
    """Raises `ConfigurationInvalid`."""
    try:
        replace_file(path, _encode_identity(identity))
    except OSError as error:
        raise _invalid(
            path,
            f"cannot be written: {error.strerror}",
            "a node stores its identity in its data directory",
            "free some disk space, or make the agent's user the owner of the directory",
        ) from error


def _invalid(path: Path, problem: str, rule: str, remedy: str) -> ConfigurationInvalid:
    return ConfigurationInvalid(f"{path} {problem}", value=str(path), rule=rule, remedy=remedy)


# --- Interruptions of a node's liveness: the file ``starts.json``.

MAX_INTERRUPTIONS = 16
"""Interruptions that are remembered. A node counts as flapping after fewer than that."""


class InterruptionHistory:
    """Remembers when this node became live, so that other nodes can see that it is flapping.

    Every time except the first is the end of an interruption. With a file the history survives restarts. Problems with
    the file are logged and otherwise ignored: they must not stop the node, and the times of this process still count.

    Times are in nanoseconds since 1970. ``is_planned``: the node is in maintenance, so its return does not count.
    """

    def __init__(self, path: Path | None = None) -> None:
        self._path = path
        self._live_since = [] if path is None else _read_live_times(path)

    def interruptions(self, *, becoming_live_at: int | None = None, is_planned: bool = False) -> tuple[int, ...]:
        """Ends of the last `MAX_INTERRUPTIONS` interruptions, oldest first.

        ``becoming_live_at``: a time to include that has not been recorded yet.
        """
        times = self._live_since if becoming_live_at is None or is_planned else [*self._live_since, becoming_live_at]
        return tuple(times[1:][-MAX_INTERRUPTIONS:])

    def record_live(self, time: int, *, is_planned: bool = False) -> None:
        """Records that the node became live."""
        if is_planned and self._live_since:  # Without the first start, a later return would be taken for it.
            return
        self._live_since = [*self._live_since, time][-MAX_INTERRUPTIONS - 1 :]
        if self._path is not None:
            try:
                times = [str(time) for time in self._live_since]
                replace_file(self._path, json.dumps({"version": 1, "becameLive": times}).encode())
            except OSError as error:
                log.warning("cannot save the time at which this node became live in %s: %s", self._path, error)


def _read_live_times(path: Path) -> list[int]:
    try:
        times = read_json(path)["becameLive"]
        return sorted(int(time) for time in times)[-MAX_INTERRUPTIONS - 1 :]
    except FileNotFoundError:
        return []
    except (OSError, ValueError, TypeError, KeyError, OverflowError) as error:
        log.warning("cannot read %s (%s): earlier interruptions of this node are forgotten", path, error)
        return []
