"""Keeps a node live, and does nothing else.

``python -m tests.agent.heartbeat_process ENDPOINTS CLUSTER NODE TTL``

Prints one JSON line after each renewal and change of state. ``validUntil`` is the time until which the lease certainly
exists, by the machine's monotonic clock. Runs until it is killed.
"""

from __future__ import annotations

import json
import sys
import time

from etcdmeta.agent.heartbeat import Heartbeat
from etcdmeta.errors import NodeIdentityRefused
from etcdmeta.store import MetaStore


def main() -> None:
    endpoints, cluster, node, ttl = sys.argv[1:]
    with MetaStore.open(endpoints, cluster=cluster, timeout=30) as store:
        heartbeat = Heartbeat(store, int(node), host=f"h{node}:8088", version="1", ttl=float(ttl))
        heartbeat.start()
        printed: tuple[object, ...] = ()
        while True:
            try:
                heartbeat.wait_live(0)
            except NodeIdentityRefused as error:
                print(json.dumps({"live": False, "error": str(error)}), flush=True)
                return
            key = heartbeat.key
            if (current := (heartbeat.is_live, key.renewals, heartbeat.losses)) != printed:
                printed = current
                line = {
                    "live": heartbeat.is_live,
                    "renewals": key.renewals,
                    "losses": heartbeat.losses,
                    "lease": key.lease_id,
                    "instance": heartbeat.instance,
                    "validUntil": key.lease._valid_until,
                }
                print(json.dumps(line), flush=True)
            time.sleep(0.02)


if __name__ == "__main__":
    main()
