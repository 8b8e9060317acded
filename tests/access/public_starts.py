"""Starts that must be refused. `test_public_addresses` runs this file in its namespace."""

from dataclasses import replace

import pytest

from etcdmeta.agent import AgentConfig
from etcdmeta.errors import ConfigurationInvalid
from tests.access.clients import Keys
from tests.access.discovery import find_listening_sockets
from tests.access.namespace import IS_INSIDE, PUBLIC_HOST
from tests.access.setups import AGENT, KINDS, LOOPBACK, SERVER_TLS
from tests.access.sites import make_agent

assert IS_INSIDE, "a start that is not refused would open a port of this machine; run test_public_addresses.py"

SERVER_TLS_AT_PUBLIC_HOST = replace(SERVER_TLS, host=PUBLIC_HOST)
PRIVATE = {"listen": f"{LOOPBACK}:8188", "host": f"{LOOPBACK}:8088", "metrics_listen": f"{LOOPBACK}:9188"}
PUBLIC = {
    "grpc-port": {"listen": f"{PUBLIC_HOST}:8188"},
    "node-port": {"host": f"{PUBLIC_HOST}:8088"},
    "all-addresses": {"listen": "0.0.0.0:8188"},
}


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "server-tls"])
@pytest.mark.parametrize("public", PUBLIC)
@pytest.mark.parametrize("kind", KINDS)
def test_a_public_port_needs_mutual_tls(kind, public, has_tls, tmp_path, etcd_cluster, etcd_prefix):
    tls = replace(Keys(SERVER_TLS_AT_PUBLIC_HOST, tmp_path / "keys").of_agents, client_ca=None) if has_tls else None
    folder, sockets = tmp_path / "node", find_listening_sockets()
    settings = {"data_dir": folder / "agent", "endpoints": tuple(etcd_cluster.endpoints), "cluster": etcd_prefix}

    def start():
        with make_agent(kind, AgentConfig(tls=tls, **settings, **PRIVATE | PUBLIC[public]), folder / "shards"):
            return find_listening_sockets() - sockets

    if (kind, public) == (AGENT, "node-port"):  # That port belongs to another program.
        assert start() == {PRIVATE["listen"], PRIVATE["metrics_listen"]}
        return
    with pytest.raises(ConfigurationInvalid, match="TLS") as refusal:
        start()
    assert "--tls-client-ca" in refusal.value.remedy
    assert "--insecure" in refusal.value.remedy
    assert find_listening_sockets() == sockets
    assert [path for path in folder.rglob("*") if not path.is_dir()] == []
    assert etcd_prefix not in etcd_cluster.etcdctl("get", "--prefix", "--keys-only", "/")
