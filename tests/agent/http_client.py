"""Starts agents with an HTTP port, and sends requests to them or to InfluxDB."""

from __future__ import annotations

import http.client
import json
import ssl
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing
from typing import Any, NamedTuple
from urllib.parse import urlencode

import pytest

from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.embedded import Cluster
from etcdmeta.store import MetaStore
from tests.agent.client import SECONDS

StartAgent = Callable[..., tuple[MetaStore, int]]


@pytest.fixture
def http_agent(etcd_cluster: Cluster, etcd_store: MetaStore) -> Iterator[StartAgent]:
    """Starts an agent with the given fields of `AgentConfig`. Returns its store and its HTTP port."""
    with ExitStack() as stack:

        def start(**options: Any) -> tuple[MetaStore, int]:
            options = {"listen": "127.0.0.1:0", "metrics_listen": "127.0.0.1:0", "timeout": SECONDS, **options}
            options.setdefault("services", ("none",))  # The tests read the history and the shard groups.
            config = AgentConfig(endpoints=tuple(etcd_cluster.endpoints), cluster=etcd_store.cluster_name, **options)
            agent = stack.enter_context(Agent(config))
            assert agent.metrics_port
            return agent.store, agent.metrics_port

        yield start


class Answer(NamedTuple):
    status: int
    text: str
    headers: http.client.HTTPMessage

    @property
    def results(self) -> list[dict[str, Any]]:
        assert self.status == 200, self.text
        return json.loads(self.text)["results"]


def ask(
    port: int,
    request: str = "POST /query",
    *,
    headers: Mapping[str, str] | None = None,
    body: bytes | None = None,
    tls: ssl.SSLContext | None = None,
    **parameters: Any,
) -> Answer:
    method, path = request.split()
    if tls is None:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=SECONDS)
    else:
        connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=SECONDS, context=tls)
    with closing(connection):
        connection.request(method, f"{path}?{urlencode(parameters, doseq=True)}", body, headers or {})
        answer = connection.getresponse()
        return Answer(answer.status, answer.read().decode(), answer.headers)
