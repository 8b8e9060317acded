"""Functions that the reference node of earlier releases imported, and so did copies of it. They are not offered."""

import re

from etcdmeta.durable_files import is_out_of_space, sync_folder
from etcdmeta.errors import InvalidQuery
from etcdmeta.threads import run_in_thread

__all__ = ["check_comments", "is_out_of_space", "run_in_thread", "sync_folder"]

_QUOTED = re.compile(r"'(?:\\.|[^'\\])*+'" r'|"(?:\\.|[^"\\])*+"')


def check_comments(query: str) -> None:
    """Raises `InvalidQuery` for a deletion whose comment may have swallowed its condition."""
    if "\n" not in query and "--" in _QUOTED.sub("", query):
        what = "a query of one line with a comment"
        raise InvalidQuery(
            f"cannot delete by {what}",
            value=what,
            rule="the comment may have swallowed later lines",
            remedy="remove it, or send the file with curl --data-urlencode q@FILE",
        )
