"""Both parsers together give the points or the error that the plain one gives alone."""

from unittest.mock import patch

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from etcdmeta.errors import PointsRefused
from etcdmeta.model.routing import series_key
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.reference import parsing
from etcdmeta.reference.line_protocol import PRECISIONS, TimeScale, parse
from etcdmeta.reference.simple_lines import parse_few_simple_lines, parse_simple_lines
from tests.sizes import examples

NOW = 1767225600123456789

NAMES = ["a", "b", "c", "a0", "a-", "ü", "🌡"]
ODD_NAMES = ["", "#", "\ta", "\ra", "a\r", "\0", "\ufeffa", "\udcff", "a\\ b", "a\\,", "a\\\\", "a\\", "a=", '"', " a"]
VALUES = ["1", "-2i", "3u", "-.5e3", "1.", "007", "t", "FALSE", '""', '"a b,c=ü 5"', '"C:\\\\"', '"\\ \\n\t"']
ODD_VALUES = [
    *("", "x", ".", "-", "+1", "1e", "1.5i", "-1u", "tRUE", "NaN", "0x1", "1e308", "1e309", "9" * 309, "1,"),
    *(f"{2**63 - 1}i", f"{2**63}i", f"{-(2**63)}i", f"{-(2**63) - 1}i", f"{2**64 - 1}u", f"{2**64}u"),
    *(
        '"',
        '"a\\" b,"',
        '"a\\"',
        '"a"b',
        '"\r"',
        '"\n"',
        '"\nm v=1 1\n"',
        '"\n# c"',
        '"\udcff"',
        '"\udced\udca0\udc80"',
    ),
]
TIMES = ["", " 5", " -0", " -007"]
ODD_TIMES = [
    *("  5", " \t5", "\t5", " 1.0", " +5", " 0x5", " 5 6", " 5\r6", f" {NOW}", f" {2**63}"),
    *(f" {limit // unit + step}" for limit in (MIN_TIME, MAX_TIME) for unit in (1, 10**9) for step in (-1, 0, 1)),
]
ENDS = ["\n", "\n", "\r\n", " \t\n", "\n\n", "\n# v=1\n"]
ODD_ENDS = ["", "\r", '\n# "\n', "\n#\udcff\n", "\n#\rm v=1\n"]


def mostly(usual, odd):
    """One malformed line hides all that follow it, so they must be rare."""
    return st.sampled_from(usual * (20 * len(odd) // len(usual)) + odd)


NAME = mostly(NAMES, ODD_NAMES)
TAGS = st.dictionaries(NAME, NAME, max_size=3)
FIELDS = st.lists(st.tuples(NAME, mostly(VALUES, ODD_VALUES)), min_size=1, max_size=3)


def make_line(measurement, tags, fields, time, end):
    return f"{','.join([measurement, *map('='.join, tags.items())])} {','.join(map('='.join, fields))}{time}{end}"


LINES = st.builds(make_line, NAME, TAGS, FIELDS, mostly(TIMES, ODD_TIMES), mostly(ENDS, ODD_ENDS))


def read_plainly(body, precision):
    for point in parse(body, precision, NOW):
        series = series_key(point.measurement, point.tags).decode()
        yield {"time": point.time, "series": series, "fields": list(point.fields.items())}


def read_fast(body, precision):
    for piece in parsing.parse_pieces(body, TimeScale.from_precision(precision, NOW)):
        piece.validate(full=True)
        assert not piece["series"].dictionary.null_count
        yield from piece.to_pylist()


def read_short(body, precision):
    for point in parsing.parse_short(body, TimeScale.from_precision(precision, NOW)):
        yield {"time": point.time, "series": point.series, "fields": list(point.fields.items())}


def find_outcome(points):
    try:
        return list(points)
    except PointsRefused as error:
        return str(error)


def compare(text, precision="ns", piece_bytes=100_000):
    body = text.encode(errors="surrogateescape")
    expected = find_outcome(read_plainly(body, precision))
    with patch.multiple(parsing, _MIN_FAST_BYTES=0, _PIECE_BYTES=piece_bytes):
        assert find_outcome(read_fast(body, precision)) == expected, body
    assert find_outcome(read_short(body, precision)) == expected, body


@settings(max_examples=examples(200))
@given(st.lists(LINES, max_size=8).map("".join), st.sampled_from(list(PRECISIONS)), st.sampled_from([1000, 60, 20]))
@example('m v=1\nm s="\nm v=2\nm v=3\n"\nm v=4', "ns", 20)
@example("m,a=1,b=2 v=1\nm,b=2,a=1 v=2\nm v=1,w=2,v=3\nm,a0=1,a=2 v=3", "s", 1000)
@example("m v=1\nm,a=1,a=2 v=1\n", "ns", 1000)
def test_random_bodies(text, precision, piece_bytes):
    compare(text, precision, piece_bytes)


@pytest.mark.parametrize(
    ("line", "parts", "precision"),
    [
        ("{} v=1", ODD_NAMES, "ns"),
        ("m,z=1,{0}={0} v=1", ODD_NAMES, "ns"),
        ("m {}=1", ODD_NAMES, "ns"),
        ("m v={}", ODD_VALUES, "ns"),
        ("m v=1{}", ODD_TIMES, "ns"),
        ("m v=1{}", ODD_TIMES, "s"),
        ("m v=1{}m v=2", ODD_ENDS, "ns"),
    ],
)
def test_each_oddity_between_simple_lines(line, parts, precision):
    for part in parts:
        compare(f'first s="a b" 1\n{line.format(part)}\nlast s="c,d" 2', precision)


def test_usual_lines_do_not_need_the_plain_parser():
    lines = [f"m,z=1,a=ü v={value},w=1{time}{end}" for value in VALUES for time in [*TIMES, f" {NOW}"] for end in ENDS]
    body = "".join(lines).encode()
    assert len(parse_simple_lines(body, 0, len(body), TimeScale(1, NOW)).points) == len(lines)
    assert len(parse_few_simple_lines(body.replace(b"# v=1", b""), TimeScale(1, NOW))) == len(lines)


def test_a_mistake_behind_many_numbers_is_found_without_trying_all_their_readings():
    compare("m " + ",".join(f"v{number}=12" for number in range(300)) + "x")
