"""Runs an agent as a process: handles signals, notifies systemd, and ends within five seconds."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
import threading
from collections.abc import Callable

from aiohttp import web

from etcdmeta.agent.agent import Agent
from etcdmeta.agent.config import AgentConfig
from etcdmeta.agent.http.auth import Authenticator
from etcdmeta.agent.open_files import GRPC_PORT_PART_IN_NODE
from etcdmeta.agent.service.server import MAX_CONNECTIONS, raise_open_files
from etcdmeta.agent.systemd import SystemdNotifier

log = logging.getLogger("etcdmeta.agent")

MAX_SHUTDOWN_SECONDS = 4.8
"""The process ends this long after a signal, even if a part of it hangs."""


class StandaloneAgent(Agent):
    """An agent whose process contains no database. Unlike one that does, it outlives its database."""

    def __init__(self, config: AgentConfig, *, routes: Callable[[Agent, Authenticator], list[web.RouteDef]]) -> None:
        super().__init__(config, routes=routes)
        self._is_database_unchecked = config.data_dir is not None and config.database_check is None


def run(agent: Agent, on_ready: Callable[[], None] = lambda: None) -> None:
    """Runs an agent until SIGTERM or SIGINT. SIGHUP reloads its certificates.

    Must be called in the main thread. Raises the errors of `etcdmeta.agent.Agent.run`.
    """
    raise_open_files(useful=round(MAX_CONNECTIONS / GRPC_PORT_PART_IN_NODE))
    asyncio.run(_run(agent, on_ready))


async def _run(agent: Agent, on_ready: Callable[[], None]) -> None:
    notifier = agent.health.notifier = SystemdNotifier.from_environ()
    loop = asyncio.get_running_loop()
    reload_tasks: set[asyncio.Task[None]] = set()  # keeps references, as asyncio requires

    def stop(number: signal.Signals) -> None:
        log.info("received %s: stopping", number.name)
        notifier.stopping()
        timer = threading.Timer(MAX_SHUTDOWN_SECONDS, _force_exit)
        timer.daemon = True
        timer.start()
        agent.end()

    def reload() -> None:
        log.info("received SIGHUP: reloading the certificates")
        task = asyncio.ensure_future(agent.reload())
        reload_tasks.add(task)
        task.add_done_callback(reload_tasks.discard)

    def announce() -> None:
        notifier.ready(agent.health.status_line())
        on_ready()

    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop, number)
    loop.add_signal_handler(signal.SIGHUP, reload)
    notifier.status("starting")
    await agent.run(on_ready=announce)


def _force_exit() -> None:
    """Ends the process although a part of it still hangs. The node's lease expires by itself."""
    log.error("the shutdown took more than %g s: exiting now", MAX_SHUTDOWN_SECONDS)
    sys.stderr.flush()
    os._exit(0)
