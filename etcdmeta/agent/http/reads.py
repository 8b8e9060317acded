"""What an agent must know about the reference node's reads, aggregates and lists in order to forward them."""

from __future__ import annotations

import re
from urllib.parse import quote_plus

from aiohttp import web

from etcdmeta.agent.http.forms import check_url_encoding
from etcdmeta.errors import InvalidInput

READ_PATHS = ("/read", "/aggregate", "/measurements", "/tags", "/tag-values", "/fields")
"""Each takes GET, and shows only the database in its parameter ``db``."""
INCOMPLETE_HEADER = "X-May-Be-Incomplete"
"""In the answer to a read that has found its shards in the cache."""
SELECTS_HEADER = "X-Selects"
"""Shows a client that the node knows selections. A node without them may ignore their parameters."""

_LIKE_DB = re.compile(r"\W*db(\W.*)?", re.IGNORECASE | re.DOTALL)
"""Some servers take ``DB`` or ``db[]`` for ``db``."""
_PLAIN_IN_VALUES = "=,:/@!$'()*?"
"""No server splits a value at these. Their escapes could make a URL too long for the node."""


def get_read_database(request: web.Request) -> str:
    """Raises `InvalidInput` unless the request names exactly one database, in a way that no server can misread."""
    check_url_encoding(request)
    names = [name for name, _ in request.query.items() if _LIKE_DB.fullmatch(name)]
    if names not in ([], ["db"]):
        raise InvalidInput(
            f"cannot tell the database from {' and '.join(map(repr, names))}",
            value=names,
            rule="a read has the parameter db once, spelled like this",
            remedy="write ?db=NAME, and send a request for each database",
        )
    database = request.query.get("db")
    if not database:
        raise InvalidInput("database is required", remedy="add ?db=NAME")
    return database


def encode_read_parameters(request: web.Request) -> str:
    """Writes the query of the URL anew, so that the database finds the same parameters as the agent.

    Some servers would split the client's own text at a semicolon, too.
    """
    return "&".join(
        f"{quote_plus(name)}={quote_plus(value, _PLAIN_IN_VALUES)}" for name, value in request.query.items()
    )
