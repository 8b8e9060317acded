"""Runs the programs of one version of etcdmeta, with the dependencies of this environment."""

from __future__ import annotations

import atexit
import json
import os
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

from etcdmeta.embedded.ports import PortLease

ROOT = Path(__file__).parents[2]
SECONDS = 120
REFERENCE_PROGRAM = ("-m", "etcdmeta.reference")
RELEASES = ["f5efad2d"]

_RUNNERS = {}
"""One process for the command lines of each version, because its start takes longer than most of them."""


@atexit.register
def _stop_runners():
    for runner in _RUNNERS.values():
        runner.communicate(timeout=SECONDS)


@dataclass
class Result:
    line: str
    code: int
    out: str
    err: str

    @property
    def json(self):
        return json.loads(self.out)


@dataclass
class AgentProcess:
    process: subprocess.Popen
    address: str
    http_address: str
    log: Path

    def get(self, path):
        with build_opener(ProxyHandler({})).open(f"http://{self.http_address}{path}", timeout=SECONDS) as response:
            return response.read().decode()

    def is_ready(self):
        try:
            return bool(self.get("/ready"))
        except OSError:
            return False

    def wait_until(self, condition):
        deadline = time.monotonic() + SECONDS
        while True:
            is_over = self.process.poll() is not None or time.monotonic() > deadline
            if condition():
                return
            assert not is_over, self.log.read_text()
            time.sleep(0.05)


@dataclass
class Version:
    """``path``: the folder that contains its package. ``directory``: where its programs run."""

    path: Path
    directory: Path
    endpoints: tuple[str, ...]
    cluster: str
    output: str = "json"

    @property
    def environ(self):
        return {
            "PATH": os.environ["PATH"],
            "HOME": str(self.directory),
            "PYTHONPATH": str(self.path),
            "ETCDMETA_ENDPOINTS": ",".join(self.endpoints),
            "ETCDMETA_CLUSTER": self.cluster,
            "ETCDMETA_OUTPUT": self.output,
        }

    def elsewhere(self, name):
        """With a new cluster, and a new directory with the files that examples name."""
        directory = self.directory / name
        directory.mkdir()
        shutil.copy(ROOT / "tests/influxdb/fixtures/v0.9.6/small.bin", directory / "state.bin")
        (directory / "tests").symlink_to(ROOT / "tests")
        (directory / "pw").touch(0o600)
        (directory / "pw").write_text("correct horse\n")
        return replace(self, directory=directory, cluster=f"{self.cluster}-{name}")

    def python(self, *arguments):
        """Returns the standard output."""
        done = subprocess.run(
            [sys.executable, *map(str, arguments)],
            cwd=self.directory,
            env=self.environ,
            input="",
            capture_output=True,
            text=True,
            timeout=SECONDS,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def run(self, *lines, check=True):
        """Runs command lines, given without ``etcdmeta``. ``check``: all must succeed."""
        runner = _RUNNERS[self.path] = _RUNNERS.get(self.path) or self._start_runner()
        try:
            print(json.dumps([str(self.directory), self.environ, lines]), file=runner.stdin, flush=True)
            results = [Result(*result) for result in json.loads(runner.stdout.readline())]
        except BaseException:  # also the timeout of the test, after which the next one would get this answer
            _RUNNERS.pop(self.path).kill()
            raise
        for result in results:
            assert not check or result.code == 0, f"{result.line}: {result.code}\n{result.err}"
        return results

    def _start_runner(self):
        command = [sys.executable, "-P", Path(__file__).with_name("run_commands.py")]
        return subprocess.Popen(command, env=self.environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def start_node(self, node, *options, program=REFERENCE_PROGRAM):
        """Starts this version's reference node in the place of a `ReferenceNode`. Does not wait."""
        node.stop()
        addresses = "--host", node.host, "--listen", node.agent
        command = [sys.executable, *program, "--data-dir", node.folder.name, *addresses, *options]
        node.launch(command, node.folder.parent, PYTHONPATH=str(self.path))

    @contextmanager
    def agent(self, name, *flags, ready=True):
        """The agent of the node ``name:8088``, with the data directory ``name``."""
        with ExitStack() as stack:
            lease, log = PortLease("127.0.0.1", 2), self.directory / f"{name}.log"
            stack.callback(lease.release)
            address, http_address = (f"127.0.0.1:{port}" for port in lease.ports)
            command = [sys.executable, "-m", "etcdmeta", "agent", "run", "--data-dir", name, "--host", f"{name}:8088"]
            command += ["--listen", address, "--metrics", http_address, *flags]
            environ = self.environ | ({"ETCDMETA_ENDPOINTS": ""} if "--join" in flags else {})
            output = stack.enter_context(log.open("w"))
            process = subprocess.Popen(command, cwd=self.directory, env=environ, stdout=output, stderr=output)
            stack.callback(process.kill)
            stack.callback(process.wait, SECONDS)
            stack.callback(process.terminate)
            agent = AgentProcess(process, address, http_address, log)
            if ready:
                agent.wait_until(agent.is_ready)
            yield agent
