"""What a caller must get: the table of access.md, and the rules in the text around it."""

from dataclasses import dataclass
from enum import Enum

from tests.access.callers import CERTIFIED_NAME, OWN_HOST, Caller, Issuer, Page, Token
from tests.access.probes import Probe
from tests.access.setups import LOOPBACK, SHARD_SERVER, Setup
from tests.access.table import GRPC, HTTP, NODE, Rule


class Outcome(Enum):
    ADMITTED = "admitted"
    UNAUTHORIZED = "401"
    FORBIDDEN = "403"
    MISDIRECTED = "421"
    SENDER_REMOVED = "503 for a removed node"
    """A refusal between nodes after which the sender marks no owner."""
    NO_CONNECTION = "no connection"
    OTHER = "another response"
    """It shows neither an admission nor a refusal, such as 404 and 503."""


ADMITTED, FORBIDDEN = {Outcome.ADMITTED}, {Outcome.FORBIDDEN}
REFUSED = {Outcome.UNAUTHORIZED, Outcome.FORBIDDEN}


@dataclass
class History:
    """What has happened to a cluster."""

    had_admin: bool = False
    is_upgraded: bool = True


def offers_tls(setup: Setup, port: str) -> bool:
    return setup.is_mutual if port == NODE else setup.has_tls


def can_connect(setup: Setup, port: str, caller: Caller) -> bool:
    if port == HTTP or not offers_tls(setup, port):
        return True
    trusted = [Issuer.CLUSTER] + [Issuer.USERS] * setup.has_user_ca
    is_trusted = caller.certificate is not None and caller.certificate.issuer in trusted
    return caller.uses_tls and (is_trusted or not setup.is_mutual)


def expect(setup: Setup, kind: str, history: History, caller: Caller, probe: Probe, rule: Rule) -> set[Outcome]:
    """Returns the outcomes that the manual allows."""
    port = probe.route.port
    if not can_connect(setup, port, caller):
        return {Outcome.NO_CONNECTION}
    if "Host" in caller.headers and not (setup.has_tls and caller.headers["Host"] == CERTIFIED_NAME):
        return {Outcome.MISDIRECTED}
    if rule.user == "everybody":
        return ADMITTED
    if _is_forbidden_to_browser(caller, probe, rule):
        return FORBIDDEN
    if port == HTTP and setup.http_host != LOOPBACK and not (setup.is_insecure or (setup.has_tls and caller.uses_tls)):
        return FORBIDDEN
    if setup.asks_for_token and caller.token in (Token.OWN, Token.MEMBER):
        return ADMITTED
    if rule.certificate in _find_rights(setup, port, caller):
        return ADMITTED
    needs_token = setup.asks_for_token and (history.is_upgraded or port != NODE)
    if rule.user == "no login":
        if needs_token and port == NODE and caller.token is Token.REMOVED_NODE:
            return {Outcome.SENDER_REMOVED}
        return REFUSED if offers_tls(setup, port) or needs_token else ADMITTED
    audience = probe.users or rule.user
    if port == NODE and setup.is_mutual and caller.certificate.audiences:  # No password counts then.
        return ADMITTED if audience in caller.certificate.audiences else FORBIDDEN
    if not history.had_admin:
        if needs_token:
            return FORBIDDEN if caller.login else REFUSED
        return ADMITTED if _is_open_without_admin(setup, kind, port) else FORBIDDEN
    if caller.login is None or not caller.login.audiences:
        return REFUSED if port == NODE and setup.is_mutual else {Outcome.UNAUTHORIZED}
    return ADMITTED if audience in caller.login.audiences else FORBIDDEN


def _is_forbidden_to_browser(caller: Caller, probe: Probe, rule: Rule) -> bool:
    if caller.page is None:
        return False
    if caller.page is Page.OF_OTHER_SITE or rule.user == "no login":
        return True
    return probe.is_change if probe.method == "GET" else caller.page is Page.LINK


def _find_rights(setup: Setup, port: str, caller: Caller) -> set[str]:
    """The values of the column *Certificate* that include a caller who can connect."""
    rights = {"any"}
    if port == HTTP or not offers_tls(setup, port) or setup.asks_for_token:
        return rights
    if not setup.is_mutual:
        return rights | {"read"} if setup.lets_all_read else rights
    certificate = caller.certificate
    if port == GRPC and "admins" in certificate.audiences:
        rights |= {"read", "execute"}
    if certificate.issuer is Issuer.USERS:
        return rights
    if setup.has_rules:
        rights |= certificate.rights
    is_node = "join" in rights if setup.has_rules else OWN_HOST in certificate.names
    if is_node or setup.lets_all_read:
        rights.add("read")
    return rights | {"a node's", "read", "execute"} if is_node and port != GRPC else rights


def _is_open_without_admin(setup: Setup, kind: str, port: str) -> bool:
    if port == NODE:
        return not setup.is_mutual
    return setup.http_host == LOOPBACK and not setup.has_tls and kind != SHARD_SERVER
