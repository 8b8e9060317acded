"""What `open_to` does for the routes of a program, and the rarer cases of access to a node's port."""

from functools import partial
from http.client import HTTPConnection, IncompleteRead
from unittest.mock import Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from etcdmeta.agent import AgentConfig, get_user, open_to
from etcdmeta.agent.http.web_pages import refuse_unknown_host
from etcdmeta.errors import ConfigurationInvalid, PermissionDenied, Unauthenticated
from etcdmeta.reference import front
from tests.rigs.nodes import make_points, shared_rig
from tests.rigs.waiting import TIMEOUT

USERS = ("admin", "reader", "writer", None)


async def name_user(request):
    user = get_user(request)
    return web.Response(text=user.name if user else "nobody")


def make_routes(node):
    audiences = ("everybody", "users", "readers", "writers", "admins")
    routes = [web.get(f"/{each}{rest}", open_to(each)(name_user)) for each in audiences for rest in ("", "/{db}")]
    routes.append(web.get("/hidden", partial(open_to("admins")(name_user))))
    return [*routes, *front.make_routes(node)]


@pytest.fixture(scope="module")
def node(etcd_cluster, tmp_path_factory):
    with shared_rig(etcd_cluster, tmp_path_factory) as rig:
        (node,) = rig.start_nodes(1, routes=make_routes)
        node.store.query("CREATE DATABASE mine; CREATE DATABASE other")
        for name in USERS[:-1]:
            node.store.create_user(name, "pw", admin=name == "admin")
        node.store.query("GRANT READ ON mine TO reader; GRANT WRITE ON mine TO writer")
        yield node


@pytest.mark.parametrize(
    ("target", "answers"),
    [
        ("/everybody?", ["nobody"] * 4),
        ("/hidden?", [500, 403, 403, 401]),
        ("/users?", ["admin", "reader", "writer", 401]),
        ("/admins?db=mine", ["admin", 403, 403, 401]),
        ("/readers?db=mine", ["admin", "reader", 403, 401]),
        ("/readers?db=other&db=mine", [400, 400, 400, 401]),
        ("/readers/mine?db=other", ["admin", "reader", 403, 401]),
        ("/readers/other?db=mine", ["admin", 403, 403, 401]),
        ("/writers?db=mine", ["admin", 403, "writer", 401]),
        ("/writers?db=other&db=mine", ["admin", 403, 403, 401]),
        ("/writers/mine?db=other", ["admin", 403, "writer", 401]),
        ("/writers/other?db=mine", ["admin", 403, 403, 401]),
        ("/writers/missing?", ["admin", 404, 404, 401]),
    ],
)
def test_who_reaches_the_handler(node, target, answers):
    found = [node.request("GET", target + (f"&u={user}&p=pw" if user else "")) for user in USERS]
    assert [body.decode() if response.status == 200 else response.status for response, body in found] == answers


@pytest.mark.parametrize("kind", [Unauthenticated, PermissionDenied])
@pytest.mark.parametrize(("call", "password"), [("verify_password", "new"), ("read_consistent", "pw")])
def test_a_collector_keeps_its_points_if_etcd_refuses_the_agent(node, monkeypatch, kind, call, password):
    """It would discard them after 401 or 403."""
    assert node.request("GET", "/users?u=writer&p=pw")[0].status == 200
    monkeypatch.setattr(node.store, call, Mock(side_effect=kind("etcd says no")))
    response, body = node.request("POST", f"/write?db=missing&u=writer&p={password}", b"m v=1")
    assert (response.status, b"etcd says no" in body) == (503, True)


@pytest.mark.parametrize("host", ["db-1.example:8088", "DB-1.example.:8088"])
def test_a_final_dot_makes_no_other_name(host):
    """aiohttp leaves it out, and curl does not."""
    names = AgentConfig(endpoints=("etcd:2379",), host="db-1.example.:8088").host_names
    refuse_unknown_host(make_mocked_request("GET", "/", {"Host": host}), names, frozenset())
    with pytest.raises(web.HTTPMisdirectedRequest):
        refuse_unknown_host(make_mocked_request("GET", "/", {"Host": f"a.{host}"}), names, frozenset({"*"}))


@pytest.mark.parametrize("audience", ["reader", "nodes", name_user])
def test_an_unknown_audience_is_refused(audience):
    with pytest.raises(ConfigurationInvalid, match="readers, writers"):
        open_to(audience)


def test_a_read_ends_when_its_user_loses_the_privilege(node, monkeypatch):
    node.store.query("CREATE DATABASE large; GRANT READ ON large TO reader")
    node.write("large", make_points(50))
    collect, chunks = front._collect_chunk, []

    async def revoke_after_first_chunk(texts):
        if chunks:
            node.store.revoke("reader", "large", "read")
        chunks.append(await collect(texts))
        return chunks[-1]

    monkeypatch.setattr(front, "CHUNK_CHARACTERS", 10)
    monkeypatch.setattr(front, "_collect_chunk", revoke_after_first_chunk)
    connection = HTTPConnection(node.config.host, timeout=TIMEOUT)
    connection.request("GET", "/read?db=large&u=reader&p=pw")
    with pytest.raises((ConnectionResetError, IncompleteRead)):
        connection.getresponse().read()
    connection.close()
    assert len(chunks) == 2
