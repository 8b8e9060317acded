"""Finds the ports and routes of a running agent, without asking it for them."""

import ipaddress
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from unittest.mock import patch

import grpc
from aiohttp import web
from google.protobuf.descriptor_pool import DescriptorPool
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

from tests.access.probes import NOT_A_MESSAGE
from tests.access.table import GRPC, Route
from tests.rigs.waiting import TIMEOUT

_NET = Path("/proc/self/net")
_WAITING_STATES = {"tcp": "0A", "tcp6": "0A", "udp": "07", "udp6": "07"}
_UNIX_LISTENS = "00010000"


def find_listening_sockets() -> set[str]:
    """Those of this process: ``host:port`` for TCP, and with the protocol before it for others."""
    own = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            own.add(os.readlink(descriptor))
    return {address for inode, address in _list_listening_sockets() if f"socket:[{inode}]" in own}


def _list_listening_sockets() -> Iterator[tuple[str, str]]:
    for protocol, waiting in _WAITING_STATES.items():
        for fields in _read_lines(protocol):
            if fields[3] == waiting:
                yield fields[9], ("" if protocol.startswith("tcp") else "udp ") + _decode_address(fields[1])
    for fields in _read_lines("unix"):
        if fields[3] == _UNIX_LISTENS:
            yield fields[6], f"unix {fields[-1]}"


def _read_lines(protocol: str) -> list[list[str]]:
    file = _NET / protocol
    return [line.split() for line in file.read_text(errors="replace").splitlines()[1:]] if file.exists() else []


def _decode_address(text: str) -> str:
    """The kernel prints an address as words of 32 bits."""
    words, port = text.split(":")
    raw = b"".join(int(words[at : at + 8], 16).to_bytes(4, sys.byteorder) for at in range(0, len(words), 8))
    address = ipaddress.ip_address(raw)
    return f"{getattr(address, 'ipv4_mapped', None) or address}:{int(port, 16)}"


@contextmanager
def catch_applications() -> Iterator[list[web.Application]]:
    """Collects the applications of aiohttp that start during the block."""
    started, startup = [], web.Application.startup

    async def catch(application: web.Application) -> None:
        started.append(application)
        await startup(application)

    with patch.object(web.Application, "startup", catch):
        yield started


def find_http_routes(port: str, application: web.Application) -> set[Route]:
    return {Route(port, route.method, route.resource.canonical) for route in application.router.routes()}


def find_grpc_routes(channel: grpc.Channel) -> dict[Route, str]:
    """Returns each method with its full path. The table names the service only for gRPC's standard ones."""
    reflection = ProtoReflectionDescriptorDatabase(channel)
    pool, paths = DescriptorPool(reflection), {}
    for service in map(pool.FindServiceByName, reflection.get_services()):
        prefix = f"{service.name}/" if service.full_name.startswith("grpc.") else ""
        for method in service.methods:
            route = Route(GRPC, "", prefix + method.name)
            assert route not in paths, f"the table cannot tell the two methods {method.name} apart"
            paths[route] = f"/{service.full_name}/{method.name}"
    return {route: path for route, path in paths.items() if _is_implemented(channel, path)}


def _is_implemented(channel: grpc.Channel, path: str) -> bool:
    """The schemas of the standard services have methods that the agent lacks."""
    return channel.unary_unary(path).future(NOT_A_MESSAGE, timeout=TIMEOUT).code() is not grpc.StatusCode.UNIMPLEMENTED
