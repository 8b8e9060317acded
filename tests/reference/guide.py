"""An etcd and machines that are set up with the commands of the production guide. Only paths and addresses differ.

- `start_etcd` gives only etcd, with TLS and authentication. Its `InstalledSite` has the settings for clients.
- `install_site` also gives the machines of the nodes.

All hosts are 127.0.0.1, because the guide's names do not resolve. Each certificate has that address beside its name.
The members of etcd share one certificate.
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
from functools import cache
from pathlib import Path
from typing import Any

from etcdmeta import MetaStore
from etcdmeta.demo.nodes import ReferenceNode, reference_nodes
from etcdmeta.demo.writer import Answer
from etcdmeta.embedded import Cluster, TlsFiles
from etcdmeta.embedded.ports import PortLease
from etcdmeta.testing.plugin import ClusterFactory
from tests.docs.pages import ROOT, CommandLine, read_blocks

SECONDS = 120.0
ETCD_USER = "agents"
OPERATOR = "operator"
PASSWORDS = {
    ETCD_USER: "agents-at-etcd",
    OPERATOR: "op-at-etcd",
    **{user: f"{user}-s3cret" for user in ("admin", "sensor", "dashboard")},
}
"""Those of etcd's users, and those of the database's. etcd's root has only a certificate."""
_PRINT_ROLES = "etcdmeta cluster init --print-roles --cluster prod"
_PAGES = [ROOT / "etcdmeta" / "docs" / name for name in ("production.md", "backups.md")]
_BLOCKS = [block.text for page in _PAGES for block in read_blocks(page)]
GUIDE = _PAGES[0].read_text()


def find_block(words: str) -> str:
    [block] = [text for text in _BLOCKS if words in text]
    return block


@cache
def _print_roles() -> str:
    """The output is the same for each site, and a start of Python from bash costs more than the rest of the set-up."""
    command = [sys.executable, "-m", *_PRINT_ROLES.split()]
    return subprocess.check_output(command, env={"ETCDMETA_CONFIG": os.devnull}, text=True)


def _replace_all(text: str, replacements: Mapping[str, str]) -> str:
    for pattern, new in replacements.items():
        text = re.sub(pattern, new, text)
    return text


class Machine:
    """One machine of the guide. ``etc`` is its /etc/etcdmeta, and ``page`` the address of the agent's HTTP port."""

    def __init__(
        self, site: InstalledSite, node: ReferenceNode, number: int, http_port: int, database_port: int
    ) -> None:
        self.site = site
        self.node = node
        self.name = f"db-{number}.db.example"
        self.zone = "abc"[(number - 1) % 3]
        self.database_port = database_port
        """Where the bare agent looks for its database. Nothing listens there, unless the test does."""
        self.page = f"127.0.0.1:{http_port}"
        self.etc = site.folder / f"etc-{number}"
        self.node.shards = self.etc / "state" / "etcdmeta" / "shards"
        self.launcher: list[str] = []
        """A command that runs the node's, such as one that gives it a disk of its own."""

    def run(self, block: str) -> str:
        """Runs commands of the guide on this machine, except those for systemd and its user. Returns their output."""
        replacements = {
            r"(?m)^(systemctl|id etcdmeta).*| -o etcdmeta\b": "",
            "/etc/etcdmeta|/etc/systemd/system|/run/credentials/etcdmeta-agent.service|%d": str(self.etc),
            "(%S|/var/lib)(?=/etcdmeta)": str(self.etc / "state"),
            "/var/backups/etcdmeta": str(self.etc / "backups"),
            "/etc/cron.daily": str(self.etc),
            "/usr/local/bin/etcdmeta": "etcdmeta",
            "/opt/etcdmeta/current/bin/python": sys.executable,
            "/opt/etcdmeta/current/deploy": str(ROOT / "etcdmeta" / "deploy"),
            r"db-1\.db\.example:8088": self.node.host,
            r"(db-1\.db\.example|0\.0\.0\.0):8188": self.node.agent,
            r"(db-1\.db\.example|0\.0\.0\.0):9188": self.page,
            r"127\.0\.0\.1:8086": f"127.0.0.1:{self.database_port}",
            r"db-1\.db\.example": self.name,
            "zone=a": f"zone={self.zone}",
            **{f"--user {user}": f"--user {user}:{PASSWORDS[user]}" for user in ("sensor", "dashboard")},
        }
        return self.site.run(_replace_all(block, replacements), ETCDMETA_CONFIG=str(self.etc / "config.toml"))

    def install_certificate(self) -> None:
        self.run(find_block("/CN=$name") + find_block("install -d -m 755 /etc/etcdmeta"))

    def install_agent(self) -> None:
        """The steps up to the bare agent. Its node is down until something answers at ``database_port``."""
        self.install_certificate()
        self.run(find_block("agent.toml <<"))
        (self.etc / "agent.env").touch()  # It is optional for the unit, and tests add variables to it.

    def install_node(self) -> None:
        """The step from the bare agent to the reference node."""
        self.run(find_block("node.conf"))

    def configure(self, settings: Mapping[str, str | None]) -> None:
        """Changes the table ``[agent]`` of agent.toml. None removes a setting."""
        file = self.etc / "agent.toml"
        lines = [line for line in file.read_text().splitlines() if line.partition(" = ")[0] not in settings]
        lines += [f'{key} = "{value}"' for key, value in settings.items() if value is not None]
        file.write_text("\n".join(lines))

    def start(self, **more_variables: str) -> None:
        """Starts the command of the unit, or that of its drop-in if there is one, as systemd does. Does not wait."""
        variables = dict(line.split("=", 1) for line in (self.etc / "agent.env").read_text().splitlines())
        files = [self.etc / "etcdmeta-agent.service", *self.etc.glob("etcdmeta-agent.service.d/*.conf")]
        unit = "".join(file.read_text() for file in files).replace("\\\n", "")
        replacements = {
            "/etc/etcdmeta|%d": str(self.etc),
            "%S": str(self.etc / "state"),
            "/opt/etcdmeta/current/bin/etcdmeta": f"{sys.executable} -m etcdmeta",
        }
        command = _replace_all(re.findall("^ExecStart=(.*)", unit, re.MULTILINE)[-1], replacements)
        command = re.sub(r"\$(\w+)", lambda name: variables.get(name[1], ""), command)
        self.node.launch([*self.launcher, *shlex.split(command)], self.etc, **variables, **more_variables)

    def as_client(self) -> ssl.SSLContext:
        """The machine's present certificate."""
        return self.site.client(self.etc / "agent.pem", self.etc / "agent.key")


class InstalledSite:
    """The authorities, the etcd and the machines of one cluster. ``etcd.etcdctl`` acts as etcd's root."""

    etcd: Cluster

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.authority = folder / "ca"
        self.machines: list[Machine] = []
        self._programs: list[Path] = [Path(sys.executable).parent]
        self._endpoints = ""

    def run(self, block: str, **variables: str) -> str:
        """Runs commands of the guide on the operator's own machine. Returns their output."""
        replacements = {
            "~/etcdmeta-ca": str(self.authority),
            r'https://etcd-1[^"]*': self._endpoints,
            r"DNS:\$name": "DNS:$name,IP:127.0.0.1",
            "rsa:3072": "ec -pkeyopt ec_paramgen_curve:P-256",  # which is faster
            "openssl rand -hex 16": "printenv PASSWORD_OF_$user",
        }
        block = _replace_all(block, replacements)
        environ = {
            "PATH": os.pathsep.join([*map(str, self._programs), os.environ["PATH"]]),
            "ETCDMETA_CONFIG": os.devnull,
            **dict.fromkeys(("ETCDMETA_TIMEOUT", "ETCDCTL_DIAL_TIMEOUT", "ETCDCTL_COMMAND_TIMEOUT"), f"{SECONDS:g}s"),
            **{f"PASSWORD_OF_{user}": PASSWORDS[user] for user in (ETCD_USER, OPERATOR)},
            **variables,
        }
        command = ["bash", "-ex", "-o", "pipefail", "-c", block]
        done = subprocess.run(command, env=environ, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{block}\n{done.stdout}{done.stderr}"
        # The trace of bash has the arguments of each command, which others could see in the list of processes.
        assert [user for user in (ETCD_USER, OPERATOR) if PASSWORDS[user] in done.stderr] == [], done.stderr
        return done.stdout

    def administer_etcd(self, block: str) -> str:
        """Runs commands of the guide with its variables for etcdctl."""
        return self.run(find_block("export ETCDCTL_") + block)

    def install_etcd(self, factory: ClusterFactory, members: int, **options: Any) -> None:
        """Starts etcd with the guide's flags, and creates its users."""
        steps = find_block("--peer-cert-file") + find_block("--auto-compaction-mode")
        flags = " ".join(line for line in steps.splitlines() if line.startswith("--"))
        flags = flags.replace("/etc/etcd", str(self.authority))
        flags += " --bcrypt-cost=4"  # with the default, each sign-in costs as much as the rest of a command
        # The guide's flags come later and win, so only etcdctl and the health check use the certificate of root.
        tls = TlsFiles(*(self.authority / name for name in ("ca.pem", "root.pem", "root.key")), between_members=True)
        self.etcd = factory(members, tls=tls, extra_args=[*flags.split(), *options.pop("extra_args", ())], **options)
        self._programs.insert(0, self.etcd.binaries.etcdctl.parent)
        self._endpoints = ",".join(self.endpoints)
        users = find_block("auth enable").replace(_PRINT_ROLES, f"echo {shlex.quote(_print_roles())}")
        self.administer_etcd(find_block("openssl rand") + users)

    @property
    def endpoints(self) -> list[str]:
        return [f"https://{endpoint}" for endpoint in self.etcd.endpoints]

    def start(self) -> None:
        for machine in self.machines:
            machine.start()
        for machine in self.machines:
            machine.node.wait_until_ready()

    def create_authority(self) -> None:
        """Also creates the certificates of etcd's members, of its root, and of the clients of `client_settings`."""
        self.run(find_block("-subj /CN=etcdmeta") + find_block("/CN=etcd-member") + find_block("/CN=root"))
        self.run(find_block("/CN=$name").replace("db-1.db", "desk.db").replace("/agent.", "/desk."))

    def client(self, *cert_and_key: Path) -> ssl.SSLContext:
        """A client that trusts the cluster's authority."""
        context = ssl.create_default_context(cafile=self.authority / "ca.pem")
        if cert_and_key:
            context.load_cert_chain(*cert_and_key)
        return context

    def issue(self, name: str) -> ssl.SSLContext:
        """A client with a new certificate of the cluster's authority, which has only this name.

        Its files are ``agent.pem`` and ``agent.key`` in ``authority``, until the next call.
        """
        block = find_block("/CN=$name").replace("db-1.db.example", shlex.quote(name))
        self.run(block.replace("DNS:$name", 'DNS:"$name"').replace("CN=$name", 'CN="$name"'))
        return self.client(self.authority / "agent.pem", self.authority / "agent.key")

    def issue_for_user(self, user: str) -> ssl.SSLContext:
        """A client with a new certificate of the users' authority. Its files are ``user-NAME.pem`` and ``.key``."""
        block = find_block("/CN=$user").replace("user=sensor", f"user={user}")
        self.run(block.replace("/$user.", "/user-$user."))  # spares the files of etcd's root
        return self.client(*(self.authority / f"user-{user}.{suffix}" for suffix in ("pem", "key")))

    def open_terminal_at_agent(self, machine: Machine, files: str) -> CommandLine:
        """That of a client without a password, which has the certificate ``files``.pem in ``authority``."""
        names = {"CACERT": "ca.pem", "CERT": f"{files}.pem", "KEY": f"{files}.key"}
        settings = {key: str(self.authority / name) for key, name in names.items()}
        settings |= {"CONFIG": os.devnull, "ENDPOINTS": f"agents://{machine.node.agent}", "CLUSTER": "prod"}
        settings |= {"TIMEOUT": f"{SECONDS:g}s", "USER_PASSWORD": "a-new-password"}
        return CommandLine({f"ETCDMETA_{key}": value for key, value in settings.items()})

    def client_settings(self, user: str = OPERATOR) -> dict[str, str]:
        """The user's password and certificates, as keywords for `MetaStore.open` and `AgentConfig`."""
        name = "root" if user == "root" else "desk"
        files = {"cacert": "ca.pem", "cert": f"{name}.pem", "key": f"{name}.key"}
        login = {} if user == "root" else {"user": user, "password": PASSWORDS[user]}
        return {"cluster": "prod", **login, **{key: str(self.authority / file) for key, file in files.items()}}

    def variables(self, user: str = OPERATOR) -> dict[str, str]:
        """The same and the endpoints, as the environment of a command line."""
        settings = {"config": os.devnull, "endpoints": ",".join(self.endpoints), **self.client_settings(user)}
        return {f"ETCDMETA_{name.upper()}": value for name, value in settings.items()}

    def open_store(self, user: str = OPERATOR, **options: Any) -> MetaStore:
        return MetaStore.open(self.endpoints, **{"timeout": SECONDS, **self.client_settings(user), **options})

    def open_terminal(self, **more_variables: str) -> CommandLine:
        """That of an operator."""
        return CommandLine({**self.variables(), **more_variables})

    def operate(self, lines: str) -> None:
        """Runs command lines of etcdmeta. A new user gets the password in `PASSWORDS`."""
        for line in lines.splitlines():
            user = re.match(r"etcdmeta user create (\w+)", line)
            terminal = self.open_terminal(ETCDMETA_USER_PASSWORD=PASSWORDS[user[1]] if user else "")
            printed = terminal.run(f"{line} --timeout {SECONDS:g}s")
            assert terminal.exit_code == 0, f"$ {line}\n{printed}"

    def read_logs(self) -> str:
        return "".join(machine.node.log.read_text() for machine in self.machines if machine.node.log.exists())


def start_etcd(folder: Path, factory: ClusterFactory, members: int = 1, **options: Any) -> InstalledSite:
    """An etcd that is secured as in the guide, in a site without machines. The cluster prod does not exist yet.

    ``factory`` is the fixture ``etcd_cluster_factory``. ``options`` are those of `Cluster`, such as ``quota_bytes``.
    """
    site = InstalledSite(folder)
    site.create_authority()
    site.install_etcd(factory, members, **options)
    return site


@contextmanager
def install_site(
    folder: Path, factory: ClusterFactory, count: int, *, members: int = 1, bare_agents: bool = False, **options: Any
) -> Iterator[InstalledSite]:
    """`start_etcd`, and ``count`` machines with reference nodes, or with bare agents. They are not started yet.

    Fails after the block if a log has a password or a traceback.
    """
    site = start_etcd(folder, factory, members, **options)
    with ExitStack() as stack:
        lease = PortLease("127.0.0.1", 2 * count)
        stack.callback(lease.release)
        nodes = stack.enter_context(reference_nodes(count, folder))
        site.machines = [Machine(site, node, n + 1, *lease.ports[n::count]) for n, node in enumerate(nodes)]
        for machine in site.machines:
            machine.install_agent()
            if not bare_agents:
                machine.install_node()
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
