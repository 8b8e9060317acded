"""Tables become points, and rows become tables. test_tables_on_nodes.py does the same through real nodes."""

import math
from datetime import UTC, date, datetime
from decimal import Decimal

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from etcdmeta.errors import InvalidInput, PointsRefused
from etcdmeta.model.routing import is_series_key, series_key
from etcdmeta.node import Row, TableLayout
from etcdmeta.node.data.batches import NAMES, from_rows
from etcdmeta.node.data.points import POINT_SCHEMA, convert_points
from etcdmeta.node.tables import conversion as tables
from etcdmeta.node.tables.conversion import make_shaper, open_table
from etcdmeta.node.tables.wide import find_broken_name_rule
from etcdmeta.reference.line_protocol import parse
from tests.sizes import examples

MAP = pa.map_(pa.string(), pa.string())
CPU = TableLayout("cpu", ["host"])
NOT_UTF8 = pa.array([b"a", b"b", b"\xff"]).view(pa.string())


def to_points(table, layout=None):
    pieces = list(open_table(table, layout).read())
    for piece in pieces:
        assert piece.schema == POINT_SCHEMA
        piece.validate(full=True)
    return [point for piece in pieces for point in piece.to_pylist()]


def to_table(rows, layout, page_rows=100):
    shaper = make_shaper(layout)
    pages = [from_rows(rows[start : start + page_rows]) for start in range(0, len(rows), page_rows)]
    batches = [batch for page in pages for batch in shaper.add(page)]
    return pa.Table.from_batches([*batches, *shaper.finish()], shaper.schema)


def in_chunks(table, rows):
    return pa.Table.from_batches(table.to_batches(rows))


def wide(**columns):
    return pa.table({"time": [1, 2, 3], "host": ["a", "b", "c"], "load": [1, 2, 3]} | columns)


def keyed(**columns):
    return pa.table({"time": [1, 2, 3], "series": ["m"] * 3, "field": ["f"] * 3, "value": ["1"] * 3} | columns)


def mapped(**columns):
    """It has the types that a parser passes."""
    fields = pa.array([{"f": "1", "g": "2"}] * 3, MAP)
    return pa.table({"time": [1, 2, 3], "series": pa.array(["m"] * 3, NAMES), "fields": fields} | columns)


def declare(kind):
    return TableLayout("cpu", fields={"load": kind})


# --- There and back

CHARACTERS = 'ab!, ="\\é😀\t\r\0'
names = st.text(CHARACTERS, min_size=1, max_size=4).filter(lambda name: not find_broken_name_rule(name))
VALUES = {
    pa.string(): st.text(CHARACTERS + "\n"),
    pa.float64(): st.floats(allow_nan=False, allow_infinity=False),
    pa.float32(): st.floats(allow_nan=False, allow_infinity=False, width=32),
    pa.int64(): st.integers(-(2**63), 2**63 - 1),
    pa.uint64(): st.integers(0, 2**64 - 1),
    pa.bool_(): st.booleans(),
    pa.decimal128(30, 9): st.decimals(-(10**18), 10**18, places=9),
    pa.string_view(): st.text(st.characters(exclude_categories=["Cs"])),
}


@st.composite
def wide_tables(draw):
    count = draw(st.integers(1, 5))
    tags = draw(st.lists(names, max_size=3, unique=True))
    field_names = st.lists(names.filter(lambda name: name not in tags), min_size=8, max_size=8, unique=True)
    fields = dict(zip(draw(field_names), VALUES, strict=True))

    def column(values, kind):
        return pa.array(draw(st.lists(values | st.none(), min_size=count, max_size=count)), kind)

    columns = {"time": pa.array(range(count))}
    columns |= {tag: column(names, draw(st.sampled_from([pa.string(), pa.string_view(), NAMES]))) for tag in tags}
    columns |= {name: column(VALUES[kind], kind) for name, kind in fields.items()}
    return pa.table(columns), TableLayout(draw(names), tags, fields)


@settings(max_examples=examples(50))
@given(wide_tables(), st.integers(1, 20))
def test_a_wide_table_gives_valid_lines_and_comes_back_exactly(case, size):
    table, layout = case
    points = to_points(in_chunks(table, size), layout)
    assert to_points(table.to_reader(size), TableLayout(layout.measurement, layout.tags)) == points
    rows, stored = [], []
    for point, cells in zip(points, table.to_pylist(), strict=True):
        time, series, fields, _ = point.values()
        assert series == series_key(layout.measurement, {tag: cells[tag] for tag in layout.tags}).decode()
        assert is_series_key(series)
        if any(cells[name] is not None for name in layout.fields):
            line = f"{series} {','.join(map('='.join, fields))} {time}\n"
            assert convert_points(list(parse(line.encode(), "ns", 0))).to_pylist() == [point]
            stored.append(cells)
        rows += [Row(time, series, name, 1, value) for name, value in sorted(fields)]
    read = to_table(rows, layout, page_rows=size)
    read = read.set_column(0, "time", read["time"].cast(pa.int64()))
    assert repr(read.to_pylist()) == repr(stored)  # Unlike ==, this tells -0.0 from 0.0.


# --- Writes


@pytest.mark.parametrize(
    ("values", "declared", "texts"),
    [
        (pa.array([8, None, -1], pa.int8()), None, ["8i", None, "-1i"]),
        (pa.array([3, 3, None], pa.uint8()).dictionary_encode(), None, ["3u", "3u", None]),
        ([0.5, math.nan, 1e300], None, ["0.5", None, "1e+300"]),
        ([True, False, None], None, ["true", "false", None]),
        (["8i", "", 'a"\\'], None, ['"8i"', '""', r'"a\"\\"']),
        ([None] * 3, pa.string(), [None] * 3),
        ([1.0, math.nan, 3.0], pa.int64(), ["1i", None, "3i"]),
        ([1, 2, 3], pa.float64(), ["1", "2", "3"]),
        ([Decimal(7)] * 3, pa.int64(), ["7i"] * 3),
    ],
)
def test_the_spelling_of_values(values, declared, texts):
    points = to_points(wide(load=values), declare(declared) if declared else CPU)
    assert [point["fields"] for point in points] == [[("load", text)] if text else [] for text in texts]


def test_tags_are_sorted_with_their_escapes_and_missing_ones_are_left_out():
    table = wide(host=["", None, "a"], **{"a b": [1, 2, None], "a!": ["x", None, None], "none": [math.nan] * 3})
    points = to_points(table, TableLayout("cpu", ["host", "a b", "a!", "none"]))
    assert [point["series"] for point in points] == [r"cpu,a!=x,a\ b=1", r"cpu,a\ b=2", "cpu,host=a"]


@pytest.mark.parametrize(
    "time",
    [
        pa.scalar(datetime(1970, 1, 2, tzinfo=UTC), pa.timestamp("s", "Asia/Tokyo")),
        pa.scalar(86_400_000, pa.timestamp("ms")),
        pa.scalar(date(1970, 1, 2)),
        pa.scalar(date(1970, 1, 2), pa.date64()),
        pa.scalar(86_400 * 10**9, pa.uint64()),
    ],
)
def test_the_types_of_times(time):
    assert {point["time"] for point in to_points(wide(time=pa.repeat(time, 3)), CPU)} == {86_400 * 10**9}


@pytest.mark.parametrize(
    ("table", "layout", "text"),
    [
        (keyed(time=[1, 2, None]), None, "a null in the column 'time'"),
        (keyed(series=["m", "m", None]), None, "a null in the column 'series'"),
        (keyed(field=["f", "f", None]), None, "a null in the column 'field'"),
        (keyed(value=pa.array(["1", "1", None], pa.string_view())), None, "a null in the column 'value'"),
        (keyed(value=NOT_UTF8), None, "invalid text in the column 'value'"),
        (keyed(value=["", "", "x" * 1001]), None, "too much text in the column 'value'"),
        (keyed(version=pa.array([1, 2, 2**63], pa.uint64())), None, "too large a number in the column 'version'"),
        (keyed(version=[None, None, 1.5]), None, "the type double in the column 'version'"),
        (mapped(time=[1, 2, None]), None, "a null in the column 'time'"),
        (mapped(series=pa.array(["m", "m", None]).dictionary_encode("encode")), None, "a null in the column 'series'"),
        (mapped(series=NOT_UTF8.dictionary_encode()), None, "invalid text in the column 'series'"),
        (mapped(fields=pa.array([{}, {}, None], MAP)), None, "a null in the column 'fields'"),
        (mapped(fields=pa.array([{"a": ""}, {}, {"a": None}], MAP)), None, "a null in the column 'fields'"),
        (mapped(fields=pa.MapArray.from_arrays([0, 2, 2, 3], NOT_UTF8, ["1"] * 3)), None, "invalid text"),
        (mapped(fields=pa.array([{}, {}, {"a": "x" * 1001}], MAP)), None, "too much text in the column 'fields'"),
        (wide(time=pa.array([1, 2, 10**11], pa.timestamp("s"))), CPU, "a time out of range in the column 'time'"),
        (wide(host=["a", "b", "c\nother"]), CPU, "an invalid tag in the column 'host'"),
        (wide(host=["a", "b", "C:\\"]), CPU, "an invalid tag in the column 'host'"),
        (wide(host=["a", "b", r"c\,role\=admin"]), CPU, "an invalid tag in the column 'host'"),
        (wide(host=[None, None, 1.5]), CPU, "the type double in the column 'host'"),
        (wide(load=[1, 2, -math.inf]), CPU, "an infinity in the column 'load'"),
        (wide(load=[None, None, b"x"]), CPU, "the type binary in the column 'load'"),
        (wide(load=[None, None, "1"]), declare(pa.int64()), "the type string in the column 'load'"),
        (wide(load=[1, 2, 2.5]), declare(pa.int64()), "a number that does not fit in the column 'load'"),
        (wide(load=[1, 2, 1e300]), declare(pa.float32()), "a number that does not fit in the column 'load'"),
    ],
)
def test_a_refusal_names_the_point_and_the_column(table, layout, text, monkeypatch):
    monkeypatch.setattr(tables, "MAX_POINT_BYTES", 1000)
    monkeypatch.setattr(tables, "PIECE_BYTES", 500)
    for source in (table, in_chunks(table, 1), table.to_reader(2)):
        with pytest.raises(PointsRefused, match=f"point 3 has {text}"):
            to_points(source, layout)


@pytest.mark.parametrize(
    ("table", "layout", "text"),
    [
        (wide(), None, "layout="),
        (wide()[:0].to_reader(), None, "layout="),
        (keyed(host=["a"] * 3), None, "'host'.*layout="),
        (keyed(value=[1, 2, 3]), None, "the type int64 in the column 'value'.*layout="),
        (mapped(fields=[{"a": 1}] * 3), None, "a map of strings"),
        (wide(time=["2026"] * 3), CPU, "the type string in the column 'time'"),
        (wide().drop_columns("host"), CPU, "no column 'host'"),
        (wide().drop_columns("load"), CPU, "a point needs a field"),
        (wide().append_column("load", [[1, 2, 3]]), CPU, "two columns 'load'"),
        (wide(**{"a\nb": [1, 2, 3]}), CPU, "cannot be a field"),
        ({"time": [1]}, CPU, "dict is not a table"),
        (pa.array([1]), CPU, "cannot be read as a table"),
    ],
)
def test_a_table_with_wrong_columns_is_refused(table, layout, text):
    with pytest.raises(PointsRefused, match=text):
        to_points(table, layout)


@pytest.mark.parametrize(
    "arguments",
    [
        *({"measurement": name} for name in ("", "#m", "\tm", "m\\", "\ud800", 7)),
        *({"tags": tags} for tags in ("host", {"host": "a"}, None, ["a", "a"], ["time"], ["a\n"])),
        *({"fields": fields} for fields in ({}, ["a"], {"a": float}, {"a": pa.binary()})),
    ],
)
def test_an_invalid_layout_is_refused(arguments):
    with pytest.raises(InvalidInput, match="a layout cannot have"):
        TableLayout(**{"measurement": "m"} | arguments)


@pytest.mark.parametrize(
    ("table", "layout", "lengths"),
    [
        (in_chunks(wide(), 1), CPU, [3]),
        (in_chunks(mapped(), 1), None, [3]),
        (mapped()[1:], None, [2]),
        (mapped()[:0], None, []),
        (wide().to_struct_array().chunk(0), CPU, [3]),
        (pa.concat_tables([keyed(version=[1, None, 3])] * 2), None, [4, 2]),
        (mapped(fields=pa.array([dict.fromkeys("abcdefgh", "1")] * 3, MAP)), None, [2, 1]),
        (wide(load=["x" * 2000, "y", "z"]), CPU, [1, 2]),
        (wide(host=pa.array(["x" * 400] * 3, NAMES)), CPU, [2, 1]),
    ],
)
def test_pieces_are_bounded_and_small_chunks_are_joined(table, layout, lengths, monkeypatch):
    whole = to_points(table, layout)
    monkeypatch.setattr(tables, "PIECE_VALUES", 20)
    monkeypatch.setattr(tables, "PIECE_BYTES", 1000)
    source = open_table(table, layout)
    assert source.total == sum(lengths)
    assert [len(piece) for piece in source.read()] == lengths
    assert [point for piece in source.read() for point in piece.to_pylist()] == whole


def test_opening_does_not_run_a_query():
    class Query:
        def __len__(self):
            raise AssertionError("the query has run")

        __arrow_c_stream__ = __len__

    assert open_table(Query(), CPU).total is None


# --- Reads


def test_a_read_has_only_what_its_layout_names():
    series = ["cpu", "cpu,ghost=x,host=a", "cpu2,host=x", r"cpu\,host=x", r"cpu,dir=C:\,host=b\,zone=z"]
    rows = [Row(1, key, field, 1, "1i") for key in sorted(series) for field in ("load", "other")]
    table = to_table([*rows, Row(2, "cpu", "other", 1, "x")], TableLayout("cpu", ["host"], {"load": pa.int8()}, "at"))
    assert table.schema == pa.schema({"at": pa.timestamp("ns", "UTC"), "host": pa.string(), "load": pa.int8()})
    assert table["host"].to_pylist() == [None, "b\\", "a"]


@pytest.mark.parametrize(
    ("kind", "values"),
    [
        (pa.bool_(), {"t": True, "TRUE": True, "F": False, "False": False}),
        (pa.float64(), {"1": 1.0, "1.": 1.0, "-.5E+3": -500.0}),
        (pa.int64(), {"007i": 7, "-0i": 0}),
        (pa.string(), {r'"a\b"': r"a\b", r'"\\\""': '\\"'}),
    ],
)
def test_a_read_takes_each_spelling_of_the_line_protocol(kind, values):
    rows = [Row(time, "cpu", "load", 1, text) for time, text in enumerate(values)]
    assert to_table(rows, declare(kind))["load"].to_pylist() == list(values.values())


@pytest.mark.parametrize(
    ("kind", "good", "bad"),
    [
        *((pa.int8(), "1i", bad) for bad in ("11", "1u", "300i", "0x1i", "")),
        *((pa.float32(), "1", bad) for bad in ("1i", "nan", "1e300")),
        *((pa.string(), '""', bad) for bad in ("text", '"', '"a"b"')),
        (pa.bool_(), "t", "1"),
    ],
)
def test_a_value_of_another_type_ends_a_read(kind, good, bad):
    rows = [Row(time, "cpu", "load", 1, text) for time, text in enumerate([good, bad, good, good])]
    with pytest.raises(InvalidInput, match="the field 'load' of 'cpu' at 1 has the value") as refused:
        to_table(rows, declare(kind))
    assert refused.value.value == bad


@pytest.mark.parametrize(("layout", "text"), [(CPU, "has no fields"), ("cpu", "it is a TableLayout")])
def test_a_read_needs_a_layout_with_fields(layout, text):
    with pytest.raises(InvalidInput, match=text):
        make_shaper(layout)
