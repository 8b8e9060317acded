"""The form and the file of a node's token.

It is the secret of the node's identity. Each cache has the hashes of these, so every agent can check it without etcd.
"""

from __future__ import annotations

import re

from etcdmeta.errors import ConfigurationInvalid

TOKEN_FORMAT = re.compile(r"[0-9a-f]{64}")
TOKEN_FILE = "token"
"""Its name in the data directory of an agent."""
TOKEN_PLACES = f"DATA_DIR/{TOKEN_FILE}, or DATA_DIR/agent/{TOKEN_FILE} for a reference node"


def refuse_token_as_file(name: str) -> None:
    """Raises `ConfigurationInvalid` for a token in place of a file's name, which errors and hints would show."""
    if TOKEN_FORMAT.fullmatch(name.strip()):
        raise ConfigurationInvalid(
            "a token was given in place of its file",
            rule="a token stays in a private file, because other users can see the arguments of a process",
            remedy=f"name {TOKEN_PLACES}",
        )
