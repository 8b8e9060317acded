"""The manual's log store in processes of uvicorn, with mutual TLS, and on an etcd with TLS and a password."""

import io
import json
import os
import pickle
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from tempfile import TemporaryDirectory
from urllib.request import ProxyHandler, Request, build_opener

from etcdmeta import MetaStore
from etcdmeta.agent.disk_monitor import DISK_REPORT_VARIABLE
from etcdmeta.cli.main import run
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.embedded import TlsFiles
from etcdmeta.embedded.ports import PortLease
from tests.agent import certs
from tests.docs.pages import ROOT, load_log_engine, read_log_store
from tests.rigs.nodes import Answer
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.shard_server.rig import make_times

PASSWORD = "correct-horse"
LogEngine = load_log_engine()
_HTTP = build_opener(ProxyHandler({}))


class LogStore(ExitStack):
    """A cluster with the database ``logs``, for use in ``with``. A busy machine causes no mark in it.

    ``services`` replace the nodes' own: by name, a function that makes one. ``server_options`` go to `ShardServer`.
    """

    def __init__(self, etcd_factory, folder, *, services=None, **server_options):
        super().__init__()
        self.folder, self.nodes = folder, []
        authority = certs.Authority()
        tls = certs.write(folder / "tls", authority.server(), authority.pem)
        self.etcd = etcd_factory(1, tls=TlsFiles(tls.client_ca, tls.cert, tls.key))
        self.etcd.enable_auth(PASSWORD)
        self._login = {"user": "root", "password": PASSWORD}
        self._login |= {"cacert": str(tls.client_ca), "cert": str(tls.cert), "key": str(tls.key)}
        settings = {"endpoints": self.etcd.endpoints, "tls": tls, "ttl": 5, "timeout": TIMEOUT, **self._login}
        server_options["times"] = make_times(first_retry=0.2, longest_retry=1)
        (folder / "settings").write_bytes(pickle.dumps((settings, server_options, services or {})))
        for file, block in read_log_store().items():
            (folder / file).write_text(block.text)
        self.open_store()

    def __exit__(self, *error):
        super().__exit__(*error)
        assert not any(PASSWORD in node.log.read_text() for node in self.nodes)

    def open_store(self):
        self.store = self.enter_context(MetaStore.open(self.etcd.endpoints, timeout=TIMEOUT, **self._login))

    def start(self, nodes, replicas):
        for _ in range(nodes):
            lease = PortLease("127.0.0.1", 2)
            self.callback(lease.release)
            self.nodes.append(LogNode(self.folder, *lease.ports))
            self.callback(self.nodes[-1].kill)
            self.nodes[-1].launch()
        for node in self.nodes:
            node.wait_until_ready()
            node.id = self.store.read_consistent().node_by_host(node.host).id
        self.store.create_database("logs", replicas=replicas)

    def shards(self):
        return [shard for group in self.store.read_consistent().groups() for shard in group.shards]

    def owners(self, shard_id):
        ids = {owner.node_id for owner in self.store.read_consistent().shard(shard_id).owners}
        return [node for node in self.nodes if node.id in ids]

    def run(self, line):
        """Runs a command line, given without ``etcdmeta``."""
        settings = {f"ETCDMETA_{name.upper()}": value for name, value in self._login.items()}
        settings |= {"HOME": str(self.folder), "ETCDMETA_ENDPOINTS": ",".join(self.etcd.endpoints)}
        output = io.StringIO()
        session = CliSession(settings, io.StringIO(), output, output)
        return Answer(run(session, ["--timeout", f"{TIMEOUT:.0f}s", *shlex.split(line)]), output.getvalue())

    def do(self, line):
        answer = self.run(line)
        assert answer.code == 0, f"{line}: {answer.text}"


class LogNode:
    def __init__(self, folder, node_port, http_port):
        self.host, self.id = f"127.0.0.1:{node_port}", None
        self.log = folder / f"{node_port}.log"
        self.shards = folder / self.host / "shards"
        self.process = None
        self._folder, self._http_port = folder, http_port

    def __repr__(self):
        return f"node {self.id}"

    def launch(self, *shard_files):
        command = [sys.executable, "-m", "tests.shard_server.log_store.node", str(self._http_port), *shard_files]
        environ = os.environ | {"NODE": self.host, DISK_REPORT_VARIABLE: "off", "PYTHONPATH": str(ROOT)}
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(command, cwd=self._folder, env=environ, stdout=log, stderr=log)

    def wait_until_ready(self):
        def answers():
            assert self.process.poll() is None, self.log.read_text()
            try:
                return self._send("/openapi.json")
            except OSError:
                return False

        wait_until(answers, self.log.read_text)

    def start(self, *shard_files):
        self.launch(*shard_files)
        self.wait_until_ready()

    def kill(self):
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def stop(self):
        self.process.send_signal(signal.SIGTERM)
        self.process.wait(TIMEOUT)

    def write(self, rows):
        self._send("/logs", json.dumps(rows).encode())

    def search(self, start, end):
        return {tuple(row) for row in json.loads(self._send(f"/logs?start={start}&end={end}"))}

    def list_answers(self, start, end):
        """Returns the rows of all shards in a list. Unlike a search, it keeps duplicates."""
        answers = self._send(f"/answers?start={start}&end={end}").splitlines()
        return [tuple(row) for answer in answers for row in json.loads(answer)]

    def read_files(self, shard_id):
        """Returns the shard's rows, while nothing writes them. Opening the node's own files could mend or harm them."""
        with TemporaryDirectory(dir=self._folder) as folder:
            for name in (f"{shard_id}.db-wal", f"{shard_id}.db"):
                with suppress(FileNotFoundError):
                    shutil.copy(self.shards / name, folder)
            engine = LogEngine(folder)
            parts = [] if engine.size(shard_id) is None else engine.export(shard_id)
            return {tuple(row) for part in parts for row in json.loads(part)}

    def _send(self, path, body=None):
        request = Request(f"http://127.0.0.1:{self._http_port}{path}", body, {"Content-Type": "application/json"})
        with _HTTP.open(request, timeout=TIMEOUT) as response:
            return response.read()
