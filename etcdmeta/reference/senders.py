"""Finds out who has sent a deletion to the node's port."""

from urllib.parse import unquote

from aiohttp import web

from etcdmeta.agent.http.forward import ACTOR_HEADER

_MAX_CLAIM_CHARACTERS = 90
_MAX_NAME_CHARACTERS = 50
"""With an address, both fit into the 200 characters that an agent accepts as an actor."""


def is_from_web_page(request: web.Request) -> bool:
    """Any site can make its visitor's browser post a form, with the visitor's certificate.

    It is not enough to compare the origin with ``Host``, as an agent does. This port accepts any ``Host``, so a site
    could resolve its own name to the node's address.
    """
    return "Origin" in request.headers or "Sec-Fetch-Site" in request.headers


def find_actor(request: web.Request) -> str:
    """The author for the history. An agent names its user, but so could any client, so the sender is always shown."""
    sender = f"{_find_certificate_name(request)[:_MAX_NAME_CHARACTERS]}@{request.remote}"
    claim = unquote(request.headers.get(ACTOR_HEADER, ""))[:_MAX_CLAIM_CHARACTERS]
    actor = f"{claim} via {sender}" if claim else sender
    return "".join(character if character.isprintable() else "?" for character in actor)


def _find_certificate_name(request: web.Request) -> str:
    certificate = request.get_extra_info("peercert") or {}
    names = [value for part in certificate.get("subject", ()) for kind, value in part if kind == "commonName"]
    names += [value for _, value in certificate.get("subjectAltName", ())]
    return str(names[0]) if names else "anonymous"
