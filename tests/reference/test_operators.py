"""A selection in a URL has only `=`. Another operator is refused, but names and values may have the same signs."""

import json

import pytest

from etcdmeta.reference.front import make_routes
from etcdmeta.reference.parquet import ParquetStorage
from tests.rigs.nodes import shared_rig

pytestmark = pytest.mark.xdist_group("reference-operators")

LINES = {
    1: "cpu,host=a,region=west v=1 1",
    2: "cpu,alert=no,dir=/tmp,host=b v=1 2",
    3: "cpu,alert!=yes,dir=~ann,size>=5 v=1 3",
    4: "!odd !v=1 4",
}
ROUTES = ("/read?", "/read?format=arrow&", "/aggregate?field=v&", "/measurements?", "/tags?", "/fields?")


@pytest.fixture(scope="module")
def node(etcd_cluster, tmp_path_factory):
    with shared_rig(etcd_cluster, tmp_path_factory) as rig:
        (node,) = rig.start_nodes(1, storage=ParquetStorage, routes=make_routes)
        rig.store.create_database("d")
        response, _ = node.request("POST", "/write?db=d", "\n".join(LINES.values()))
        assert response.status == 204
        yield node


def get_refusal(node, path, method="GET"):
    response, body = node.request(method, f"{path}&db=d")
    assert response.status == 400, body
    return json.loads(body)["error"]


@pytest.mark.parametrize("route", [*ROUTES, "/tag-values?tag=region&"])
def test_each_route_refuses_an_operator_and_names_the_way_out(node, route):
    refusal = get_refusal(node, f"{route}tag.host!=a")
    assert "no series has the tag 'host!'" in refusal
    assert "/tag-values?db=d&tag=host" in refusal


@pytest.mark.parametrize(
    "condition",
    [
        *(f"tag.host{operator}a" for operator in ("<>", "<", "<=", ">", ">=", "!~", "~=", "^=", "$=", "*=", "[ne]=")),
        *(f"tag.host{operator}a" for operator in ("!==", "%21=", "%21%3D", "+!=+", "+=+")),
        *("tag.host!=", "tag.host!=a&tag.region!=east", "tag.host!=a&start=100", "tag.alert!!=yes"),
        *("tag.alert!=yes&tag.host!=a", "series=cpu,host!=a"),
    ],
)
def test_other_operators_are_refused(node, condition):
    assert "only operator is =" in get_refusal(node, f"/read?{condition}")


@pytest.mark.parametrize("condition", ["measurement!=cpu", "field!=v", "series!=cpu", "region!=west", "v>0"])
def test_an_unknown_parameter_with_an_operator_is_refused(node, condition):
    assert "only operator is =" in get_refusal(node, f"/read?{condition}")


@pytest.mark.parametrize("query", ["q=DELETE+FROM+cpu&tag.host!=a", "q=DELETE+WHERE+host!='a'"])
def test_a_deletion_refuses_an_operator(node, query):
    assert "!" in get_refusal(node, f"/query?{query}", "POST")


@pytest.mark.parametrize(
    ("condition", "times"),
    [
        ("tag.alert!=yes", [3]),
        ("tag.alert%21=yes", [3]),
        ("tag.alert!=", [1, 2, 4]),
        ("tag.alert!=other", []),
        ("tag.alert!=yes&end=3", []),
        ("tag.alert!=yes&tag.host=b", []),
        ("tag.size>=5", [3]),
        ("series=cpu,alert!=yes,dir=~ann,size>=5", [3]),
        ("tag.dir=~ann", [3]),
        ("tag.dir=~bob", []),
        ("tag.host=a&tag.host=~b", [1]),
        ("measurement=!odd&field=!v", [4]),
        ("tag.unwritten!=a", []),
        ("tag.host=~a", []),
    ],
)
def test_names_and_values_may_have_the_signs_of_operators(node, condition, times):
    response, body = node.request("GET", f"/read?db=d&{condition}")
    assert (response.status, body.decode().splitlines()) == (200, [LINES[time] for time in times])
