"""A member's status from the HTTP pages of its client port, which need no sign-in.

Some releases of etcd, such as 3.5.30 and 3.6.5, answer the call ``Status`` only for the user root.
"""

from __future__ import annotations

import json
import re
import time
from contextlib import closing

from etcdmeta.consensus.base import MemberStatus
from etcdmeta.consensus.channels import ClientTls, Endpoint
from etcdmeta.consensus.tls_probe import connect_for_http
from etcdmeta.threads import Threads

_MAX_SECONDS = 10.0
_MAX_PAGE_BYTES = 8 << 20
"""The metrics have about 200 kB."""
_VERSION = re.compile(r'^etcd_server_version\{server_version="([\w.+-]+)"\}', re.MULTILINE)
_GAUGE = re.compile(r"^etcd_(\w+) (\S+)$", re.MULTILINE)


def read_http_status(address: Endpoint, tls: ClientTls, deadline: float) -> MemberStatus | None:
    """Without the alarms. None if the port does not serve these pages in time, as behind a proxy for gRPC."""
    from http.client import HTTPException  # noqa: PLC0415 - few processes need this slow import

    seconds = min(max(0.0, deadline - time.monotonic()), _MAX_SECONDS)
    with closing(Threads("http-status")) as threads:  # A socket's timeout limits neither a look-up nor a whole page.
        try:
            return _decode(str(address), *threads.submit(_read_pages, address, tls, seconds).result(seconds))
        except (OSError, HTTPException, ValueError, LookupError, TypeError, OverflowError, RuntimeError):
            return None


def _read_pages(address: Endpoint, tls: ClientTls, seconds: float) -> list[str]:
    from http.client import HTTPConnection  # noqa: PLC0415 - as above

    connection, pages = HTTPConnection(address.host, address.port), []
    connection.auto_open = 0  # A second connection would lack TLS.
    with connect_for_http(address, tls) as connection.sock:
        connection.sock.settimeout(seconds)
        for path in ("/metrics", "/debug/vars"):  # Only the second one names the leader.
            connection.request("GET", path)
            with connection.getresponse() as response:
                pages.append(response.read(_MAX_PAGE_BYTES).decode())
    return pages


def _decode(endpoint: str, metrics: str, variables: str) -> MemberStatus:
    raft, gauges = json.loads(variables)["raft.status"], dict(_GAUGE.findall(metrics))

    def read(name: str) -> int:
        return int(float(gauges[name]))

    quota = read("server_quota_backend_bytes")
    return MemberStatus(
        endpoint,
        _VERSION.findall(metrics)[0],
        read("debugging_mvcc_current_revision"),
        member_id=int(raft["id"], 16),
        leader=int(raft["lead"], 16),
        is_leader=raft["lead"] == raft["id"],
        db_size=read("mvcc_db_total_size_in_bytes"),
        db_size_in_use=read("mvcc_db_total_size_in_use_in_bytes") or None,
        quota=quota if quota > 0 else None,  # negative if the quota is disabled
        is_learner=bool(read("server_is_learner")),
    )
