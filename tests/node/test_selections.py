"""Which rows a selection means, and that only those travel."""

import re
from unittest.mock import Mock

import polars as pl
import pyarrow as pa
import pytest
from aiohttp import web
from hypothesis import example, given
from hypothesis import strategies as st

from etcdmeta import errors
from etcdmeta.model.routing import series_key
from etcdmeta.node import DataPoint, Selection, TableLayout, split_series_keys
from etcdmeta.node.data import row_arrow
from etcdmeta.node.data.points import open_points
from etcdmeta.node.data.series_keys import find_tag
from etcdmeta.node.tables.wide import find_broken_name_rule
from etcdmeta.node.wire import encoding, questions
from etcdmeta.node.wire.server import NodeServer
from tests.rigs.nodes import NOW, TIMEOUT, NodeRig, shared_rig
from tests.rigs.times import patient_times
from tests.sizes import soak

pytestmark = pytest.mark.xdist_group("node-selections")

NAMES = st.text("ab, =\\.*'%é\t\0#", min_size=1, max_size=3).filter(lambda name: not find_broken_name_rule(name))
SERIES = st.tuples(NAMES, st.dictionaries(NAMES, NAMES, max_size=3))


@pytest.mark.long
@given(st.lists(SERIES, min_size=1, max_size=6))
def test_texts_match_only_themselves(all_series):
    keys = pa.array([series_key(*series).decode() for series in all_series])
    for measurement, tags in all_series:
        assert Selection(measurement).match_series(keys).to_pylist() == [each == measurement for each, _ in all_series]
        for name, value in tags.items():
            sent = questions.decode_selection(questions.encode_selection(Selection(tags={name: value})))
            assert sent.match_series(keys).to_pylist() == [each.get(name) == value for _, each in all_series]


ODD_NAMES = st.text("a, =\\", min_size=1, max_size=3) | st.sampled_from(["a", "b", "a\\", "b\\"])


def find_key(measurement, tags):
    """None if a write refuses the series."""
    try:
        (points,) = open_points([DataPoint(NOW, measurement, tags, {"v": "1"})]).read()
    except errors.PointsRefused:
        assert any(name.endswith("\\") for name in (measurement, *tags, *tags.values()))
        return None
    return points["series"][0].as_py()


@pytest.mark.long
@given(st.lists(st.tuples(ODD_NAMES, st.dictionaries(ODD_NAMES, ODD_NAMES, max_size=3)), min_size=1, max_size=6))
@example([("m", {"a": "x\\", "b\\": "y"}), ("m", {"a": "x,b=y"})])
@example([("m\\", {"a": "1"}), ("m,a=1", {})])
@example([("m", {"a": "x,b=y", "path": "C:\\"}), ("m", {"b\\": "y"})])
def test_an_accepted_series_has_a_key_of_its_own_and_is_selected_by_its_own_tags(all_series):
    accepted = [(key, series) for series in all_series if (key := find_key(*series))]
    keys = pa.array([key for key, _ in accepted], pa.string())
    split = [(row["measurement"], dict(row["tags"])) for row in split_series_keys(keys).to_pylist()]
    assert split == [series for _, series in accepted]
    for key, (measurement, tags) in accepted:
        assert all(other == (measurement, tags) for other_key, other in accepted if other_key == key)
        matches = Selection(measurement).match_series(keys).to_pylist()
        assert matches == [other == measurement for _, (other, _) in accepted]
        for name in tags:
            assert find_tag(keys, name).to_pylist() == [other.get(name) for _, (_, other) in accepted]
            matches = Selection(tags={name: tags[name]}).match_series(keys).to_pylist()
            assert matches == [other.get(name) == tags[name] for _, (_, other) in accepted]


@pytest.mark.parametrize(
    "make_column",
    [
        list,
        pl.Series,
        lambda keys: pl.Series(keys, dtype=pl.Categorical),
        lambda keys: pa.array(keys).dictionary_encode(),
        lambda keys: pa.chunked_array([keys[:1], keys[1:]], pa.large_string()),
    ],
)
def test_any_column_of_keys_is_split(make_column):
    keys = [r"disk,path=C:\,zone=1", None, "cpu", r"a\ b,c=d\,e", "cpu"]
    assert split_series_keys(make_column(keys)).to_pydict() == {
        "measurement": ["disk", None, "cpu", "a b", "cpu"],
        "tags": [[("path", "C:\\"), ("zone", "1")], None, [], [("c", "d,e")], []],
    }
    assert len(split_series_keys(make_column(keys)[:0])) == 0


@pytest.mark.parametrize(
    "keys", ["cpu,host=a", None, [1], [b"cpu"], ["\ud800"], pa.table({"series": ["cpu"]})], ids=type
)
def test_only_a_column_of_strings_is_split(keys):
    with pytest.raises(errors.InvalidInput, match="cannot read series keys"):
        split_series_keys(keys)


def test_a_plain_list_is_matched_and_its_null_is_not_selected():
    assert Selection(tags={"h": "a"}).match_series(["cpu,h=a", None, "cpu"]).to_pylist() == [True, False, False]
    assert Selection(tags={"h": "a"}).match_series(["cpu,h=a", None]).to_pylist() == [True, False]


def test_many_keys_meet_all_conditions():
    keys = pa.array([f"cpu,a={number % 2},b={number % 3},host={number}" for number in range(3000)])
    selection = Selection("cpu", tags={"a": "1", "b": ["0", "1"], "host": map(str, range(500)), "zone": ""})
    assert selection.match_series(keys).to_pylist() == [number % 6 in (1, 3) and number < 500 for number in range(3000)]


@pytest.mark.parametrize("tags", [{}, {"zone": "1"}, {"dn": "cn=a,ou=b", "empty": ""}, {"z\\": "1", "q": "r"}])
def test_a_name_may_end_with_a_backslash_if_its_key_reads_back(tags):
    assert find_key("m", {"path": "C:\\", **tags})


@pytest.mark.parametrize(
    ("key", "host"),
    [
        ("cpu,myhost=a", None),
        (r"cpu\,host=a", None),
        (r"cpu,x\,host=a", None),
        (r"cpu,x=1\,host\=a", None),
        (r"cpu,host=a\,b,x=1", "a,b"),
        (r"cpu,dir=C:\\,host=a", "a"),
        (r"cpu,host=C:\,x=1", "C:\\"),
        (r"cpu,host=a,x\=\,host=b", "a"),
        ("cpu,host=a\nb", "a\nb"),
    ],
)
def test_what_only_looks_like_a_tag_is_none(key, host):
    assert find_tag(pa.chunked_array([[key]]), "host").to_pylist() == [host]


@pytest.mark.parametrize(
    "arguments",
    [
        {"measurement": ""},
        {"measurement": ["cpu"]},
        {"tags": "host=a"},
        {"tags": {"host": 1}},
        {"tags": {"host": None}},
        {"tags": {"host": re.compile("a")}},
        {"tags": {"": "a"}},
        {"series": "cpu,z=1,a=1"},
        {"series": ""},
        {"fields": ["\ud800"]},
    ],
    ids=ascii,
)
def test_invalid_selection_is_refused(arguments):
    with pytest.raises(errors.InvalidInput, match="a selection cannot have"):
        Selection(**arguments)


@pytest.fixture(scope="module")
def site(etcd_cluster, tmp_path_factory):
    # With no pause between them, each page without a selected row shows that its owner is working.
    with shared_rig(etcd_cluster, tmp_path_factory, times=patient_times(keep_alive=0)) as site:
        site.start_nodes(3, verify_every=None)
        yield site


def fill(site, replicas=1):
    database = site.create_database(replicas)
    points = [
        DataPoint(NOW + second, measurement, {"host": host}, {"load": "1", "idle time": "2"})
        for second in range(4)
        for measurement in ("cpu", "cpu2")
        for host in ("a", "ab", "b", "c", "")
    ]
    site.nodes[0].write(database, points, timeout=TIMEOUT)
    return database


@pytest.mark.parametrize(
    ("selection", "is_wanted"),
    [
        soak(Selection("cpu"), lambda row: not row.series.startswith("cpu2")),
        (Selection(tags={"host": ["a", "c"]}), lambda row: row.series.endswith(("=a", "=c"))),
        soak(Selection(tags={"host": ""}), lambda row: "," not in row.series),
        (Selection(fields="idle time"), lambda row: row.value == "2"),
        soak(Selection("cpu", series=["cpu,host=b", "cpu2"]), lambda row: row.series == "cpu,host=b"),
        (Selection(series=[]), lambda _: False),
        soak(Selection(fields=[]), lambda _: False),
    ],
)
def test_only_selected_rows_travel(site, monkeypatch, selection, is_wanted):
    database = fill(site)
    expected = list(filter(is_wanted, site.nodes[0].read(database, NOW + 1, NOW + 3)))
    encode = Mock(wraps=row_arrow.encode_batch)
    monkeypatch.setattr(row_arrow, "encode_batch", encode)
    for node in site.nodes:
        assert list(node.read(database, NOW + 1, NOW + 3, selection=selection)) == expected
    assert sum(len(page) for (page,), _ in encode.call_args_list) == 2 * len(expected)


def test_storage_may_skip_rows_and_learns_of_the_layout(site, monkeypatch):
    database, seen = fill(site), set()
    for node in site.nodes:

        def scan_selected(shard_id, after, end, limit, selection, storage=node.storage):
            seen.add(selection)
            return [row for row in storage.scan(shard_id, after, end, 1000) if row.field in selection.fields][:limit]

        monkeypatch.setattr(node.storage, "scan_selected", scan_selected)
    layout = TableLayout("cpu", ["host"], {"load": pa.float64()})
    table = site.nodes[0].read_columns(database, layout=layout, selection=Selection(tags={"host": "a"})).read_all()
    assert table["host"].to_pylist() == ["a"] * 4
    assert seen == {Selection("cpu", tags={"host": "a"}, fields="load")}


@pytest.mark.long
def test_whole_key_needs_only_its_shard(site):
    shard = site.create_shard(replicas=1, points=3)
    for other in site.store.read_consistent().policy(shard.database, "").group_at(NOW).shards:
        if other.id != shard.id:
            site.do(f"shard set-status {other.id} {other.owners[0].node_id} failed --force --reason test --yes")
    reader = shard.others[0]
    assert len(list(reader.read(shard.database, selection=Selection(series="cpu,host=a")))) == 3
    with pytest.raises(errors.ShardUnavailable):
        list(reader.read(shard.database, selection=Selection(tags={"host": "a"})))


@pytest.mark.long
def test_plain_owner_is_filtered_by_the_asker_and_answers_no_query(etcd_cluster, etcd_prefix, tmp_path, monkeypatch):
    async def answer_any_path(*_, **__):
        return web.Response(text="<html>")

    async def announce_nothing(*_):
        pass

    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as site:
        (new,) = site.start_nodes(1)
        new.storage.answer_query = lambda query: query.rows
        monkeypatch.setattr(NodeServer, "_select", answer_any_path)
        monkeypatch.setattr(NodeServer, "_query", answer_any_path)
        monkeypatch.setattr(NodeServer, "_announce_abilities", announce_nothing)
        site.start_nodes(1)
        database = fill(site)
        assert [row.field for row in new.read(database, selection=Selection(fields="load"))] == ["load"] * 40
        assert (
            new.list_series(database, selection=Selection("cpu"))["fields"].to_pylist() == [["idle time", "load"]] * 5
        )
        with pytest.raises(errors.QueriesUnsupported, match="does not know queries"):
            new.query(database, b"")


def test_owner_refuses_a_condition_that_it_does_not_know(site):
    shard = site.create_shard(replicas=1, points=1)
    (owner,) = shard.owners
    response, _ = owner.request("POST", f"{encoding.SELECT_PATH}?ticket={shard.ticket(owner)}", b'{"like": "a%"}')
    assert response.status == 400


@pytest.mark.parametrize("convert", [list, lambda keys: pa.array(keys, pa.large_string())], ids=["list", "large"])
def test_find_tag_takes_keys_in_other_forms(convert):
    assert find_tag(convert(["m,a=x", "m"]), "a").to_pylist() == ["x", None]
