"""Runs docker-compose.yml with its own project name and ports, and removes everything afterwards."""

from __future__ import annotations

import json
import os
import re
import secrets
import select
import shutil
import subprocess
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING

from etcdmeta.embedded import find_binaries
from etcdmeta.embedded.member import run_etcdctl
from etcdmeta.embedded.ports import PortLease
from tests.docker.leftovers import ProjectLock

if TYPE_CHECKING:
    from collections.abc import Sequence

ROOT = Path(__file__).parents[2]
LOCAL_IMAGE = "etcdmeta-etcd:local"
LOCAL_AGENT_IMAGE = "etcdmeta-agent:local"
NAMES = ("etcd-1", "etcd-2", "etcd-3")
AGENTS = ("agent-1", "agent-2", "agent-3")
COMMAND_SECONDS = 90.0
BUILD_SECONDS = 400.0
"""Long enough for building an image from packages on a slow machine."""
HEALTH_SECONDS = 120.0
"""Long enough for a node to start in a container on a busy machine."""


def run(*command: str, env: dict[str, str] | None = None, check: bool = True, timeout: float = COMMAND_SECONDS) -> str:
    """Runs a command and returns its output. Raises RuntimeError with stderr if it fails."""
    done = subprocess.run(
        command,
        capture_output=True,
        text=True,
        check=False,
        timeout=timeout,
        cwd=ROOT,
        env=os.environ | (env or {}),
    )
    if check and done.returncode != 0:
        raise RuntimeError(f"{' '.join(command)} ended with {done.returncode}: {done.stderr or done.stdout}")
    return done.stdout


def reason_to_skip() -> str | None:
    """Returns the reason why these tests cannot run on this machine, or None."""
    if shutil.which("docker") is None:
        return "there is no docker program"
    done = subprocess.run(["docker", "info"], capture_output=True, text=True, check=False, timeout=COMMAND_SECONDS)
    if done.returncode != 0 or "Server Version" not in done.stdout:
        words = done.stderr.strip().splitlines() or ["docker info failed"]
        return f"docker does not work: {words[-1]}"
    if compose_command() is None:
        return "there is neither docker compose nor docker-compose"
    return None


def compose_command() -> tuple[str, ...] | None:
    """Returns the command of Docker Compose, preferably of version 2."""
    done = subprocess.run(["docker", "compose", "version"], capture_output=True, check=False, timeout=COMMAND_SECONDS)
    if done.returncode == 0:
        return ("docker", "compose")
    return ("docker-compose",) if shutil.which("docker-compose") else None


class Compose:
    """Three etcd members in containers, ``etcd-1`` to ``etcd-3``, and optionally nodes, ``agent-1`` to ``agent-3``."""

    def __init__(self) -> None:
        command = compose_command()
        assert command is not None
        pages = tuple(name.replace("agent", "http") for name in AGENTS)
        nodes = tuple(name.replace("agent", "node") for name in AGENTS)
        names = NAMES + AGENTS + pages + nodes
        self._lease = PortLease("127.0.0.1", len(names))
        self.project = f"etcdmeta-test-{secrets.token_hex(4)}"
        self._lock = ProjectLock(self.project)
        addresses = {name: f"127.0.0.1:{port}" for name, port in zip(names, self._lease.ports, strict=True)}
        self.endpoints = {name: addresses[name] for name in NAMES}
        self.agents = {name: addresses[name] for name in AGENTS}
        self.pages = [addresses[name] for name in pages]
        self.nodes = {agent: addresses[name] for agent, name in zip(AGENTS, nodes, strict=True)}
        image = os.environ.get("ETCDMETA_ETCD_IMAGE", "")
        if not image:
            run("scripts/etcd-image")
            image = LOCAL_IMAGE
        # For example ETCDMETA_ETCD_PORT_1 for etcd-1 and ETCDMETA_AGENT_PORT_3 for agent-3.
        ports = {
            f"ETCDMETA_{name.upper().replace('-', '_PORT_')}": address.rpartition(":")[2]
            for name, address in addresses.items()
        }
        self._environment = {"ETCDMETA_ETCD_IMAGE": image, **ports}
        self._command = (*command, "--project-name", self.project)
        self._since = str(int(time.time()))
        self._container_ids: dict[str, str] = {}

    def compose(self, *arguments: str, timeout: float = COMMAND_SECONDS) -> str:
        self._container_ids.clear()  # the command may replace containers
        return run(*self._command, *arguments, env=self._environment, timeout=timeout)

    def up(self) -> None:
        self.compose("up", "--detach", *NAMES)
        for name in NAMES:
            self.wait_for_health(name)

    def up_agents(self, *names: str, bare: bool = False) -> None:
        """Starts these nodes, and does not wait for them. ``bare``: only agents, by the image's own entry point."""
        image = os.environ.get("ETCDMETA_AGENT_IMAGE", "")
        if not image:
            run("scripts/agent-image", timeout=BUILD_SECONDS)
            image = LOCAL_AGENT_IMAGE
        self._environment["ETCDMETA_AGENT_IMAGE"] = image
        with tempfile.NamedTemporaryFile("w", suffix=".yml") as without_nodes:
            without_nodes.write(re.sub(r"  entrypoint: .*\n", "", (ROOT / "docker-compose.yml").read_text()))
            without_nodes.flush()
            options = ("--file", without_nodes.name, "--project-directory", str(ROOT)) if bare else ()
            # Compose starts each node only when the one before it is healthy.
            self.compose(*options, "up", "--detach", "--no-build", *names, timeout=len(names) * HEALTH_SECONDS)

    def remove_agents(self) -> None:
        """Removes the agents' containers. Their volumes stay until `remove`."""
        self.compose("kill", *AGENTS)
        self.compose("rm", "--force", *AGENTS)

    def remove(self) -> None:
        """Removes containers, networks and volumes, then releases the ports."""
        self.compose("down", "--volumes", "--timeout", "1", "--remove-orphans")
        project_filter = f"--filter=label=com.docker.compose.project={self.project}"
        left = [run("docker", kind, "ls", "--quiet", project_filter) for kind in ("container", "volume", "network")]
        self._lease.release()
        assert left == ["", "", ""]
        self._lock.forget()

    def container(self, name: str) -> str:
        service = f"--filter=label=com.docker.compose.service={name}"
        project = f"--filter=label=com.docker.compose.project={self.project}"
        if name not in self._container_ids:
            self._container_ids[name] = run("docker", "container", "ls", "--all", "--quiet", service, project).strip()
        return self._container_ids[name]

    def state(self, name: str) -> tuple[str, str]:
        """Returns status and health of a container."""
        state = json.loads(run("docker", "inspect", self.container(name)))[0]["State"]
        return state["Status"], state["Health"]["Status"]

    def logs(self, name: str, lines: int = 30) -> str:
        """Returns the last lines of the container's stdout and stderr."""
        done = subprocess.run(
            ["docker", "logs", "--tail", str(lines), self.container(name)],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
            timeout=COMMAND_SECONDS,
        )
        return done.stdout

    def exit_code(self, name: str) -> int:
        """Returns the exit code of a stopped container."""
        state = json.loads(run("docker", "inspect", self.container(name)))[0]["State"]
        assert state["Status"] == "exited"
        return int(state["ExitCode"])

    def wait_for_health(self, name: str, health: str = "healthy") -> None:
        """Waits for Docker's events until a container has this health. Raises TimeoutError."""
        deadline = time.monotonic() + HEALTH_SECONDS
        events = subprocess.Popen(
            ["docker", "events", "--since", self._since, "--filter", f"container={self.container(name)}"],
            stdout=subprocess.PIPE,
        )
        with events:
            try:
                while self.state(name)[1] != health:
                    assert events.stdout is not None
                    left = max(0.0, deadline - time.monotonic())
                    ready, _, _ = select.select([events.stdout], [], [], left)
                    if not ready:
                        raise TimeoutError(f"{name} did not become {health}: {self.state(name)}")
                    os.read(events.stdout.fileno(), 65536)
            finally:
                events.kill()

    def docker(self, verb: str, name: str) -> None:
        """Runs a docker command on one container: ``stop``, ``start``, ``kill``, ``pause`` or ``unpause``."""
        run("docker", verb, self.container(name))

    def network(self, name: str) -> str:
        return f"{self.project}_{name}"

    def disconnect(self, name: str, network: str = "etcd") -> None:
        run("docker", "network", "disconnect", self.network(network), self.container(name))

    def connect(self, name: str, network: str = "etcd") -> None:
        run("docker", "network", "connect", "--alias", name, self.network(network), self.container(name))

    def add_network(self, name: str) -> None:
        label = f"com.docker.compose.project={self.project}"
        run("docker", "network", "create", "--label", label, self.network(name))

    def remove_network(self, name: str) -> None:
        run("docker", "network", "rm", self.network(name))

    def etcdctl(self, *arguments: str, on: Sequence[str] = NAMES, timeout: float = 15.0) -> str:
        """Runs etcdctl on this machine, not in a container."""
        endpoints = [self.endpoints[name] for name in on]
        return run_etcdctl(find_binaries().etcdctl, arguments, endpoints=endpoints, timeout=timeout)
