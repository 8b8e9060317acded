"""All nodes return after an outage that has ended their leases.

etcd is frozen for longer than a lease lasts. When it continues, it deletes all liveness keys, while all nodes return.
The hollow nodes are frozen with it, because the futile attempts of a thousand nodes need more than two cores. So no
pause between attempts spreads their return.

Two cores are barely enough, so the result depends on how they are divided. Without authentication, etcd has the right
to one core. With it, each hollow process has the same right as etcd. With the opposite division, neither case ends.
"""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Iterator
from pathlib import Path

from etcdmeta.agent.heartbeat import lease_seconds
from tests.benchmarks.many_agents.children import call_all
from tests.benchmarks.many_agents.mixed_cluster import PASSWORD, MixedCluster
from tests.benchmarks.many_agents.settings import make_result
from tests.benchmarks.measure import Result


def measure_return(cluster: MixedCluster, *, with_authentication: bool = False) -> Iterator[Result]:
    """Authentication stays on afterwards, and the cluster may not recover, so that must be its last use."""
    settings, member = cluster.settings, cluster.etcd.members[0]
    before = cluster.meter.read_work()
    if with_authentication:
        cluster.store.close()  # it has no password
        cluster.etcd.enable_auth(PASSWORD)
        call_all(cluster.hollow, "claim_share_of_cpu")  # each node that waits for a token has further threads
    member.freeze()
    call_all(cluster.hollow, "drop_watches")
    for process in cluster.hollow:
        os.kill(process.pid, signal.SIGSTOP)
    time.sleep(lease_seconds(settings.ttl) + settings.ttl / 5)
    Path(f"/proc/{member.pid}/clear_refs").write_text("5")  # resets the peak of its memory
    member.thaw()
    for process in cluster.hollow:
        os.kill(process.pid, signal.SIGCONT)

    began = time.monotonic()
    while (live := cluster.count_live()) < cluster.nodes and time.monotonic() < began + settings.patience:
        time.sleep(settings.ttl / 20)
    seconds = time.monotonic() - began
    if live == cluster.nodes:
        cluster.meter.wait_for_silence(settings)
    work = cluster.meter.read_work() - before
    peak_kib = int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{member.pid}/status").read_text())[1])

    setting = cluster.setting + ", authentication" * with_authentication
    figures = [
        ("until all are live" if live == cluster.nodes else "given up after", seconds, "s"),
        ("nodes that are not live at the end", cluster.nodes - cluster.count_live(), ""),
        ("leases that have expired", work.expired_leases, ""),
        ("etcd's writes", work.writes, ""),
        ("events that etcd sends", work.events, ""),
        ("bytes that etcd sends", work.sent_bytes / 1e6, "MB"),
        ("etcd's CPU", work.cpu_seconds, "s"),
        ("etcd's peak memory", peak_kib * 1024 / 1e6, "MB"),
    ]
    if with_authentication:
        figures.append(("sign-ins", work.sign_ins, ""))
        figures.append(("sign-ins that got no token in time", work.sign_ins - work.accepted_sign_ins, ""))
    for what, value, unit in figures:
        yield make_result(f"return after an outage: {what}", setting, value, unit)
