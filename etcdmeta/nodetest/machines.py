"""`Machine`: one of the user's nodes with its agent, and their connection to etcd."""

from __future__ import annotations

import re
import shutil
import socket
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from etcdmeta.agent.config import parse_host_port
from etcdmeta.agent.datadir import CACHE_FILE, IDENTITY_FILE
from etcdmeta.demo.nodes import NodeProcess
from etcdmeta.embedded.ports import PortLease
from etcdmeta.embedded.reaper import Reaper
from etcdmeta.errors import ConfigurationInvalid
from etcdmeta.testing.proxy import Proxy

_PLACEHOLDER = re.compile(r"\{(host|folder|agent|etcd)\}")
_AGENT_TTL = "60s"
"""Of the agents that the test starts. A busy machine must not make a node count as down."""


def check_command(command: Sequence[str]) -> None:
    """Raises `ConfigurationInvalid` if a placeholder is missing."""
    if isinstance(command, str):
        raise ConfigurationInvalid("the command is one string", rule="it is a list of words", remedy="use shlex.split")
    used = _find_placeholders(command)
    missing = [f"{{{name}}}" for name in ("host", "folder") if name not in used]
    if used.isdisjoint(("agent", "etcd")):
        missing.append("{agent} or {etcd}")
    if missing:
        raise ConfigurationInvalid(
            f"the command lacks {missing[0]}",
            value=missing[0],
            rule="each node needs its own address and folder, and the address of its agent; "
            "if it embeds the agent, that of etcd instead",
            remedy="add the placeholders, as `etcdmeta help node-test` shows",
        )


def _find_placeholders(command: Sequence[str]) -> set[str]:
    return {name for word in command for name in _PLACEHOLDER.findall(word)}


class Machine:
    """Nothing is started yet. Everything ends with ``resources``.

    ``node`` is the user's program. ``agent`` is None if that embeds its agent. ``link`` carries the agent's connection
    to etcd. ``id`` is that of the node, 0 until it has joined.
    """

    def __init__(
        self, name: str, command: Sequence[str], etcd: str, root: Path, reaper: Reaper, resources: ExitStack
    ) -> None:
        lease = PortLease("127.0.0.1", 2)
        resources.callback(lease.release)
        self.name = name
        self.id = 0
        self.host, self.agent_address = (f"127.0.0.1:{port}" for port in lease.ports)
        self.link = resources.enter_context(Proxy(etcd))
        self.node = NodeProcess(root / f"{name}.log", reaper)
        self.agent: NodeProcess | None = None
        self.folder = self._agent_folder = root / name
        self.folder.mkdir()
        if "etcd" not in _find_placeholders(command):
            self.agent = NodeProcess(root / f"{name}-agent.log", reaper)
            self._agent_folder = root / f"{name}-agent"
        values = {"host": self.host, "folder": self.folder, "agent": self.agent_address, "etcd": self.link.address}
        self._command = [_PLACEHOLDER.sub(lambda match: str(values[match[1]]), word) for word in command]
        resources.callback(self.kill)

    def __str__(self) -> str:
        return self.name

    @property
    def processes(self) -> list[NodeProcess]:
        return [self.node] if self.agent is None else [self.node, self.agent]

    def launch_agent(self) -> None:
        """Does nothing if the agent is running, or is part of the node."""
        if self.agent is not None and not self.agent.is_running:
            addresses = "--host", self.host, "--listen", self.agent_address, "--endpoints", self.link.address
            options = "--data-dir", str(self._agent_folder), "--ttl", _AGENT_TTL, *addresses
            self.agent.launch([sys.executable, "-P", "-m", "etcdmeta", "agent", "run", *options])

    def launch_node(self) -> None:
        """Raises `ConfigurationInvalid` if the program cannot be executed."""
        try:
            # The variable keeps a node that ignores its placeholder away from a real etcd on this machine.
            self.node.launch(self._command, ETCDMETA_ENDPOINTS=self.link.address)
        except OSError as error:
            raise ConfigurationInvalid(
                f"cannot execute {self._command[0]}: {error.strerror}",
                value=self._command[0],
                rule="the first word is a program on PATH, or the path of one",
                remedy="check its name; for a line of shell, use sh -c",
            ) from None

    def kill(self) -> None:
        """SIGKILL for the node and its agent."""
        for process in self.processes:
            process.kill()

    def replace_cache(self, cache: Path) -> None:
        """Give the stopped agent another cache file. Raises `ConfigurationInvalid` if its directory is not found."""
        identities = list(self._agent_folder.rglob(IDENTITY_FILE))
        if not identities:
            raise ConfigurationInvalid(
                f"the agent of {self} has its data directory outside of {{folder}}",
                rule="the test must be able to give the agent an old cache file",
                remedy="set data_dir of AgentConfig to a directory within {folder}",
            )
        for identity in identities:
            shutil.copy(cache, identity.with_name(CACHE_FILE))


def is_listening(address: str) -> bool:
    try:
        socket.create_connection(parse_host_port(address), timeout=1.0).close()
    except OSError:
        return False
    return True
