"""Both parsers together give the points and the error that the plain one gives alone."""

from unittest.mock import patch

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from etcdmeta.errors import PointsRefused
from etcdmeta.model.routing import series_key
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.reference import parsing
from etcdmeta.reference.line_protocol import MAX_POINT_FIELDS, PRECISIONS, BadLines, TimeScale, parse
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
    """A line has many parts, and most lines must be valid."""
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
    bad_lines = BadLines()
    for piece in parsing.parse_pieces(body, TimeScale.from_precision(precision, NOW), bad_lines):
        piece.validate(full=True)
        assert not piece["series"].dictionary.null_count
        yield from piece.to_pylist()
    if bad_lines.count:
        raise bad_lines.explain()


def read_short(body, precision):
    bad_lines = BadLines()
    for point in parsing.parse_short(body, TimeScale.from_precision(precision, NOW), bad_lines):
        yield {"time": point.time, "series": point.series, "fields": list(point.fields.items())}
    if bad_lines.count:
        raise bad_lines.explain()


def find_outcome(points):
    found = []
    try:
        for point in points:
            found.append(point)  # noqa: PERF402 - the points before the error count
    except PointsRefused as error:
        return found, str(error)
    return found, ""


def compare(text, precision="ns", piece_bytes=100_000):
    body = text.encode(errors="surrogateescape")
    expected = find_outcome(read_plainly(body, precision))
    with patch.multiple(parsing, _MIN_FAST_BYTES=0, _PIECE_BYTES=piece_bytes):
        assert find_outcome(read_fast(body, precision)) == expected, body
    assert find_outcome(read_short(body, precision)) == expected, body
    return expected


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


@pytest.mark.parametrize("piece_bytes", [20, 100_000])
@pytest.mark.parametrize(
    "line",
    [
        *(
            "m",
            "m v=",
            "m,t= v=1",
            "m,t=1,t=2 v=1",
            "disk C:\\=1 1",
            "m v=C:\\",
            "m,t=a\\\ninside v=1 1",
            "m v=1 5 6",
            "m v=1\rm v=2",
            "#\rm v=1",
        ),
        *('m s="\udce4"', "m,t=\udce4 v=1", f"m v={2**63}i", "m v=NaN", f"m v=1 {MAX_TIME}", "CREATE DATABASE d"),
        *('m s="open 1', 'm s="', 'm s="C:\\" 1', 'm s="a"b" 1', 'm,t="a b v=1', 'm s="a",t="open'),
        # A bad line with a string of several lines, one of which looks like a point.
        *('m s="\udce4\ninside v=1 1\n" 1', 'm C:\\=1,s="\ninside v=1 1\n",v=1', 'm,t= s="\ninside v=1 1\n"'),
        *('m s="\ninside v=1 1\n" 1.5', 'm s="\ninside v=1 1\n",v=NaN', f'm s="\ninside v=1 1\n" {2**63}'),
        *(f'm s="\ninside v=1 1\nend"{rest}' for rest in (",C:\\=1 1", " 2026-01-01T00:00:00Z", " 1.7e18", ", v=1")),
        pytest.param("m " + "v=1," * MAX_POINT_FIELDS + "w=1e999", id="behind the fields of a first point"),
    ],
)
def test_a_bad_line_costs_only_itself(line, piece_bytes):
    for value in ('"x"', '""', '" x"', '", 1"', "1"):
        points, error = compare(f"a v=1 1\n{line}\nb v=1 2\nc s={value} 3\nbad", piece_bytes=piece_bytes)
        assert [point["series"] for point in points] == ["a", "b", "c"]
        assert error.startswith("unable to parse line 2, and ")


def test_the_error_names_only_the_first_bad_lines():
    points, error = compare('bad\nm v=1\nm s="\nm v=2\n"\n' * 1200)
    assert len(points) == 2400
    assert error.startswith("unable to parse line 1, and 1,199 more (6, 11, 16, 21, 26, 31, 36, 41, 46, ...); expected")
    assert len(error) < 300


def test_the_error_counts_the_lines_that_go_with_a_bad_one():
    points, error = compare("disk,path=C:\\\nlost v=1 1\nstored v=1 1\n")
    assert [point["series"] for point in points] == ["stored"]
    assert error.startswith("unable to parse line 1, with 1 continuation line;")


def test_a_body_of_only_bad_lines_is_read_in_steps():
    with patch.object(parsing, "_PIECE_BYTES", 100):
        assert len(list(parsing.parse_pieces(b"bad\n" * 250, TimeScale(1, NOW), BadLines()))) == 10


def test_a_line_in_latin_1_leaves_the_others_to_the_fast_parser():
    body = b'a v=1\nm s="\xe4"\nb v=1\n'
    assert parse_simple_lines(body, 0, len(body), TimeScale(1, NOW)).starts.to_pylist() == [0, 14]


def test_usual_lines_do_not_need_the_plain_parser():
    lines = [f"m,z=1,a=ü v={value},w=1{time}{end}" for value in VALUES for time in [*TIMES, f" {NOW}"] for end in ENDS]
    body = "".join(lines).encode()
    assert len(parse_simple_lines(body, 0, len(body), TimeScale(1, NOW)).points) == len(lines)
    assert len(parse_few_simple_lines(body.replace(b"# v=1", b""), TimeScale(1, NOW))) == len(lines)


def test_a_mistake_behind_many_numbers_is_found_without_trying_all_their_readings():
    compare("m " + ",".join(f"v{number}=12" for number in range(300)) + "x")
