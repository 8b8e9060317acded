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
OTHER_READER_LOGIN, OTHER_WRITER_LOGIN = _make_login("other-reader"), _make_login("other-writer")
WRONG_LOGIN = Login("admin", "guessed", frozenset())
GRANTS = {
    READER_LOGIN: (DATABASE, "read"),
    WRITER_LOGIN: (DATABASE, "write"),
    OTHER_READER_LOGIN: (OTHER_DATABASE, "read"),
    OTHER_WRITER_LOGIN: (OTHER_DATABASE, "write"),
}


class Issuer(Enum):
    CLUSTER = auto()
    USERS = auto()
    FOREIGN = auto()


@dataclass(frozen=True)
class Certificate:
    """``names``: the alternative ones. ``rights``: what `RULES` give these names.

    ``audiences``: those of the user whom ``common_name`` names, if any. They can change while the certificate stays.
    """

    names: tuple[str, ...]
    rights: frozenset[str] = frozenset()
    issuer: Issuer = Issuer.CLUSTER
    common_name: str | None = None
    audiences: frozenset[str] = field(default=frozenset(), compare=False)


RULES = {"read": ("*.app.example",), "execute": ("*.ops.example",), "join": ("*.db.example",)}
WITHOUT_RULE = Certificate(("visitor.example",))
FOR_READING = Certificate(("dashboard.app.example",), frozenset({"read"}))
FOR_EXECUTING = Certificate(("alice.ops.example",), frozenset({"read", "execute"}))
OF_NODE = Certificate(("db-9.db.example", OWN_HOST), frozenset({"read", "join"}))


def _certify(login: Login, issuer: Issuer = Issuer.USERS) -> Certificate:
    return replace(WITHOUT_RULE, issuer=issuer, common_name=login.user, audiences=login.audiences)


OF_ADMIN, OF_READER, OF_WRITER = map(_certify, (ADMIN_LOGIN, READER_LOGIN, WRITER_LOGIN))
OF_NO_USER = Certificate(
    (*OF_NODE.names, CERTIFIED_NAME, *FOR_READING.names, *FOR_EXECUTING.names),
    frozenset(RULES),
    Issuer.USERS,
    common_name=CERTIFIED_NAME,
)


class Token(Enum):
    """Whose file ``token`` a caller has."""

    OWN = auto()
    MEMBER = auto()
    REMOVED_NODE = auto()
    OTHER_CLUSTER = auto()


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
    token: Token | None = None
    uses_tls: bool = True
    page: Page | None = None
    headers: dict[str, str] = field(default_factory=dict)


STRANGER = Caller("a stranger")
GUESSER = Caller("a wrong password", WRONG_LOGIN, WITHOUT_RULE)
ADMIN = Caller("an admin", ADMIN_LOGIN, WITHOUT_RULE)
READER, WRITER, *_OTHER_USERS = (Caller(f"the user {login.user}", login, WITHOUT_RULE) for login in GRANTS)
PEER = Caller("a node", certificate=OF_NODE)
VISITOR = Caller("a stranger who can connect", certificate=WITHOUT_RULE)
LOCAL_PROGRAM = Caller("the node's own token", certificate=WITHOUT_RULE, token=Token.OWN)
WRONG_TOKEN = replace(LOCAL_PROGRAM, name="the token of another cluster", token=Token.OTHER_CLUSTER)
MEMBER = replace(LOCAL_PROGRAM, name="the token of another member", token=Token.MEMBER)
REMOVED_NODE = replace(LOCAL_PROGRAM, name="the token of a removed node", token=Token.REMOVED_NODE)

CLIENTS = [STRANGER, GUESSER, READER, WRITER, *_OTHER_USERS, ADMIN, PEER]
"""They show their certificates only with mutual TLS."""

TOKEN_CLIENTS = [WRONG_TOKEN, LOCAL_PROGRAM]

TLS_CLIENTS = [Caller("an admin without TLS", ADMIN_LOGIN, uses_tls=False)]

NODE_BY_HOST = Caller("a certificate with only the nodes' host", certificate=Certificate((OWN_HOST,)))
MUTUAL_TLS_CLIENTS = [
    VISITOR,
    Caller("an admin without a certificate", ADMIN_LOGIN),
    Caller("a node of another authority", certificate=replace(OF_NODE, issuer=Issuer.FOREIGN)),
    NODE_BY_HOST,
    Caller("a certificate for reading", certificate=FOR_READING),
    Caller("a certificate for reading, with a writer's password", WRITER_LOGIN, FOR_READING),
    Caller("a certificate for executing", certificate=FOR_EXECUTING),
    Caller("a certificate for executing, with a wrong password", WRONG_LOGIN, FOR_EXECUTING),
]

CERTIFIED_ADMIN = Caller("an admin's certificate", certificate=OF_ADMIN)
CERTIFIED_READER = Caller("a reader's certificate", certificate=OF_READER)
CERTIFIED_WRITER = Caller("a writer's certificate", certificate=OF_WRITER)
FALSE_NODE = Caller("a certificate of the users' authority with a node's names and all rules", certificate=OF_NO_USER)
WRITER_WITH_ADMINS_PASSWORD = Caller("a writer's certificate, with an admin's password", ADMIN_LOGIN, OF_WRITER)

CERTIFIED_USERS = [
    CERTIFIED_WRITER,
    CERTIFIED_READER,
    CERTIFIED_ADMIN,
    Caller("the certificate of another database's writer", certificate=_certify(OTHER_WRITER_LOGIN)),
    Caller("a writer's certificate of the cluster's authority", certificate=_certify(WRITER_LOGIN, Issuer.CLUSTER)),
    Caller("an admin's name in another case", certificate=_certify(Login("Admin", "", frozenset()))),
    Caller("an admin's name as an alternative name", certificate=Certificate(("admin",), issuer=Issuer.USERS)),
    FALSE_NODE,
    WRITER_WITH_ADMINS_PASSWORD,
]

RARE_CERTIFIED_USERS = [
    Caller("the certificate of another database's reader", certificate=_certify(OTHER_READER_LOGIN)),
    Caller("an admin's certificate of the cluster's authority", certificate=_certify(ADMIN_LOGIN, Issuer.CLUSTER)),
    Caller("an admin's certificate of another authority", certificate=_certify(ADMIN_LOGIN, Issuer.FOREIGN)),
    Caller("an admin's name as an alternative name, of the cluster's authority", certificate=Certificate(("admin",))),
    Caller(
        "an admin's name as an alternative name in a reader's certificate",
        certificate=replace(OF_READER, names=("admin",)),
    ),
    Caller(
        "a writer's certificate with a node's names and all rules",
        certificate=replace(OF_WRITER, names=OF_NO_USER.names, rights=OF_NO_USER.rights),
    ),
    Caller(
        "a writer's certificate of the cluster's authority, with the rule for reading",
        certificate=replace(FOR_READING, common_name=WRITER_LOGIN.user, audiences=WRITER_LOGIN.audiences),
    ),
    Caller("a writer's certificate, with a wrong password", WRONG_LOGIN, OF_WRITER),
    Caller("an admin's certificate, with a reader's password", READER_LOGIN, OF_ADMIN),
    Caller("a certificate of the users' authority for no user, with a reader's password", READER_LOGIN, OF_NO_USER),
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

BROWSERS_WITH_TOKEN = [
    replace(browser, name=f"{browser.name}, with a token", login=None, token=Token.OWN) for browser in BROWSERS
]
