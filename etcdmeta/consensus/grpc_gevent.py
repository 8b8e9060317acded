"""Prepares gRPC for a program with green threads. Otherwise its first call would stop the whole process for ever."""

from __future__ import annotations

from grpc._cython import cygrpc
from grpc.experimental.gevent import init_gevent

from etcdmeta.errors import ConfigurationInvalid
from etcdmeta.green_threads import find_green_library


def prepare_for_green_threads() -> None:
    """Adapts gRPC to gevent, if needed, before a channel is opened. With eventlet, raises `ConfigurationInvalid`."""
    library = find_green_library()
    if library == "eventlet":
        raise ConfigurationInvalid(
            "cannot connect: eventlet has replaced the threads of this process",
            value=library,
            rule="gRPC works with Python's threads, and with those of gevent",
            remedy="use gevent, or call eventlet.monkey_patch(thread=False)",
        )
    # gRPC has no public way to ask whether the program has done this. A second call would start a second receiver.
    if library == "gevent" and not getattr(cygrpc, "g_gevent_activated", False):
        init_gevent()
