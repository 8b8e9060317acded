"""Finds out who has sent a deletion to the node's port."""

from urllib.parse import unquote

from aiohttp import web

from etcdmeta.agent.http.auth import get_user
from etcdmeta.agent.http.forward import ACTOR_HEADER

_MAX_CLAIM_CHARACTERS = 90
_MAX_NAME_CHARACTERS = 50
"""With an address, both fit into the 200 characters that an agent accepts as an actor."""


def find_actor(request: web.Request) -> str:
    """The author for the history. An agent names its user, but so could any client, so the sender is always shown."""
    user = get_user(request)
    name = _find_certificate_name(request) if user is None else user.name
    sender = f"{name[:_MAX_NAME_CHARACTERS]}@{request.remote}"
    claim = unquote(request.headers.get(ACTOR_HEADER, ""))[:_MAX_CLAIM_CHARACTERS]
    actor = f"{claim} via {sender}" if claim else sender
    return "".join(character if character.isprintable() else "?" for character in actor)


def _find_certificate_name(request: web.Request) -> str:
    certificate = request.get_extra_info("peercert") or {}
    names = [value for part in certificate.get("subject", ()) for kind, value in part if kind == "commonName"]
    names += [value for _, value in certificate.get("subjectAltName", ())]
    return str(names[0]) if names else "anonymous"
