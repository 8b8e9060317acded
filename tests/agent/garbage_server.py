"""Runs an agent in a process of its own, so that tests can measure its memory and open files.

``python -m tests.agent.garbage_server [DIRECTORY]``: with a directory of certificates, the agent uses TLS.

Prints the port, and ends when stdin is closed. Timeouts are seconds instead of minutes.
"""

from __future__ import annotations

import sys
from pathlib import Path

from etcdmeta.agent import Limits
from etcdmeta.agent.authorization import CertificateAuthorizer, Rules
from etcdmeta.agent.service.server import SERVER_OPTIONS, raise_open_files
from etcdmeta.agent.tls import ServerCertificates, ServerTls
from etcdmeta.testing.stores import local_store, serve_agent


def main(directory: str | None = None) -> None:
    raise_open_files()
    SERVER_OPTIONS.update({"grpc.server_handshake_timeout_ms": 3000, "grpc.max_connection_idle_ms": 2000})
    tls = None
    if directory is not None:
        path = Path(directory)
        tls = ServerTls(path / "cert.pem", path / "key.pem", path / "ca.pem")
    with (
        local_store() as store,
        serve_agent(
            store,
            limits=Limits(receive=2.0),
            authorise=CertificateAuthorizer(Rules(read=("*",) if tls else ()), tls),
            certificates=None if tls is None else ServerCertificates(tls),
        ) as serving,
    ):
        print(serving.address.rpartition(":")[2], flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    main(*sys.argv[1:])
