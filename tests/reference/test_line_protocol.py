import pytest

from etcdmeta.errors import PointsRefused
from etcdmeta.reference.line_protocol import format_line, parse


@pytest.mark.parametrize(
    ("text", "precision", "lines"),
    [
        ("m,b=2,a=1 y=1i,x=-.5e3 5", "ns", "m,a=1,b=2 x=-.5e3,y=1i 5\n"),
        ("\ufeff# note\r\n\r\n  m  v=t  -2 \r\nm v=FALSE\r\n", "s", "m v=t -2000000000\nm v=FALSE 7000000000\n"),
        ('m s="a,b=1 \\"\n# c",u=18446744073709551615u 1', "u", 'm s="a,b=1 \\"\n# c",u=18446744073709551615u 1000\n'),
        ("", "ns", ""),
    ],
)
def test_valid_lines(text, precision, lines):
    points = parse(text.encode(), precision, 7_000_000_001)
    assert "".join(format_line(point.series, point.fields, point.time) for point in points) == lines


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
