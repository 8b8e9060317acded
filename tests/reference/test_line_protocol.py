import asyncio

import pytest

from etcdmeta.errors import PointsRefused
from etcdmeta.model.routing import series_key
from etcdmeta.node import Row
from etcdmeta.node.data.batches import from_rows
from etcdmeta.reference.formatting import format_batches
from etcdmeta.reference.line_protocol import MAX_POINT_FIELDS, MAX_SERIES_BYTES, parse


def format_points(points, batch_rows=100):
    """The lines that a read would return for these points, in their order."""
    rows = [
        Row(point.time, series_key(point.measurement, point.tags).decode(), field, 0, value)
        for point in points
        for field, value in sorted(point.fields.items())
    ]

    async def yield_batches():
        for start in range(0, len(rows), batch_rows):
            yield from_rows(rows).slice(start, batch_rows)

    async def join():
        return b"".join([text async for text in format_batches(yield_batches())]).decode()

    return asyncio.run(join())


@pytest.mark.parametrize(
    ("text", "precision", "lines"),
    [
        ("m,b=2,a=1 y=1i,x=-.5e3 5", "ns", "m,a=1,b=2 x=-.5e3,y=1i 5\n"),
        ("\ufeff# note\r\n\r\n  m  v=t  -2 \r\nm v=FALSE\r\n", "s", "m v=t -2000000000\nm v=FALSE 7000000000\n"),
        ('m s="a,b=1 \\"\n# c",u=18446744073709551615u 1', "u", 'm s="a,b=1 \\"\n# c",u=18446744073709551615u 1000\n'),
        ("", "ns", ""),
        ("m v=1 1\n\ufeff# joined\n\ufeffm v=1 2\n\rm \tv=1 \t3\n\0", "ns", "m v=1 1\nm v=1 2\nm v=1 3\n"),
        ("# a=1 is no point\r", "ns", ""),
        ("# m v=1 5", "ns", ""),
        pytest.param("#\n" * 25_000 + "m v=1 1", "ns", "m v=1 1\n", id="many comments"),
    ],
)
def test_valid_lines(text, precision, lines):
    points = parse(text.encode(), precision, 7_000_000_001)
    assert format_points(points) == lines


@pytest.mark.parametrize(
    "start",
    [
        *(r"m\=x v", "m=x v", r"m\\=x v", r"m\\ v", r"m\\,t=1 v", r"m\"x v", r"m\\\ x v"),
        *(r"m,b=c,p=a\\ v", r"m,p=a\\,z=c v", r"m,p=a\\\,b v", r"m,p\\=a v", r"m,p=a\b v", "m,t=a\rb v"),
        *(r"m,a0=2,a\ b=1,aa=3,ä=1 v", "m,a=3,a-b=2 v", r"m v\ \,\=x", r"m v\\", r"m,p=a\\,b v", r"m,p\\=a=b\\ c v"),
    ],
)
def test_series_and_field_keep_their_text(start):
    """Stored rows have these texts. With any other, a point that is written again would not replace the old one."""
    assert format_points(parse(f"{start}=1 5".encode(), "ns", 0)) == f"{start}=1 5\n"


@pytest.mark.parametrize("batch_rows", [1, 2, 3, 7])
def test_a_line_continues_in_the_next_batch(batch_rows):
    lines = 'm a=1,b=" 1",c=3 1\nü a=1 1\nü a=1,b=2,c=3 2\n'
    assert format_points(parse(lines.encode(), "ns", 0), batch_rows) == lines


def test_second_backslash_escapes_a_comma():
    (point,) = parse(rb"m,p=a\\,b,q=c v=1", "ns", 0)
    assert point.tags == {"p": r"a\,b", "q": "c"}


def test_a_line_whose_key_would_be_that_of_other_tags_is_refused():
    (point,) = parse(rb"m,a=x\\,b\\=y v=1", "ns", 0)
    assert point.tags == {"a": r"x\,b\=y"}
    with pytest.raises(PointsRefused, match=r"line 2.* would be read as other tags"):
        list(parse(b"m v=1\n" + rb"m,b\\=y,a=x\\ v=1", "ns", 0))


def test_line_with_many_fields_becomes_several_points():
    names = [f"f{number}" for number in range(MAX_POINT_FIELDS + 1)]
    first, second = parse(f"m,t=1 {','.join(f'{name}=1' for name in names)} 5".encode(), "ns", 0)
    assert list(first.fields) == names[:-1]
    assert second == first._replace(fields={names[-1]: "1"})
    assert second.time == 5


def test_longest_series():
    (point,) = parse(b"m" * MAX_SERIES_BYTES + b" v=1", "ns", 0)
    assert len(point.measurement) == MAX_SERIES_BYTES


@pytest.mark.parametrize(
    ("body", "advice"),
    [
        (b"# note\rm v=1 1\r", "replace each CR"),
        (b"m v=1 1\rm v=2 2\r", "replace each CR"),
        (b"m v=1\n# note\rm v=1 1\n", "replace each CR"),
        (b"# notem v=1 1m v=2 2", "--data-binary"),
        (b"# DDLCREATE DATABASE d# DML# CONTEXT-DATABASE: dm v=1 1", "--data-binary"),
        (b"# INFLUXDB EXPORT: all# DDL# DML# CONTEXT-DATABASE:d# writing tsm datam v=1 1", "--data-binary"),
        ("m v=1 1".encode("utf-16"), "must be UTF-8"),
        ("m v=1 1\n".encode("utf-16-le"), "expected field=value"),
        (b"\x1f\x8b\x08\x00", "Content-Encoding: gzip"),
        (b'm v="\xe4"', "iconv"),
        (b"m,city=New York v=1", "at 'm,city=New York v=1'; .* backslash before each space"),
        (b"m v=1,w=on 5", "at 'w=on 5'; write values like"),
        (b"# DDL\nCREATE DATABASE d WITH NAME autogen\n# DML\nm v=1 1\n", "run `influx -import"),
        (b"m v=1 w=2", "separate fields with commas"),
        (b"m v=1 " + b"9" * 30, "precision"),
        (b"m v=18446744073709551616u", "as a float"),
        pytest.param(b"m" * (MAX_SERIES_BYTES + 1) + b" v=1", "put long texts into fields", id="long series"),
    ],
)
def test_refusal_names_a_way_out(body, advice):
    with pytest.raises(PointsRefused, match=advice):
        list(parse(body, "ns", 0))


def test_routing_gets_names_without_escapes():
    (point,) = parse(rb"a\ b\,c,k\=1=C:\dir\ x v=1", "ns", 0)
    assert (point.measurement, point.tags) == ("a b,c", {"k=1": r"C:\dir x"})


@pytest.mark.parametrize(
    "line",
    [
        *(b"m", b"m 5", b"m v=", b"m,t v=1", b"m,t= v=1", b"m,t=1,t=2 v=1", b"m v=1,", b"m v=1 5 6", b"m v=1 5.0"),
        *(b"m v=yes", b'm v="open', b"m v=NaN", b"m v=1e999", b"m v=9223372036854775808i", b"m v=-1u", b"\xff v=1"),
        b"m v=1 9223372036854775807",
        pytest.param(b"m " + b"v=1," * 50_000, id="long"),
    ],
)
def test_malformed_line_has_its_number(line):
    with pytest.raises(PointsRefused, match="line 4;"):
        list(parse(b'm s="two\nlines"\n\n' + line + b"\nm v=1\n", "ns", 0))
