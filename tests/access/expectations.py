"""What a caller must get: the table of access.md, and the rules in the text around it."""

from enum import Enum

from tests.access.callers import CERTIFIED_NAME, OWN_HOST, Caller, Page
from tests.access.probes import Probe
from tests.access.setups import LOOPBACK, SHARD_SERVER, Setup
from tests.access.table import GRPC, HTTP, NODE, Rule


class Outcome(Enum):
    ADMITTED = "admitted"
    UNAUTHORIZED = "401"
    FORBIDDEN = "403"
    MISDIRECTED = "421"
    NO_CONNECTION = "no connection"
    OTHER = "another response"
    """It shows neither an admission nor a refusal, such as 404 and 503."""


ADMITTED, FORBIDDEN = {Outcome.ADMITTED}, {Outcome.FORBIDDEN}
REFUSED = {Outcome.UNAUTHORIZED, Outcome.FORBIDDEN}


def offers_tls(setup: Setup, port: str) -> bool:
    return setup.is_mutual if port == NODE else setup.has_tls


def can_connect(setup: Setup, port: str, caller: Caller) -> bool:
    if port == HTTP or not offers_tls(setup, port):
        return True
    is_trusted = caller.certificate is not None and caller.certificate.is_trusted
    return caller.uses_tls and (is_trusted or not setup.is_mutual)


def expect(setup: Setup, kind: str, had_admin: bool, caller: Caller, probe: Probe, rule: Rule) -> set[Outcome]:
    """Returns the outcomes that the manual allows. ``had_admin``: whether the cluster has ever had an admin."""
    port = probe.route.port
    if not can_connect(setup, port, caller):
        return {Outcome.NO_CONNECTION}
    if "Host" in caller.headers and not (setup.has_tls and caller.headers["Host"] == CERTIFIED_NAME):
        return {Outcome.MISDIRECTED}
    if rule.user == "everybody":
        return ADMITTED
    if _is_forbidden_to_browser(caller, probe, rule):
        return FORBIDDEN
    if rule.certificate in _find_rights(setup, port, caller):
        return ADMITTED
    if rule.user == "no login":
        return REFUSED if offers_tls(setup, port) else ADMITTED
    if port == HTTP and setup.http_host != LOOPBACK and not (setup.is_insecure or (setup.has_tls and caller.uses_tls)):
        return FORBIDDEN
    if not had_admin:
        return ADMITTED if _is_open_without_admin(setup, kind, port) else FORBIDDEN
    if caller.login is None or not caller.login.audiences:
        return REFUSED if port == NODE and setup.is_mutual else {Outcome.UNAUTHORIZED}
    return ADMITTED if (probe.users or rule.user) in caller.login.audiences else FORBIDDEN


def _is_forbidden_to_browser(caller: Caller, probe: Probe, rule: Rule) -> bool:
    if caller.page is None:
        return False
    if caller.page is Page.OF_OTHER_SITE or rule.user == "no login":
        return True
    return probe.is_change if probe.method == "GET" else caller.page is Page.LINK


def _find_rights(setup: Setup, port: str, caller: Caller) -> set[str]:
    """The values of the column *Certificate* that include a caller who can connect."""
    rights = {"any"}
    if port == HTTP or not setup.is_mutual:
        return rights
    rights |= caller.certificate.rights if setup.has_rules else {"read"}
    is_node = "join" in rights if setup.has_rules else OWN_HOST in caller.certificate.names
    return rights | {"a node's", "read", "execute"} if is_node and port != GRPC else rights


def _is_open_without_admin(setup: Setup, kind: str, port: str) -> bool:
    if port == NODE:
        return not setup.is_mutual
    return setup.http_host == LOOPBACK and not setup.has_tls and kind != SHARD_SERVER
