"""Rules for names, addresses and URLs, and the conversion of text to the stored bytes.

New names follow the rules of InfluxDB 1.x. Imported metadata can contain older names that break them, because InfluxDB
0.9 accepted any name, even one that is not valid UTF-8. Such bytes are represented by lone surrogates, as in Python's
own file names, so that they convert back to the same bytes.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Sequence
from functools import lru_cache
from ipaddress import AddressValueError, IPv6Address
from typing import Final
from urllib.parse import SplitResult, unquote, urlsplit

from etcdmeta.errors import InvalidAddress, InvalidName

MAX_NAME_BYTES: Final = 255
"""Bytes of UTF-8 (InfluxDB 1.x's MaxNameLen)."""

MAX_NAMED = 5
"""How many things a sentence names, and for how many nodes a warning is repeated. The others are counted."""
MAX_SHOWN_LENGTH: Final = 60
_MAX_HOST_LENGTH: Final = 253  # the limit of DNS
_MAX_URL_LENGTH: Final = 2048
_SCHEMES: Final = ("http", "https", "udp")
_HOST: Final = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_.-]*[A-Za-z0-9_.])?")
_UNQUOTED_NAME: Final = re.compile(r"""(?:[^."'\\\s]|(?<=\w)')+""")
_PORT: Final = re.compile(r"[0-9]{1,5}")
_PARAMETER_NAME: Final = re.compile(r"[?&;]([^?&;=]+)=(?=.)")
_URL: Final = re.compile(r"\b(?:https?|udp)://\S*[^\s'\")]")
_PASSWORD: Final = re.compile(r"((?:^|[,\s]|//)[^/@,:\s]*):[^@,\s]*@")


# --- Names


def format_policy(database: str, policy: str) -> str:
    """Return ``DB.POLICY`` in the form that the command line reads."""
    return f"{quote_name(database)}.{quote_name(policy)}"


def quote_name(name: str) -> str:
    """Return one part of ``DB.POLICY``, in double quotes if it needs them."""
    if _UNQUOTED_NAME.fullmatch(name):
        return name
    return '"' + name.replace("\\", "\\\\").replace('"', '\\"') + '"'


def check_name(name: str, what: str = "database") -> str:
    """Return the name if a database or retention policy can have it (InfluxDB 1.x's ValidName).

    InfluxDB uses these names as directory names. ``what`` is the kind of object, for the error message. Raises
    `InvalidName`.
    """
    check_printable_name(name, what)
    if name in {".", ".."} or "/" in name or "\\" in name:
        raise _invalid_name(name, what, "a name is not '.' or '..' and contains neither '/' nor '\\'")
    return name


def check_printable_name(name: str, what: str) -> str:
    """Return the name if a user, continuous query or subscription can have it.

    ``what`` is the kind of object, for the error message. Raises `InvalidName`.
    """
    if not name:
        raise InvalidName(f"the {what} needs a name", value=name, rule="a name is not empty")
    try:
        size = len(name.encode())
    except UnicodeEncodeError as not_text:
        raise _invalid_name(name, what, "a name is valid UTF-8") from not_text
    if size > MAX_NAME_BYTES:
        raise _invalid_name(name, what, f"a name has at most {MAX_NAME_BYTES} bytes of UTF-8, this one has {size}")
    if not name.isprintable():
        # Python's isprintable and Go's unicode.IsPrint agree: letters, marks, numbers, punctuation, symbols
        # and the ASCII space; no control or format characters, no other spaces.
        hidden = next(character for character in name if not character.isprintable())
        raise _invalid_name(name, what, f"a name contains only printable characters, not U+{ord(hidden):04X}")
    return name


def text_to_bytes(text: str) -> bytes:
    """The bytes to store. Raises `InvalidName` for surrogates that do not represent a byte."""
    try:
        return text.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError as not_text:
        raise _invalid_name(text, "object", "a name is valid UTF-8") from not_text


def text_from_bytes(stored: bytes) -> str:
    """The text of stored bytes. Bytes that are not valid UTF-8 become lone surrogates."""
    return stored.decode("utf-8", "surrogateescape")


# --- Addresses and URLs


def check_node_address(address: str) -> str:
    """Return the address of a node if it is ``host:port`` or ``[IPv6]:port``. Raises `InvalidAddress`."""
    host, colon, port = address.rpartition(":")
    if not colon:
        raise _invalid_address(address, "the port is missing")
    if not _is_host(host):
        raise _invalid_address(address, "the host is a name, an IPv4 address, or an IPv6 address in brackets")
    if not _is_port(port):
        raise _invalid_address(address, "the port is a number from 1 to 65535")
    return address


@lru_cache(maxsize=4096)
def canonical_address(address: str) -> str:
    """The spelling by which addresses are compared. Names are not resolved, and what is no address stays as it is.

    It has lower case, no dot at the end of the host, no leading zeros, and the shortest form of an IPv6 address.
    """
    host, _, port = address.rpartition(":")
    if not _is_host(host) or not _is_port(port):
        return address
    if host.startswith("["):
        ip = IPv6Address(host[1:-1])
        host = str(ip.ipv4_mapped or f"[{ip}]")
    else:
        host = host.lower().removesuffix(".")
        if re.fullmatch(r"[0-9]+(\.[0-9]+){3}", host):
            host = ".".join(str(int(part)) for part in host.split("."))
    return f"{host}:{int(port)}"


def is_same_address(one: str, other: str) -> bool:
    """Whether these are spellings of one address."""
    return canonical_address(one) == canonical_address(other)


def mask_passwords(text: str) -> str:
    """Replace passwords in addresses such as ``user:password@host`` by ``…``, so that the text can be shown."""
    return _PASSWORD.sub(r"\1:…@", text)


def mask_destination(url: str) -> str:
    """Like `mask_user`, and also for parameters that are named like secrets, such as InfluxDB's ``p``."""
    return "".join(map(_mask_parameter, re.split("(?=&)", mask_user(url))))


def _mask_parameter(text: str) -> str:
    """``text`` is a part of a URL, up to the next ``&``. Servers decode the names of parameters, too."""
    for found in _PARAMETER_NAME.finditer(text):
        name = unquote(found[1]).lower()
        if name == "p" or name.endswith(("password", "token", "secret", "key")):
            return text[: found.end()] + "…"
    return text


def mask_urls(text: str) -> str:
    """`mask_destination` for each URL in a text."""
    return _URL.sub(lambda url: mask_destination(url[0]), text)


def mask_user(url: str) -> str:
    """Replace the user and token in one URL by ``…``, whatever characters they have."""
    before, at, host = url.rpartition("@")
    if not at or re.match(r"\w+://[^/@]+:[0-9]+/", before):  # the @ is in the path
        return url
    scheme = re.match(r"\w+://", before)
    return f"{scheme[0] if scheme else ''}…@{host}"


def check_destination(url: str) -> str:
    """Return the destination of a subscription if it is an http, https or udp URL with a host and a port.

    With http and https, it may have ``USER:TOKEN@``. Raises `InvalidAddress`, whose message does not contain them.
    """
    if len(url) > _MAX_URL_LENGTH:
        shown = mask_destination(url)[:MAX_SHOWN_LENGTH] + "…"
        raise _invalid_destination(shown, f"a URL has at most {_MAX_URL_LENGTH} characters")
    if not url.isascii() or not url.isprintable() or " " in url:
        raise _invalid_destination(url, "a URL contains only printable ASCII characters without spaces")
    try:
        parts = urlsplit(url)
    except ValueError:
        raise _invalid_destination("this address", "the destination is a valid URL") from None
    if parts.scheme not in _SCHEMES:
        raise _invalid_destination(url, "the scheme is http, https or udp")
    if "@" in parts.netloc and parts.scheme == "udp":
        raise _invalid_destination(url, "udp has no user name and no password")
    host, colon, port = _without_user(parts).rpartition(":")
    if not colon or not _is_host(host) or not _is_port(port):
        raise _invalid_destination(url, "the URL has a host and a port")
    return url


def _is_host(text: str) -> bool:
    if text.startswith("[") and text.endswith("]"):
        try:
            IPv6Address(text[1:-1])
        except AddressValueError:
            return False
        return True
    return len(text) <= _MAX_HOST_LENGTH and _HOST.fullmatch(text) is not None


def _is_port(text: str) -> bool:
    return _PORT.fullmatch(text) is not None and 1 <= int(text) <= 65535


def _without_user(parts: SplitResult) -> str:
    return parts.netloc.rpartition("@")[2]


# --- Error messages


def quote_short(text: str) -> str:
    """The text quoted, shortened, and with control characters escaped, so that it is safe on a terminal."""
    return repr(text if len(text) <= MAX_SHOWN_LENGTH else text[:MAX_SHOWN_LENGTH] + "…")


def _invalid_name(name: str, what: str, rule: str) -> InvalidName:
    return InvalidName(
        f"{quote_short(name)} is not a valid {what} name", value=name, rule=rule, remedy="choose another name"
    )


def _invalid_address(address: str, rule: str) -> InvalidAddress:
    masked = mask_passwords(address)
    return InvalidAddress(
        f"{quote_short(masked)} is not a valid node address",
        value=masked,
        rule=rule,
        remedy="write it as host:8088",
    )


def _invalid_destination(url: str, rule: str) -> InvalidAddress:
    shown = mask_destination(url)
    return InvalidAddress(
        f"a subscription cannot send to {shown}", value=shown, rule=rule, remedy="write it as http://h1:9092"
    )


def split_list(text: str) -> list[str]:
    """The entries between commas. The list may end with a comma, as one that a shell's loop has built does.

    Other empty entries are returned, for the caller to refuse: they usually stand for a variable that is not set.
    """
    return [entry.strip() for entry in text.strip().removesuffix(",").split(",")]


def pluralize(count: int, noun: str, plural: str = "") -> str:
    """``1 shard``, ``2 shards``, ``3 policies``, ``10,000 shards``."""
    return f"{count:,} {noun if count == 1 else plural or noun + 's'}"


def list_some(names: Sequence[object], most: int = MAX_NAMED) -> str:
    """``1, 2, 3``; if there are more than ``most`` names, ``1, 2, 3, 4, 5 and 7 more``."""
    more = f" and {len(names) - most:,} more" if len(names) > most else ""
    return ", ".join(map(str, names[:most])) + more


def name_nodes(node_ids: Iterable[int]) -> str:
    """``n1, n2``: each node once, in the order of the ids, and shortened like `list_some`."""
    return list_some([f"n{node_id}" for node_id in sorted(set(node_ids))])


def is_loopback(host: str) -> bool:
    """Whether a host is ``localhost`` or a loopback address. Other names are not resolved."""
    try:
        return host.lower() == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:  # another name
        return False


def format_size(count: int | None) -> str:
    """``512 B``, ``12 MiB``, ``1.4 GiB``; "" for None."""
    if count is None:
        return ""
    value = float(count)
    for unit in ("B", "KiB", "MiB", "GiB", "TiB"):
        if value < 1024:
            return f"{value:.1f} {unit}" if value < 10 and unit != "B" else f"{value:.0f} {unit}"
        value /= 1024
    return f"{value:.1f} PiB"
