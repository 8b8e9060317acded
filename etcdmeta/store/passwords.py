"""Password hashes, in the form that InfluxDB 1.x stores: bcrypt with the prefix ``$2a$`` and cost 10.

The caller's process creates the hash, because a command is a pure function and a bcrypt salt is random.
"""

from __future__ import annotations

import hmac
import secrets
import threading
from collections import OrderedDict

import bcrypt

from etcdmeta.errors import InvalidInput

BCRYPT_COST = 10
MAX_PASSWORD_BYTES = 72
"""bcrypt ignores all bytes after these."""
UNKNOWN_USER_HASH = b"$2a$10$......................OOOOOOOOOOOOOOOOOOOOOOOOOOOOOOO"
"""A well-formed hash that no password matches. Verifying a password against it takes as long as against a real hash, so
the duration does not reveal whether a user exists."""
MAX_WRONG_PASSWORDS = 10_000
"""The number that a verifier remembers. Collectors keep sending an old password, and each may have its own user."""


def is_valid_text(password: str) -> bool:
    """Whether a password can be encoded as UTF-8. Otherwise nobody has it, and an error of Python would contain it."""
    try:
        password.encode()
    except UnicodeEncodeError:
        return False
    return True


def hash_password(password: str) -> bytes:
    """Hash a password. Takes about 50 ms, by design of bcrypt. Raises `InvalidInput`."""
    raw = password.encode() if is_valid_text(password) else b""
    if not 1 <= len(raw) <= MAX_PASSWORD_BYTES or b"\0" in raw:
        # The error has no `value`, because that would be the password.
        raise InvalidInput(
            "the password is empty, too long, not valid text or contains a NUL character",
            rule=f"a password has 1 to {MAX_PASSWORD_BYTES} bytes of UTF-8 without NUL; bcrypt ignores the rest",
            remedy="choose another password",
        )
    return bcrypt.hashpw(raw, bcrypt.gensalt(BCRYPT_COST, prefix=b"2a"))


def verify_password(password: str, stored_hash: bytes) -> bool:
    """Whether the hash belongs to the password. False if ``stored_hash`` is not a bcrypt hash."""
    raw = password.encode()
    if len(raw) > MAX_PASSWORD_BYTES or b"\0" in raw:
        return False
    try:
        return bcrypt.checkpw(raw, stored_hash)
    except ValueError:
        return False


class PasswordVerifier:
    """Like `verify_password`, but remembers its results until the stored hash changes. Threads may share it."""

    def __init__(self) -> None:
        self._key = secrets.token_bytes(32)
        self._correct: dict[int, bytes] = {}
        self._wrong: OrderedDict[bytes, None] = OrderedDict()
        """The one that was sent last is at the end. They are kept apart, so that guesses displace no correct one."""
        self._lock = threading.Lock()

    def verify(self, user_id: int, name: str, password: str, stored_hash: bytes) -> bool:
        """The name is a part of what is remembered, because all unknown users have the same id and hash.

        Otherwise a quick refusal would show that a second name is unknown, too.
        """
        digest = hmac.digest(self._key + stored_hash, ascii((name, password)).encode(), "sha256")
        if hmac.compare_digest(self._correct.get(user_id, b""), digest):
            return True
        if digest not in self._wrong and verify_password(password, stored_hash):
            self._correct[user_id] = digest
            return True
        with self._lock:
            self._wrong[digest] = None
            self._wrong.move_to_end(digest)
            if len(self._wrong) > MAX_WRONG_PASSWORDS:
                self._wrong.popitem(last=False)
        return False
