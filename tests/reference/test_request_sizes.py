"""What `/write` does with some lines depends neither on the size of their request, nor on other requests."""

import itertools
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from typing import NamedTuple

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from etcdmeta.errors import PointsRefused
from etcdmeta.model.routing import series_key
from etcdmeta.reference.front import make_routes
from etcdmeta.reference.line_protocol import parse
from tests.reference.test_parsing import ENDS, FIELDS, NAME, make_line
from tests.rigs.nodes import NOW, TIMEOUT, shared_rig
from tests.sizes import examples

pytestmark = pytest.mark.xdist_group("reference-request-sizes")

PLAIN_LINES = (0, 4, 40, 200, 600)
"""These reach each parser, and the last is too large to be batched with other writes."""
TIME = "<time>"
ESCAPED_NAME = NAME | st.sampled_from(["z", r"C:\\", r"a\\", r"a\,b", r"a\=b", r"a\ b", r"a\\,b", r"a\b"])
TAGS = st.dictionaries(ESCAPED_NAME, ESCAPED_NAME, max_size=3)
LINE = st.builds(make_line, ESCAPED_NAME, TAGS, FIELDS, st.just(f" {TIME}"), st.sampled_from(ENDS))
TEXT = st.lists(LINE, min_size=1, max_size=3).map("".join)

_times = itertools.count(NOW)


class Request(NamedTuple):
    """All its points have one time, which no other request has."""

    time: int
    body: bytes


def make_request(text, plain_lines):
    time = next(_times)
    plain = "".join(f"plain,n={number} v=1 {TIME}\n" for number in range(plain_lines))
    return Request(time, (text + plain).replace(TIME, str(time)).encode(errors="surrogateescape"))


def predict(request):
    """The status and the stored values, according to the plain parser."""
    status, points = 204, []
    try:
        points.extend(parse(request.body, "ns", 0))
    except PointsRefused:
        status = 400
    return status, {
        (series_key(point.measurement, point.tags).decode(), field): value
        for point in points
        for field, value in point.fields.items()
    }


@pytest.fixture(scope="module")
def rig(etcd_cluster, tmp_path_factory):
    with shared_rig(etcd_cluster, tmp_path_factory, page_rows=5000) as rig:
        rig.start_nodes(1, routes=make_routes)
        yield rig


def check(node, database, requests):
    """Sends all requests before it reads a response, so that the node can batch them."""
    with ExitStack() as stack:
        clients = [stack.enter_context(closing(HTTPConnection(node.config.host, timeout=TIMEOUT))) for _ in requests]
        for client, request in zip(clients, requests, strict=True):
            client.request("POST", f"/write?db={database}", request.body)
        statuses = [client.getresponse().status for client in clients]
    for request, status in zip(requests, statuses, strict=True):
        rows = node.read(database, request.time, request.time + 1)
        assert (status, {(row.series, row.field): row.value for row in rows}) == predict(request), request.body[:200]


@settings(max_examples=examples(10))
@given(text=TEXT, other_text=TEXT)
@example(text=rf"disk,dir=C:\\,host=a v=1 {TIME}" + "\n", other_text="malformed\n")
@example(text=rf"cpu\\,z=1,host=a v=1 {TIME}" + "\n", other_text=rf"m,b\\=y,a=x\\ v=1 {TIME}" + "\n")
@example(text=f"m,a=1,b=2 v=3 {TIME}\nm,b=2,a=1 v=2,v=1 {TIME}\n", other_text=rf"m,p\\=a v=1 {TIME}" + "\n")
def test_status_and_rows_are_the_same_in_each_request(rig, text, other_text):
    (node,) = rig.nodes
    database = rig.create_database(replicas=1, shards_per_group=2)
    for plain_lines in PLAIN_LINES:
        check(node, database, [make_request(text, plain_lines)])
    check(node, database, [make_request(each, lines) for lines in (0, 4, 40) for each in (text, other_text)])
