"""Functions that the reference node of earlier releases imported, and so did copies of it. They are not offered."""

import re
from dataclasses import replace

from aiohttp import web

from etcdmeta.agent.http import forms
from etcdmeta.agent.http.cuts import has_left
from etcdmeta.durable_files import is_out_of_space, sync_folder
from etcdmeta.errors import InvalidQuery
from etcdmeta.threads import run_in_thread

__all__ = ["check_comments", "has_left", "is_dry_run", "is_out_of_space", "read_form", "run_in_thread", "sync_folder"]

_FORM = web.RequestKey("form", forms.Form)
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


async def read_form(request: web.Request) -> dict[str, str]:
    """The parameters in URL and body."""
    form = await forms.read_form(request)
    request[_FORM] = replace(form, parameters={})  # An idle connection holds its last request.
    return form.parameters


async def is_dry_run(request: web.Request) -> bool:
    """For a deletion, after `read_form`."""
    return request[_FORM].is_dry_run()
