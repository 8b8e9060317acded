"""The file with a node's token, by which a local program proves who it is. docs/access.md has the rules."""

from __future__ import annotations

import os
import stat
from pathlib import Path

from etcdmeta.errors import ConfigurationInvalid
from etcdmeta.model.node_token import TOKEN_FORMAT, TOKEN_PLACES, refuse_token_as_file
from etcdmeta.quoting import quote_path
from etcdmeta.reading import MAX_SETTINGS_BYTES, expand_home, read_text
from etcdmeta.store.file_modes import KUBERNETES_REMEDY, access_of_strangers


def read_token(file: str | Path) -> str:
    """Reads a token from its file. Raises `ConfigurationInvalid`, whose message has nothing of the content."""
    path = expand_home(file)
    refuse_token_as_file(path.name)
    origin = f"an agent writes {TOKEN_PLACES}, when it starts"
    try:
        with path.open("rb") as stream:
            status = os.fstat(stream.fileno())
            token = read_text(stream, MAX_SETTINGS_BYTES).strip()
    except OSError as error:
        raise ConfigurationInvalid(
            f"cannot read the token file {path}: {error.strerror}",
            value=str(path),
            rule=f"{origin}; only its own user can read that",
            remedy="check the path, or start the agent first; give another user's program a private copy of the file",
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
