"""A server whose job ends its process while the file ``poison`` exists. Arguments: etcd, cluster, name, interval."""

import os
import sys
import threading
from pathlib import Path

import etcdmeta.agent.agent
from etcdmeta import Agent, AgentConfig, Job
from etcdmeta.agent.times import AgentTimes
from tests.rigs.waiting import TIMEOUT
from tests.services.test_runner import make_runner

KILLED = 9


def work(run):
    if Path("poison").exists():
        os._exit(KILLED)


if __name__ == "__main__":
    endpoint, cluster, name, interval = sys.argv[1:]
    etcdmeta.agent.agent.ServiceRunner = make_runner
    settings = {"endpoints": (endpoint,), "cluster": cluster, "listen": "127.0.0.1:0", "ttl": TIMEOUT}
    config = AgentConfig(host=f"{name}:8088", data_dir=Path(name), timeout=TIMEOUT, services=("none",), **settings)
    with Agent(config, jobs=[Job("means", interval, work)], times=AgentTimes(job_takeover=0)):
        threading.Event().wait(10 * TIMEOUT)
