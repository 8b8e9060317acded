"""The file with a node's identity, and the lock of the data directory."""

from __future__ import annotations

import json
import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from etcdmeta.agent.datadir import (
    SECRET_BYTES,
    DataDirectory,
    NodeIdentity,
    hash_secret,
    load_identity,
    save_identity,
)
from etcdmeta.errors import ConfigurationInvalid, InvalidInput, NodeAlreadyRunning

IDENTITY = NodeIdentity(bytes(range(32)), 2**64 - 1, 2**63 + 5, "prod")
SECRET = IDENTITY.secret.hex()
VALID = {"version": 1, "nodeId": "3", "clusterId": "7", "cluster": "prod", "secret": SECRET}


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def write(path: Path, content: object, permissions: int = 0o600) -> Path:
    path.write_text(content if isinstance(content, str) else json.dumps(content))
    path.chmod(permissions)
    return path


def test_an_identity_is_saved_and_loaded(tmp_path: Path) -> None:
    path = tmp_path / "node.json"
    save_identity(path, NodeIdentity())
    save_identity(path, IDENTITY)
    assert load_identity(path) == IDENTITY
    assert mode(path) == 0o600
    assert json.loads(path.read_text()) == {
        "version": 1,
        "nodeId": "18446744073709551615",
        "clusterId": "9223372036854775813",
        "cluster": "prod",
        "secret": SECRET,
    }
    assert [entry.name for entry in tmp_path.iterdir()] == ["node.json"], "no temporary file is left"


def test_a_temporary_file_of_a_crashed_process_is_replaced(tmp_path: Path) -> None:
    write(tmp_path / ".node.json.new", '{"half', 0o644)
    save_identity(tmp_path / "node.json", IDENTITY)
    assert load_identity(tmp_path / "node.json") == IDENTITY
    assert mode(tmp_path / "node.json") == 0o600


def test_readers_never_see_an_incomplete_file(tmp_path: Path) -> None:
    """Saving replaces the file instead of overwriting it."""
    path = tmp_path / "node.json"
    save_identity(path, NodeIdentity())
    with path.open() as before:
        save_identity(path, IDENTITY)
        assert json.load(before)["nodeId"] == "0"


def test_without_a_file_there_is_no_identity(tmp_path: Path) -> None:
    assert load_identity(tmp_path / "node.json") is None


def test_the_secret_is_not_in_the_repr() -> None:
    text = repr(IDENTITY) + str(IDENTITY)
    assert SECRET not in text
    assert repr(IDENTITY.secret)[2:-1] not in text


def test_new_secrets_are_random() -> None:
    identities = [NodeIdentity() for _ in range(10)]
    assert len({identity.secret for identity in identities}) == 10
    assert {len(identity.secret) for identity in identities} == {SECRET_BYTES}
    assert {(identity.node_id, identity.cluster_id) for identity in identities} == {(0, 0)}


@pytest.mark.parametrize("secret", [b"", b"x", b"\0" * 31, b"\0" * 33])
def test_a_secret_of_the_wrong_length_is_refused(secret: bytes) -> None:
    with pytest.raises(InvalidInput, match=f"invalid secret of a node: {len(secret)} bytes"):
        hash_secret(secret)


# --- Files that are refused.


@pytest.mark.parametrize("permissions", [0o604, 0o662, 0o601, 0o644])
def test_a_file_that_other_users_can_access_is_refused(tmp_path: Path, permissions: int) -> None:
    path = write(tmp_path / "node.json", VALID, permissions)
    with pytest.raises(ConfigurationInvalid, match="accessible to other users") as refusal:
        load_identity(path)
    assert f"chmod 600 {path}" in str(refusal.value)
    assert SECRET not in str(refusal.value)
    path.chmod(0o400)
    assert load_identity(path) is not None


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_a_file_of_another_user_is_refused(tmp_path: Path) -> None:
    path = write(tmp_path / "node.json", VALID)
    os.chown(path, 12345, -1)
    with pytest.raises(ConfigurationInvalid, match="owner 12345"):
        load_identity(path)


@pytest.mark.parametrize(
    "content",
    [
        "",
        "{",
        "\udc80".encode("utf-8", "surrogatepass").decode("latin-1"),
        "7",
        "null",
        [VALID],
        {},
        {**VALID, "version": 2},
        {**VALID, "version": None},
        {**VALID, "nodeId": "x"},
        {**VALID, "clusterId": None},
        {**VALID, "secret": SECRET[:-2]},
        {**VALID, "secret": SECRET + "00"},
        {**VALID, "secret": None},
    ],
    ids=lambda content: repr(content)[:60].replace(SECRET, "…"),
)
def test_an_invalid_file_is_refused(tmp_path: Path, content: object) -> None:
    path = write(tmp_path / "node.json", content)
    with pytest.raises(ConfigurationInvalid) as refusal:
        load_identity(path)
    assert str(path) in refusal.value.message
    assert "move it away" in str(refusal.value)
    assert SECRET[:-2] not in str(refusal.value)


def test_an_error_while_saving_names_the_file(tmp_path: Path) -> None:
    path = tmp_path / "missing" / "node.json"
    with pytest.raises(ConfigurationInvalid, match="cannot be written") as refusal:
        save_identity(path, IDENTITY)
    assert str(path) in refusal.value.message


# --- The data directory.


def test_the_secret_is_saved_before_the_first_join(tmp_path: Path) -> None:
    """If the process ends before the answer arrives, it finds the same identity again."""
    with DataDirectory(tmp_path / "data" / "node") as first:
        identities = first.load_or_create_identity()
        assert (identities.node_id, identities.cluster_id) == (0, 0)
    with DataDirectory(tmp_path / "data" / "node") as second_time:
        assert second_time.load_or_create_identity() == identities
        save_identity(second_time.identity_file, IDENTITY)
        assert second_time.load_or_create_identity() == IDENTITY
    assert mode(tmp_path / "data" / "node") == 0o700
    assert mode(tmp_path / "data" / "node" / "lock") == 0o600


def test_only_one_agent_can_use_a_directory(tmp_path: Path) -> None:
    first = DataDirectory(tmp_path / "data")
    with pytest.raises(NodeAlreadyRunning, match=f"pid {os.getpid()}"):
        DataDirectory(tmp_path / "data")
    first.close()
    first.close()
    DataDirectory(tmp_path / "data").close()


def test_the_lock_works_between_processes_and_ends_with_a_killed_one(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.agent.directory_process", str(tmp_path / "data")]
    first = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    try:
        assert first.stdout is not None
        assert first.stdout.readline() == "held\n"
        with pytest.raises(NodeAlreadyRunning) as refusal:
            DataDirectory(tmp_path / "data")
        assert f"pid {first.pid}" in str(refusal.value)
        assert str(tmp_path / "data") in str(refusal.value)
    finally:
        first.kill()
        first.communicate(timeout=60)
    DataDirectory(tmp_path / "data").close()


def test_an_unusable_directory_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    writable = tmp_path / "open"
    writable.mkdir()
    writable.chmod(0o777)
    for path, message in ((tmp_path / "file", "cannot be used"), (writable, "writable by other users")):
        with pytest.raises(ConfigurationInvalid, match=message) as refusal:
            DataDirectory(path)
        assert str(path) in refusal.value.message
        assert refusal.value.remedy
