"""No body takes a node's memory. These tests find the routes and the decoders by themselves."""

import ast
import base64
import importlib
import itertools
import json
import pkgutil
import re
import resource
import string
import sys
from functools import cache
from http.client import HTTPConnection
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, TypeAdapter, ValidationError

import etcdmeta.node
from etcdmeta import MetaStore
from etcdmeta.dataplane.wire.encoding import MAX_BODY_BYTES, WriteReport
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.errors import PointsRefused
from etcdmeta.model import bounded_json
from etcdmeta.model.bounded_json import MAX_CONTAINERS, MAX_VALUES, BoundedModel, is_within_limits
from etcdmeta.node.data import row_json
from etcdmeta.node.data.batches import to_rows
from etcdmeta.node.data.selection_json import SelectionBody
from etcdmeta.node.data.tombstones import MAX_TOMBSTONE_BYTES, decode_tombstone
from etcdmeta.node.data.whole_files import CheckedWindow
from etcdmeta.node.data.windows import DIGEST_BYTES, WINDOWS_PER_GROUP
from etcdmeta.node.wire import encoding, file_encoding, server
from etcdmeta.replication.tickets import make_destination
from tests.rigs.nodes import NOW, NodeRig
from tests.rigs.waiting import TIMEOUT
from tests.sizes import examples, soak

NODE_FILES = sorted(Path(etcdmeta.node.__file__).parent.rglob("*.py"))


@pytest.fixture
def routes(etcd_cluster, etcd_prefix, tmp_path, monkeypatch):
    """For each route between nodes that takes a body, the JSON schema of the decoder that gets it."""
    applications, schemas, marker = [], [], b'{"find the decoder":1}'

    def note_calls(owner, name, make_schema):
        original = vars(owner)[name]
        function = getattr(original, "__func__", original)

        def decode(decoder, text, **options):
            if text == marker:
                schemas.append(make_schema(decoder))
            return function(decoder, text, **options)

        monkeypatch.setattr(owner, name, decode if function is original else classmethod(decode))

    make_runner = server.web.AppRunner
    monkeypatch.setattr(server.web, "AppRunner", lambda app, **kw: applications.append(app) or make_runner(app, **kw))
    note_calls(BaseModel, "model_validate_json", lambda model: model.model_json_schema())
    note_calls(TypeAdapter, "validate_json", TypeAdapter.json_schema)
    found = {}
    with NodeRig(etcd_cluster.endpoints, f"{etcd_prefix}-routes", tmp_path / "rig") as rig:
        (node,) = rig.start_nodes(1)
        ticket = rig.create_shard(replicas=1).ticket(node)
        for route in [route for application in applications for route in application.router.routes()]:
            if route.method not in ("GET", "HEAD"):
                path = route.resource.canonical
                node.request(route.method, f"{path}?ticket={ticket}", marker)
                assert schemas, f"{path} does not give its body to a model, so nothing bounds its memory"
                found[path] = schemas.pop()
    assert encoding.EXPORT_FILES_PATH in found
    return found


def find_places(schema, definitions):
    """For each collection in a JSON schema, yields the text before and behind its elements."""
    if "$ref" in schema:
        schema = definitions[schema["$ref"].rpartition("/")[2]]
    for choice in schema.get("anyOf", ()):
        yield from find_places(choice, definitions)
    if schema.get("type") == "array":
        yield "[", "]"
        for part in [*schema.get("prefixItems", ()), schema.get("items", {})]:
            yield from ((f"[{before}", f"{behind}]") for before, behind in find_places(part, definitions))
    if schema.get("type") == "object":
        yield "{", "}"
        parts = schema.get("properties", {}) | {"any": schema.get("additionalProperties") or {}}
        for name, part in parts.items():
            if isinstance(part, dict):
                for before, behind in find_places(part, definitions):
                    yield f'{{"{name}":{before}', f"{behind}}}"


@cache
def make_pairs(element, count):
    return ",".join(f'"{number}":{element}' for number in range(count))


def make_floods(schema, element, count):
    """Yields a body for each collection, with so many elements in it."""
    for before, behind in dict.fromkeys(find_places(schema, schema.get("$defs", {}))):
        if before.endswith("["):
            elements = ",".join([element] * count)
        else:
            elements = make_pairs(element, count // 4)
        yield f"{before}{elements}{behind}".encode()


def list_bounded_models():
    for module in pkgutil.walk_packages(etcdmeta.node.__path__, "etcdmeta.node."):
        importlib.import_module(module.name)
    importlib.import_module("etcdmeta.reference.aggregates")
    modules = [module for name, module in sys.modules.copy().items() if name.startswith("etcdmeta.")]
    kinds = {value for module in modules for value in vars(module).values() if type(value) is type(BaseModel)}
    of_nodes = [kind for kind in kinds if kind.__module__.startswith(("etcdmeta.node.", "etcdmeta.dataplane."))]
    of_nodes = [kind for kind in of_nodes if "[" not in kind.__name__]  # RootModel[…] is only the base of one.
    return [kind for kind in kinds if kind in of_nodes or issubclass(kind, BoundedModel)]


def count_errors(model, body):
    try:
        model.model_validate_json(body, strict=True)
    except ValidationError as error:
        return sum(each["type"] != "extra_forbidden" for each in error.errors())  # Keys count twice for these.
    return 0


def test_each_model_stops_at_the_first_wrong_element_and_has_the_limits():
    """These are also the decoders of responses."""
    models = list_bounded_models()
    assert WriteReport in models
    for model in models:
        for element in ("{}", "[]", "null", "0"):
            for body in make_floods(model.model_json_schema(), element, 400):
                assert count_errors(model, body) < 20, (model, body[:40])
        with pytest.raises(ValueError, match="at most 500,000 values"):
            model.model_validate_json(b"[" * (MAX_CONTAINERS + 1))


def test_a_node_parses_json_only_with_models():
    for path in NODE_FILES:
        for node in ast.walk(ast.parse(path.read_text())):
            name = getattr(node, "attr", None) or getattr(node, "id", None)
            assert name not in ("loads", "validate_json", "from_json"), f"{path}:{node.lineno} needs a BoundedModel"
            if isinstance(node, ast.Call):
                assert getattr(node.func, "attr", None) != "json", f"{path}:{node.lineno} needs a BoundedModel"


def post(host, path, body=b"", length=None):
    connection = HTTPConnection(host, timeout=TIMEOUT)
    try:
        connection.request("POST", path, body, {"Content-Length": str(length or len(body))})
        response = connection.getresponse()
        return response.status, response.read().decode(errors="replace")
    finally:
        connection.close()


def read_megabytes(process_id, name):
    return int(re.search(rf"{name}:\s*(\d+) kB", Path(f"/proc/{process_id}/status").read_text())[1]) // 1000


@pytest.fixture
def capped_node(etcd_cluster, etcd_prefix, tmp_path):
    """The address of a node that dies if it takes 400 MB more than at its start, and a valid ticket."""
    if sys.platform != "linux":
        pytest.skip("needs /proc")
    with reference_nodes(1, tmp_path) as (node,):
        node.start("--endpoints", etcd_cluster.endpoints[0], "--cluster", etcd_prefix, "--ttl", "60s")
        with MetaStore.open(etcd_cluster.endpoints[0], cluster=etcd_prefix) as store:
            store.create_database("d")
            assert post(node.host, "/write?db=d", f"m v=1 {NOW}".encode())[0] == 204
            snapshot = store.read_consistent()
        group = next(group for group in snapshot.policy("d").groups() if group.start <= NOW < group.end)
        shard = group.shards[0]
        cap = (read_megabytes(node._process.pid, "VmData") + 400) * 10**6
        resource.prlimit(node._process.pid, resource.RLIMIT_DATA, (cap, cap))
        yield node.host, make_destination(snapshot, group, shard, shard.owners[0].node_id).ticket


@pytest.mark.long
@pytest.mark.parametrize(
    ("element", "count"),
    [
        ("{}", 4 * MAX_CONTAINERS + 4),
        soak("{}", MAX_CONTAINERS - 10),
        soak("[" * 50 + "]" * 50, MAX_CONTAINERS // 51),
        soak("null", MAX_VALUES - 10),
        soak('["' + "x" * 250 + '",0]', MAX_CONTAINERS - 10),
    ],
    ids=["beyond the limits", "objects", "nested lists", "values", "nearly the largest body"],
)
def test_each_route_refuses_a_flood_under_a_cap(routes, capped_node, element, count):
    host, ticket = capped_node
    for path, schema in routes.items():
        for body in make_floods(schema, element, count):
            assert post(host, f"{path}?ticket={ticket}", body)[0] == 400, (path, body[:40])


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.parametrize("filler", [b"x", soak(b"\n")])
def test_each_route_releases_a_body_that_it_has_refused(routes, capped_node, filler):
    host, ticket = capped_node
    body = b'{"a":"' + filler * 30_000_000 + b'"}'
    for path in [*routes] * 2:
        assert post(host, f"{path}?ticket={ticket}", body)[0] == 400, path


@pytest.mark.long
def test_each_route_refuses_a_wrong_ticket_or_length_without_the_body(routes, capped_node):
    host, ticket = capped_node
    for path in routes:
        status, text = post(host, f"{path}?ticket=wrong", length=1000)
        assert (status, "ticket" in text) == (400, True), path
        status, text = post(host, f"{path}?ticket={ticket}", length=MAX_BODY_BYTES + 1)
        assert (status, "000,000 bytes" in text) == (413, True), path


@pytest.mark.soak
def test_a_query_releases_a_request_that_the_storage_has_refused(capped_node):
    host, ticket = capped_node
    request = base64.urlsafe_b64encode(b'{"a":"' + b"x" * 20_000_000 + b'"}').decode()
    body = row_json.encode_json({"timeout": TIMEOUT, "request": request})
    for _ in range(15):
        assert "QUERIES_UNSUPPORTED" in post(host, f"{encoding.QUERY_PATH}?ticket={ticket}", body)[1]


@pytest.mark.soak
def test_large_valid_bodies_work_under_a_cap(capped_node):
    host, ticket = capped_node
    rows = row_json.encode_json([[NOW + number, "m", "v", 1, "1"] for number in range(700_000)])
    assert post(host, f"{encoding.WRITE_PATH}?ticket={ticket}", rows)[0] == 204
    selection = row_json.encode_json({"series": [f"cpu,host={number}" for number in range(MAX_VALUES - 10)]})
    assert post(host, f"{encoding.SELECT_PATH}?ticket={ticket}", selection)[0] == 200


@pytest.mark.long
def test_a_selection_may_have_any_number_of_series():
    series = [f"m,h={number}" for number in range(MAX_VALUES + 1000)]
    assert len(SelectionBody.model_validate_json(row_json.encode_json({"series": series})).series) == len(series)
    with pytest.raises(ValueError, match="at most"):
        SelectionBody.model_validate_json(row_json.encode_json({"series": [""] * 2 * MAX_VALUES}))


@pytest.mark.long
def test_the_densest_tombstone_is_within_the_limits():
    letters = string.ascii_letters + string.digits
    names = map("".join, itertools.islice(itertools.product(letters, repeat=3), MAX_TOMBSTONE_BYTES // 9))
    line = row_json.encode_json({"tags": {name: [] for name in names}, "start": 0, "end": 1, "version": 1})
    assert decode_tombstone(line).version == 1


def test_a_large_valid_text_is_decoded_like_a_small_one():
    windows = [CheckedWindow(b"\xff" * DIGEST_BYTES, bytes(DIGEST_BYTES))] * WINDOWS_PER_GROUP
    assert file_encoding.decode_checked(file_encoding.encode_checked(windows)) == windows
    with pytest.raises(PointsRefused):
        row_json.decode_rows(row_json.encode_json([["1", "m", "v", 1, "x" * 200_000]]))


TEXTS = st.text('[]{},:"\\ä', min_size=1, max_size=12)


@settings(max_examples=examples(300))
@given(st.lists(st.tuples(st.just(1), TEXTS, TEXTS, st.just(2), TEXTS), min_size=1), st.integers(1, 60), st.booleans())
def test_rows_are_the_same_wherever_the_body_is_cut(rows, piece_bytes, has_spaces):
    body = json.dumps(rows, indent=1).encode() if has_spaces else row_json.encode_json(rows)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(bounded_json, "_PIECE_BYTES", piece_bytes)
        assert [row[:5] for row in to_rows(row_json.decode_rows(body))] == rows
        assert all(len(json.loads(piece)) <= 2 + piece_bytes // 15 for piece in bounded_json.split_rows(body))
        for invalid in (body[:-1], body[:-1] + b",]", body + b"," + body[1:], body + b"," + body):
            with pytest.raises(PointsRefused):
                row_json.decode_rows(invalid)


def test_brackets_in_strings_do_not_count_and_strings_hide_no_brackets():
    assert is_within_limits(row_json.encode_json(['\\"[{,:' * MAX_CONTAINERS]))
    for text in ("\\", '"', '\\"'):
        assert not is_within_limits(row_json.encode_json([text, *[[]] * MAX_CONTAINERS]))
