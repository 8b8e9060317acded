"""The file with a node's token, by which a local program proves who it is. docs/access.md has the rules."""

from __future__ import annotations

import os
import re
import stat
from pathlib import Path

from etcdmeta.errors import ConfigurationInvalid
from etcdmeta.quoting import quote_path
from etcdmeta.reading import MAX_SETTINGS_BYTES, expand_home, read_text
from etcdmeta.store.file_modes import KUBERNETES_REMEDY, access_of_strangers

TOKEN_FILE = "token"
TOKEN_FORMAT = re.compile(r"[0-9a-f]{64}")
"""The secret of the node's identity. Each cache has the hashes of these, so every agent can check it without etcd."""


def read_token(file: str | Path) -> str:
    """Raises `ConfigurationInvalid`, whose message has nothing of the content."""
    path = expand_home(file)
    origin = f"an agent writes the file {TOKEN_FILE} into its data directory when it starts"
    try:
        with path.open("rb") as stream:
            status = os.fstat(stream.fileno())
            token = read_text(stream, MAX_SETTINGS_BYTES).strip()
    except OSError as error:
        raise ConfigurationInvalid(
            f"cannot read the token file {path}: {error.strerror}",
            value=str(path),
            rule=f"{origin}, and only its own user can read that",
            remedy="start the agent first; give a program of another user a private copy of the file",
        ) from None
    if not TOKEN_FORMAT.fullmatch(token):
        raise ConfigurationInvalid(
            f"{path} does not contain a node's token",
            value=str(path),
            rule=f"a token has 64 hexadecimal digits; {origin}",
            remedy="name that file, or a copy of it",
        )
    if stat.S_ISREG(status.st_mode) and access_of_strangers(status) & stat.S_IROTH:
        raise ConfigurationInvalid(
            f"the token file {path} can be read by other users (mode {stat.S_IMODE(status.st_mode):04o})",
            value=str(path),
            rule="only its owner and a group of this process may read it",
            remedy=f"chmod 600 {quote_path(path)}; {KUBERNETES_REMEDY}",
        )
    return token
