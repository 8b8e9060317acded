"""Queries at both ports of a node whose memory has a cap. Each would need far more than that if it were expanded."""

import json
import re
import resource
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlencode

import pytest

from etcdmeta import MetaStore
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.embedded.ports import PortLease
from tests.agent.http_client import ask
from tests.sizes import soak

pytestmark = [
    pytest.mark.long,
    pytest.mark.xdist_group("large-forms"),
    pytest.mark.skipif(sys.platform != "linux", reason="needs /proc"),
]

CAP_BYTES = 2 * 10**9
"""It protects the machine. It counts what is only mapped, too, so the tests also look at the peak."""
GOAL_MEGABYTES = 500
SIZE = 24_000_000
FORM = {"Content-Type": "application/x-www-form-urlencoded"}
ADMIN = {"u": "admin", "p": "pw"}


class Node(NamedTuple):
    port: int
    agent_port: int
    process: Path

    def find_peak_megabytes(self):
        return int(re.search(r"VmHWM:\s*(\d+) kB", (self.process / "status").read_text())[1]) // 1000


@pytest.fixture(scope="module")
def node(etcd_cluster, tmp_path_factory):
    lease, options = PortLease("127.0.0.1", 1), {"endpoints": etcd_cluster.endpoints[0], "cluster": "large-forms"}
    with reference_nodes(1, tmp_path_factory.mktemp("large-forms")) as (node,):
        flags = [f"--{name}={value}" for name, value in options.items()]
        node.start(*flags, "--ttl=120s", f"--metrics={lease.ports[0]}")
        with MetaStore.open(options["endpoints"], cluster=options["cluster"]) as store:
            store.query("CREATE DATABASE d; CREATE USER admin WITH PASSWORD 'pw' WITH ALL PRIVILEGES")
            store.create_user("ann", "pw")
        port = int(node.host.rpartition(":")[2])
        assert ask(port, "GET /read", db="d", **ADMIN).status == 200  # The node then knows the users.
        resource.prlimit(node._process.pid, resource.RLIMIT_DATA, (CAP_BYTES, CAP_BYTES))
        yield Node(port, lease.ports[0], Path(f"/proc/{node._process.pid}"))
    lease.release()


def million_conditions():
    return "q=DELETE+WHERE+" + "+OR+".join(f"h%3D%27{number}%27" for number in range(1_000_000))


def repeated_parameter():
    return urlencode({"q": "DELETE WHERE " + "h=$a OR " * 40_000 + "h=$a", "params": json.dumps({"a": "x" * 100_000})})


def many_statements():
    statement = "DELETE WHERE " + " OR ".join(f"h='{number:0480}'" for number in range(1900))
    return "q=" + ";".join([statement] * 25)


@pytest.mark.parametrize(
    ("make_body", "status", "text"),
    [
        (million_conditions, 413, "200,000 words"),
        (repeated_parameter, 413, "used more than once"),
        (lambda: 'q=DELETE FROM m&params={"a":[' + "[]," * (SIZE // 3) + "1]}", 413, "params is too long"),
        (lambda: "q=DELETE WHERE h='🌡" + "a" * SIZE + "'", 413, "2,000,000"),
        (lambda: "q=DELETE FROM m&db=🌡" + "a" * SIZE, 413, "outside of q and params"),
        (lambda: "a&" * (SIZE // 2), 413, "too many fields"),
        soak(many_statements, 200, "would_delete"),
    ],
    ids=["conditions", "repeated", "params", "value", "database", "fields", "within the limits"],
)
def test_at_the_port_of_the_node(node, make_body, status, text):
    answer = ask(node.port, db="d", dry_run="true", headers=FORM, body=make_body().encode(), **ADMIN)
    assert (answer.status, text in answer.text) == (status, True), answer.text[:300]
    assert node.find_peak_megabytes() < GOAL_MEGABYTES


def test_large_forms_that_come_at_once_take_turns(node):
    body = ("q=🌡" + " " * SIZE + "x").encode()
    with ThreadPoolExecutor(6) as pool:
        answers = list(pool.map(lambda _: ask(node.port, db="d", headers=FORM, body=body, **ADMIN), range(6)))
    assert [answer.status for answer in answers] == [400] * 6
    assert node.find_peak_megabytes() < GOAL_MEGABYTES


@pytest.mark.parametrize(
    ("make_body", "status", "text"),
    [
        (repeated_parameter, 400, "used more than once"),
        (lambda: "db=" + "d" * 500_000 + "&q=SELECT v FROM m" + ",m" * 10_000, 403, "not authorized"),
    ],
    ids=["repeated", "long name for each measurement"],
)
def test_at_the_port_of_the_agent(node, make_body, status, text):
    answer = ask(node.agent_port, u="ann", p="pw", headers=FORM, body=make_body().encode())
    assert (answer.status, text in answer.text) == (status, True), answer.text[:300]
    assert node.find_peak_megabytes() < GOAL_MEGABYTES
