"""Machines that are set up with the commands of the production guide. Only paths, addresses and ports differ.

All hosts are 127.0.0.1, because the guide's names do not resolve. Each certificate has that address beside its name.
"""

from __future__ import annotations

import http.client
import os
import re
import shlex
import ssl
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from etcdmeta import MetaStore
from etcdmeta.demo.nodes import ReferenceNode, reference_nodes
from etcdmeta.demo.writer import Answer
from etcdmeta.embedded import Cluster
from etcdmeta.embedded.ports import PortLease
from tests.docs.pages import ROOT, CommandLine, read_blocks

SECONDS = 120.0
ETCD_USER = "agents"
PASSWORDS = {"root": "r00t-of-etcd", ETCD_USER: "agents-at-etcd", "admin": "admin-s3cret", "sensor": "sensor-s3cret"}
_BLOCKS = [block.text for block in read_blocks(ROOT / "etcdmeta" / "docs" / "production.md")]


def find_block(words: str) -> str:
    [block] = [text for text in _BLOCKS if words in text]
    return block


def secure_etcd(etcd: Cluster) -> None:
    """Turns on authentication, with a user who has only the printed role for writers."""
    printed = CommandLine({}).run("etcdmeta cluster init --print-roles --cluster prod")
    etcd.etcdctl("user", "add", ETCD_USER, "--interactive=false", stdin=f"{PASSWORDS[ETCD_USER]}\n")
    for line in re.findall(r"etcdctl (.*-writer\b.*)", printed):
        etcd.etcdctl(*line.replace("USER", ETCD_USER).split())
    etcd.enable_auth(PASSWORDS["root"])


class Machine:
    """One machine of the guide. ``etc`` is its /etc/etcdmeta, and ``page`` the address of the agent's HTTP port."""

    def __init__(self, site: Site, node: ReferenceNode, number: int, http_port: int) -> None:
        self.site = site
        self.node = node
        self.name = f"db-{number}.db.example"
        self.zone = "abc"[number - 1]
        self.page = f"127.0.0.1:{http_port}"
        self.etc = site.folder / f"etc-{number}"
        self.node.shards = self.etc / "state" / "etcdmeta" / "shards"
        self.launcher: list[str] = []
        """A command that runs the node's, such as one that gives it a disk of its own."""

    def run(self, block: str) -> str:
        """Runs commands of the guide, except those that need systemd or run etcdmeta. Returns their output."""
        for old, new in {
            r"(?m)^(systemctl|etcdmeta|install .* scripts/).*": "",
            "/etc/etcdmeta|/etc/systemd/system|%d": str(self.etc),
            "%S|/var/lib(?=/etcdmeta)": str(self.etc / "state"),
            "~/etcdmeta-ca": str(self.site.folder / "ca"),
            "/opt/etcdmeta/current/bin/python": sys.executable,
            r'http://etcd-1[^"]*': f"http://{self.site.etcd.endpoints[0]}",
            r"db-1\.db\.example:8088": self.node.host,
            r"(db-1\.db\.example|0\.0\.0\.0):8188": self.node.agent,
            r"(db-1\.db\.example|0\.0\.0\.0):9188": self.page,
            r"db-1\.db\.example": self.name,
            r"DNS:\$name": "DNS:$name,IP:127.0.0.1",
            "zone=a": f"zone={self.zone}",
            "rsa:3072": "ec -pkeyopt ec_paramgen_curve:P-256",  # which is faster
            "--user sensor": f"--user sensor:{PASSWORDS['sensor']}",
        }.items():
            block = re.sub(old, new, block)
        environ = {"PATH": os.environ["PATH"]}
        done = subprocess.run(["bash", "-ec", block], env=environ, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{block}\n{done.stdout}{done.stderr}"
        return done.stdout

    def install_certificate(self) -> None:
        self.run(find_block("subjectAltName") + find_block("install -d -m 755 /etc/etcdmeta"))

    def install(self) -> None:
        self.install_certificate()
        self.run(find_block("agent.toml <<") + find_block("node.conf"))
        with (self.etc / "agent.env").open("a") as variables:
            variables.write(f"ETCDMETA_USER={ETCD_USER}\nETCDMETA_PASSWORD={PASSWORDS[ETCD_USER]}\n")

    def configure(self, settings: Mapping[str, str | None]) -> None:
        """Changes the table ``[agent]`` of agent.toml. None removes a setting."""
        file = self.etc / "agent.toml"
        lines = [line for line in file.read_text().splitlines() if line.partition(" = ")[0] not in settings]
        lines += [f'{key} = "{value}"' for key, value in settings.items() if value is not None]
        file.write_text("\n".join(lines))

    def start(self, **more_variables: str) -> None:
        """Starts the command of the drop-in, as systemd does. Does not wait."""
        variables = dict(line.split("=", 1) for line in (self.etc / "agent.env").read_text().splitlines())
        drop_in = (self.etc / "etcdmeta-agent.service.d" / "node.conf").read_text().replace("\\\n", "")
        _, command = re.findall("^ExecStart=(.*)", drop_in, re.MULTILINE)
        command = re.sub(r"\$(\w+)", lambda name: variables[name[1]], command)
        self.node.launch([*self.launcher, *shlex.split(command)], self.etc, **variables, **more_variables)

    def as_client(self) -> ssl.SSLContext:
        """The machine's present certificate."""
        return self.site.client(self.etc / "agent.pem", self.etc / "agent.key")


class Site:
    """The authority and the machines of one cluster."""

    def __init__(self, folder: Path, etcd: Cluster) -> None:
        self.folder = folder
        self.etcd = etcd
        self.machines: list[Machine] = []

    def start(self) -> None:
        for machine in self.machines:
            machine.start()
        for machine in self.machines:
            machine.node.wait_until_ready()

    def create_authority(self) -> None:
        self.machines[0].run(find_block("-subj /CN=etcdmeta"))

    def client(self, *cert_and_key: Path) -> ssl.SSLContext:
        """A client that trusts the authority."""
        context = ssl.create_default_context(cafile=self.folder / "ca" / "ca.pem")
        if cert_and_key:
            context.load_cert_chain(*cert_and_key)
        return context

    def issue(self, name: str) -> ssl.SSLContext:
        """A client with a new certificate of the authority, which has only this name."""
        block = find_block("subjectAltName").replace("db-1.db.example", shlex.quote(name))
        self.machines[0].run(block.replace("DNS:$name", 'DNS:"$name"').replace("CN=$name", 'CN="$name"'))
        return self.client(self.folder / "ca" / "agent.pem", self.folder / "ca" / "agent.key")

    def open_store(self) -> MetaStore:
        credentials = {"user": ETCD_USER, "password": PASSWORDS[ETCD_USER]}
        return MetaStore.open(self.etcd.endpoints, cluster="prod", timeout=SECONDS, **credentials)

    def open_terminal(self, **more_variables: str) -> CommandLine:
        """That of an operator."""
        return CommandLine(
            {
                "ETCDMETA_CONFIG": os.devnull,
                "ETCDMETA_ENDPOINTS": self.etcd.endpoints[0],
                "ETCDMETA_CLUSTER": "prod",
                "ETCDMETA_USER": ETCD_USER,
                "ETCDMETA_PASSWORD": PASSWORDS[ETCD_USER],
                **more_variables,
            }
        )

    def operate(self, lines: str) -> None:
        """Runs command lines of etcdmeta. A new user gets the password in `PASSWORDS`."""
        for line in lines.splitlines():
            user = re.match(r"etcdmeta user create (\w+)", line)
            terminal = self.open_terminal(ETCDMETA_USER_PASSWORD=PASSWORDS[user[1]] if user else "")
            printed = terminal.run(f"{line} --timeout {SECONDS:g}s")
            assert terminal.exit_code == 0, f"$ {line}\n{printed}"

    def read_logs(self) -> str:
        return "".join(machine.node.log.read_text() for machine in self.machines if machine.node.log.exists())


@contextmanager
def install_site(folder: Path, etcd: Cluster, count: int) -> Iterator[Site]:
    """Machines whose nodes are not started yet. Fails after the block if a log has a password or a traceback."""
    secure_etcd(etcd)
    site = Site(folder, etcd)
    with ExitStack() as stack:
        lease = PortLease("127.0.0.1", count)
        stack.callback(lease.release)
        nodes = stack.enter_context(reference_nodes(count, folder))
        site.machines = [Machine(site, node, n + 1, lease.ports[n]) for n, node in enumerate(nodes)]
        site.create_authority()
        for machine in site.machines:
            machine.install()
        yield site
    logs = site.read_logs()
    assert [word for word in (*PASSWORDS.values(), "Traceback") if word in logs] == [], logs


def ask(client: ssl.SSLContext, host: str, path: str, body: str | None = None, *, user: str = "") -> Answer:
    """`ask_node` with HTTPS, on a new connection. ``user`` logs in with the password in `PASSWORDS`."""
    headers = {"Authorization": f"Token {user}:{PASSWORDS[user]}"} if user else {}
    try:
        with closing(http.client.HTTPSConnection(host, timeout=SECONDS, context=client)) as connection:
            connection.request("GET" if body is None else "POST", path, body and body.encode(), headers)
            with connection.getresponse() as response:
                return Answer(response.status, response.read().decode(errors="replace"))
    except (OSError, http.client.HTTPException) as error:
        return Answer(None, repr(error))
