"""Looks up the names of hosts in `etcdmeta.threads`.

asyncio and aiohttp would use the loop's executor. That refuses work once the program's main thread has returned, and
the program's own work can occupy all its threads.
"""

from __future__ import annotations

import socket
from typing import Any

from aiohttp.abc import AbstractResolver, ResolveResult

from etcdmeta.threads import Threads, run_in_thread

_NUMERIC_ADDRESS = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
_MAX_THREADS = 16
"""While the name server is slow, a node would otherwise have a thread for each of its peers."""


class Resolver(AbstractResolver):
    """Resolves host names for a connector of aiohttp. It need not be closed."""

    def __init__(self) -> None:
        self._threads = Threads("resolver", _MAX_THREADS)

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        return await self._threads.run(_look_up, host, port, family, socket.AI_ADDRCONFIG)

    async def close(self) -> None:
        """There is nothing to release."""


async def find_listening_addresses(host: str, port: int) -> list[str]:
    """The IP addresses at which a server for this host listens. An empty host means all interfaces. Raises OSError."""
    found = await run_in_thread(_look_up, host, port, socket.AF_UNSPEC, socket.AI_PASSIVE)
    return [result["host"] for result in found]


def _look_up(host: str, port: int, family: socket.AddressFamily, flags: int) -> list[ResolveResult]:
    found = socket.getaddrinfo(host or None, port, family, socket.SOCK_STREAM, flags=flags)
    return [
        ResolveResult(
            hostname=host,
            host=_format_ip(address),
            port=port,
            family=found_family,
            proto=protocol,
            flags=_NUMERIC_ADDRESS,
        )
        for found_family, _, protocol, _, address in found
    ]


def _format_ip(address: tuple[Any, ...]) -> str:
    """Unlike the first field of the address, the result names the interface of a link-local IPv6 address."""
    ip, _ = socket.getnameinfo(address, socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)
    return ip
