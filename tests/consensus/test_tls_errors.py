"""Real handshakes that fail, with etcd and with agents."""

import io
import time
from contextlib import ExitStack, closing, suppress
from typing import NamedTuple

import pytest

from etcdmeta import MetaStore, errors
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.cli.main import run
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.embedded import Cluster, TlsFiles
from etcdmeta.records.transaction import Transaction
from etcdmeta.store.metastore import open_strategy
from tests.agent.certs import KEY_TYPES, Authority, replace, write
from tests.consensus.conftest import TIMEOUT
from tests.sizes import soak

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("tls-errors")]

SCHEMES = {"etcd": ("http", "https"), "agent": ("agent", "agents")}


class Case(NamedTuple):
    """The fields after ``words`` name what differs from a connection that works."""

    words: tuple[str, ...]
    server: str = "good"
    host: str = "127.0.0.1"
    ca: str | None = "good"
    cert: str | None = "good"
    key: str | None = None
    uses_tls: bool = True


CASES = {
    "wrong name": Case(("certificate of", "not valid for localhost, but only for 127.0.0.1"), host="localhost"),
    "unknown authority": Case(("certificate of", "foreign/ca.pem", "--cacert"), ca="foreign"),
    "no authority": Case(("certificate of", "the system trusts", "--cacert"), ca=None),
    "expired server": Case(("certificate has expired", "enew the certificate of that"), server="expired"),
    "no client certificate": Case(("requires a client certificate", "--cert and --key"), cert=None),
    "foreign client": Case(("refuses the client certificate", "foreign/cert.pem"), cert="foreign"),
    "expired client": Case(("expired/cert.pem expired at 20",), cert="expired"),
    "another key": Case(("foreign/key.pem cannot be used", "belongs to the certificate"), key="foreign"),
    "P-521 client": Case(("P-521/cert.pem has a key of type P-521", "P-256", "new key"), cert="P-521"),
    "Ed25519 client": Case(("Ed25519/cert.pem has a key of type Ed25519", "P-256", "new key"), cert="Ed25519"),
    "Ed448 client": Case(("Ed448/cert.pem has a key of type Ed448", "P-256", "new key"), cert="Ed448"),
    "P-521 server": Case(("certificate of the", "has a key of type P-521", "P-256", "new key"), server="P-521"),
    "Ed25519 server": Case(("certificate of the", "has a key of type Ed25519", "new key"), server="Ed25519"),
    "TLS to a plain port": Case(("does not speak TLS", "http://", "agent://"), server="plain"),
    "plain to a TLS port": Case(("requires TLS", "https://", "agents://"), uses_tls=False, ca=None, cert=None),
}
# An agent does not start with a key that gRPC cannot use.
PAIRS = [(kind, name) for kind in SCHEMES for name in CASES if kind == "etcd" or CASES[name].server not in KEY_TYPES]


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder, authority, foreign = tmp_path_factory.mktemp("certificates"), Authority(), Authority()
    return {
        "good": write(folder / "good", authority.client("127.0.0.1"), authority.pem),
        "expired": write(folder / "expired", authority.client("127.0.0.1", expired=True), authority.pem),
        "foreign": write(folder / "foreign", foreign.client("127.0.0.1"), foreign.pem),
        **{name: write(folder / name, authority.with_key(name), authority.pem) for name in KEY_TYPES},
    }


@pytest.fixture(autouse=True)
def _few_authorities_in_the_system(files, monkeypatch):
    """On a busy machine, a probe would need longer to parse all public ones than an error waits for it."""
    monkeypatch.setenv("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH", str(files["foreign"].client_ca))


@pytest.fixture(scope="module")
def addresses(files, etcd_binaries, etcd_cluster, tmp_path_factory):
    """By the kind of the server, and by its certificate."""
    found = {("etcd", "plain"): etcd_cluster.endpoints[0]}
    with ExitStack() as stack:
        for name in ("good", "expired", "P-521", "Ed25519"):
            # etcd reads its files at each handshake, and the cluster only starts with valid ones.
            own = tmp_path_factory.mktemp("etcd")
            tls = TlsFiles(files["good"].client_ca, own / "cert.pem", own / "key.pem")
            for source in ("good", name):
                replace(tls.cert, files[source].cert.read_bytes())
                replace(tls.key, files[source].key.read_bytes())
                if ("etcd", name) not in found:
                    etcd = stack.enter_context(Cluster(1, unsafe_no_fsync=True, binaries=etcd_binaries, tls=tls))
                    found["etcd", name] = etcd.endpoints[0]
        for name in ("good", "expired", "plain"):
            settings = {"cluster": "tls-errors", "listen": "127.0.0.1:0", "tls": files.get(name)}
            agent = stack.enter_context(Agent(AgentConfig(endpoints=tuple(etcd_cluster.endpoints), **settings)))
            found["agent", name] = agent.address
        yield found


def describe_connection(kind, case, addresses, files):
    """Returns the endpoint, and the paths by the names of the library's arguments."""
    port = addresses[kind, case.server].rpartition(":")[2]
    paths = {"cacert": case.ca and files[case.ca].client_ca}
    if case.cert:
        paths |= {"cert": files[case.cert].cert, "key": files[case.key or case.cert].key}
    endpoint = f"{SCHEMES[kind][case.uses_tls]}://{case.host}:{port}"
    return endpoint, {name: str(path) for name, path in paths.items() if path}


def require_words(case, fail):
    """``fail`` gets a timeout. It is repeated with more time, because a busy machine may not connect within that."""
    for timeout in (0.1, 1, 5):
        text = " ".join(fail(timeout).split())
        if all(word in text for word in case.words):
            break
    else:
        pytest.fail(text)
    assert not [word for word in ("running there", "TSI_", "ipv4:", "majority") if word in text], text


@pytest.mark.parametrize(("kind", "name"), PAIRS)
def test_the_library_names_the_fault(kind, name, addresses, files):
    endpoint, paths = describe_connection(kind, CASES[name], addresses, files)

    def open_store(timeout):
        with pytest.raises(errors.Unavailable) as raised:
            MetaStore.open(endpoint, timeout=timeout, **paths)
        return str(raised.value)

    require_words(CASES[name], open_store)


@pytest.mark.parametrize("kind", SCHEMES)
@pytest.mark.parametrize("key_type", ["RSA", "P-384"])
def test_the_other_types_of_keys_work(kind, key_type, addresses, files):
    endpoint, paths = describe_connection(kind, Case((), cert=key_type), addresses, files)
    with closing(open_strategy(endpoint, **paths)) as strategy, suppress(errors.AccessRefused):  # It has no rule.
        strategy.status(strategy.endpoints[0], deadline=time.monotonic() + TIMEOUT)


@pytest.mark.parametrize("name", CASES)
def test_a_single_transaction_names_the_fault_and_is_not_ambiguous(name, addresses, files):
    endpoint, paths = describe_connection("etcd", CASES[name], addresses, files)

    def transact(timeout):
        with pytest.raises(errors.Unavailable) as raised:
            strategy.transact(Transaction((), ()), deadline=time.monotonic() + TIMEOUT)
        return str(raised.value)

    with closing(open_strategy(endpoint, **paths)) as strategy:
        require_words(CASES[name], transact)


@pytest.mark.parametrize("command", ["db list", soak("health"), soak("cluster init")])
@pytest.mark.parametrize(
    ("kind", "name"), [pair if pair[1] in ("wrong name", "foreign client") else soak(*pair) for pair in PAIRS]
)
def test_the_command_line_names_the_fault(kind, name, command, addresses, files, tmp_path):
    endpoint, paths = describe_connection(kind, CASES[name], addresses, files)
    options = [f"--{option}={path}" for option, path in paths.items()]

    def run_command(timeout):
        output = io.StringIO()
        session = CliSession({"HOME": str(tmp_path)}, io.StringIO(), output, output)
        assert run(session, [*command.split(), f"--endpoints={endpoint}", f"--timeout={timeout}s", *options]) != 0
        return output.getvalue()

    require_words(CASES[name], run_command)
