"""The clients that try each route. To add one, put it into a list at the end; `expectations` says what it gets."""

from dataclasses import dataclass, field, replace
from enum import Enum, auto

DATABASE, OTHER_DATABASE = "weather", "other"
CERTIFIED_NAME = "db-1.db.example"
"""A name in the agents' certificate that none of their addresses has."""
OWN_HOST = "the host of the nodes"
"""Stands for their IP address, as a name in a certificate."""


@dataclass(frozen=True)
class Login:
    """``audiences``: the values of the column *User* that include it, for requests about `DATABASE`."""

    user: str
    password: str
    audiences: frozenset[str]


def _make_login(user: str, *audiences: str) -> Login:
    return Login(user, f"{user}-secret", frozenset({"users", *audiences}))


ADMIN_LOGIN = _make_login("admin", "admins", "readers", "writers")
READER_LOGIN, WRITER_LOGIN = _make_login("reader", "readers"), _make_login("writer", "writers")
WRONG_LOGIN = Login("admin", "guessed", frozenset())
GRANTS = {
    READER_LOGIN: (DATABASE, "read"),
    WRITER_LOGIN: (DATABASE, "write"),
    _make_login("other-reader"): (OTHER_DATABASE, "read"),
    _make_login("other-writer"): (OTHER_DATABASE, "write"),
}


@dataclass(frozen=True)
class Certificate:
    """``rights``: what `RULES` give it. ``is_trusted``: whether the agents' authority has signed it."""

    names: tuple[str, ...]
    rights: frozenset[str] = frozenset()
    is_trusted: bool = True


RULES = {"read": ("*.app.example",), "execute": ("*.ops.example",), "join": ("*.db.example",)}
WITHOUT_RULE = Certificate(("visitor.example",))
FOR_READING = Certificate(("dashboard.app.example",), frozenset({"read"}))
FOR_EXECUTING = Certificate(("alice.ops.example",), frozenset({"read", "execute"}))
OF_NODE = Certificate(("db-9.db.example", OWN_HOST), frozenset({"read", "join"}))


class Page(Enum):
    """Why a browser sends the request."""

    OF_OTHER_SITE = auto()
    LINK = auto()
    OF_SAME_ORIGIN = auto()


@dataclass(frozen=True)
class Caller:
    """It uses TLS wherever the port offers that, unless ``uses_tls`` is off. ``{origin}`` in a header is the port's."""

    name: str
    login: Login | None = None
    certificate: Certificate | None = None
    uses_tls: bool = True
    page: Page | None = None
    headers: dict[str, str] = field(default_factory=dict)


STRANGER = Caller("a stranger")
GUESSER = Caller("a wrong password", WRONG_LOGIN, WITHOUT_RULE)
ADMIN = Caller("an admin", ADMIN_LOGIN, WITHOUT_RULE)
READER, WRITER, *_OTHER_USERS = (Caller(f"the user {login.user}", login, WITHOUT_RULE) for login in GRANTS)
PEER = Caller("a node", certificate=OF_NODE)
VISITOR = Caller("a stranger who can connect", certificate=WITHOUT_RULE)

CLIENTS = [STRANGER, GUESSER, READER, WRITER, *_OTHER_USERS, ADMIN, PEER]
"""They show their certificates only with mutual TLS."""

TLS_CLIENTS = [Caller("an admin without TLS", ADMIN_LOGIN, uses_tls=False)]

MUTUAL_TLS_CLIENTS = [
    VISITOR,
    Caller("an admin without a certificate", ADMIN_LOGIN),
    Caller("a node of another authority", certificate=replace(OF_NODE, is_trusted=False)),
    Caller("a certificate with only the nodes' host", certificate=Certificate((OWN_HOST,))),
    Caller("a certificate for reading", certificate=FOR_READING),
    Caller("a certificate for reading, with a writer's password", WRITER_LOGIN, FOR_READING),
    Caller("a certificate for executing", certificate=FOR_EXECUTING),
    Caller("a certificate for executing, with a wrong password", WRONG_LOGIN, FOR_EXECUTING),
]


def _make_browser(name: str, page: Page | None, headers: dict[str, str]) -> Caller:
    """It has all rights, so that only its headers can be the reason for a refusal."""
    return Caller(name, ADMIN_LOGIN, OF_NODE, page=page, headers=headers)


def _describe_fetch(site: str, mode: str, destination: str) -> dict[str, str]:
    return {"User-Agent": "Mozilla/5.0", "Sec-Fetch-Site": site, "Sec-Fetch-Mode": mode, "Sec-Fetch-Dest": destination}


BROWSERS = [
    _make_browser("a script of another site", Page.OF_OTHER_SITE, {"Origin": "https://other.example"}),
    _make_browser("an image of another site", Page.OF_OTHER_SITE, _describe_fetch("cross-site", "no-cors", "image")),
    _make_browser("a page at another port", Page.OF_OTHER_SITE, _describe_fetch("same-site", "no-cors", "empty")),
    _make_browser("a link or form of another site", Page.LINK, _describe_fetch("cross-site", "navigate", "document")),
    _make_browser(
        "a page of the port itself",
        Page.OF_SAME_ORIGIN,
        {"Origin": "{origin}", **_describe_fetch("same-origin", "cors", "empty")},
    ),
    _make_browser("an unknown Host", None, {"Host": "other.example"}),
    _make_browser("the certificate's name as Host", None, {"Host": CERTIFIED_NAME}),
]
