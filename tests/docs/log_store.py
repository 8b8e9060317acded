"""The manual's log store as it is printed, in processes of uvicorn."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from urllib.request import ProxyHandler, Request, build_opener

from etcdmeta import MetaStore
from etcdmeta.agent.disk_monitor import DISK_REPORT_VARIABLE
from etcdmeta.embedded.ports import PortLease
from tests.docs.pages import read_log_store
from tests.rigs.waiting import TIMEOUT, wait_until

_HTTP = build_opener(ProxyHandler({}))


class LogStore(ExitStack):
    """A cluster, for use in ``with``. Only its etcd, its name and its timeouts differ from the page."""

    def __init__(self, endpoints, name, folder):
        super().__init__()
        self.folder = folder
        self.store = self.enter_context(MetaStore.open(endpoints, cluster=name, timeout=TIMEOUT))
        settings = f"endpoints={tuple(endpoints)!r}, cluster={name!r}, ttl=5, timeout={TIMEOUT}"
        for file, block in read_log_store().items():
            (folder / file).write_text(block.text.replace('endpoints=("127.0.0.1:12379",)', settings))

    def add_node(self):
        lease = PortLease("127.0.0.1", 2)
        self.callback(lease.release)
        node = LogNode(self.folder, *lease.ports)
        self.callback(node.kill)
        return node


class LogNode:
    def __init__(self, folder, node_port, http_port):
        self.host = f"127.0.0.1:{node_port}"
        self.log = folder / f"{node_port}.log"
        self.process = None
        self._folder, self._http_port = folder, http_port

    def launch(self):
        command = [sys.executable, "-m", "uvicorn", "app:app", "--port", str(self._http_port), "--no-access-log"]
        environ = os.environ | {"NODE": self.host, DISK_REPORT_VARIABLE: "off"}
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(command, cwd=self._folder, env=environ, stdout=log, stderr=log)

    def wait_until_ready(self):
        def answers():
            try:
                return self._send("/openapi.json")
            except OSError:
                return False

        wait_until(answers, self.log.read_text)

    def kill(self):
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def write(self, rows):
        self._send("/logs", json.dumps(rows).encode())

    def search(self, start, end):
        return {tuple(row) for row in json.loads(self._send(f"/logs?start={start}&end={end}"))}

    def _send(self, path, body=None):
        request = Request(f"http://127.0.0.1:{self._http_port}{path}", body, {"Content-Type": "application/json"})
        with _HTTP.open(request, timeout=TIMEOUT) as response:
            return response.read()
