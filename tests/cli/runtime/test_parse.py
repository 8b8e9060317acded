"""Parsing of ``DB.POLICY``, labels, ids and time ranges."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from etcdmeta.cli.runtime.parse import parse_full_policy
from etcdmeta.errors import InvalidInput, InvalidName
from etcdmeta.model.labels import parse_labels
from etcdmeta.model.names import format_policy
from etcdmeta.report.parse import parse_id, parse_policy
from tests.cli.conftest import Cli


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("metrics.autogen", ("metrics", "autogen")),
        ("metrics", ("metrics", "")),
        ('"my.db".autogen', ("my.db", "autogen")),
        ('metrics."1.5 d"', ("metrics", "1.5 d")),
        (r'"a\"b"."c\\d"', ('a"b', r"c\d")),
        ("données.日", ("données", "日")),
    ],
)
def test_parse_policy(text: str, parts: tuple[str, str]) -> None:
    assert parse_policy(text) == parts


@pytest.mark.parametrize("text", ["", ".", "a.", ".a", "a.b.c", '"a', 'a"b"', '"a"b', "a..b", '"a".'])
def test_parse_policy_rejects(text: str) -> None:
    with pytest.raises(InvalidName):
        parse_policy(text)


names = st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=12)


@given(names, names)
def test_parse_policy_reads_format_policy(database: str, policy: str) -> None:
    assert parse_full_policy(format_policy(database, policy)) == (database, policy)


def test_parse_full_policy_needs_a_policy() -> None:
    with pytest.raises(InvalidName, match=r"write metrics\.POLICY"):
        parse_full_policy("metrics")


def test_parse_labels() -> None:
    assert parse_labels(["zone=a", "rack=b=c", "x="]) == {"zone": "a", "rack": "b=c", "x": ""}
    for invalid in ("zone", "=a", ""):
        with pytest.raises(InvalidInput):
            parse_labels([invalid])


@pytest.mark.parametrize("text", ["-1", "x", "", "1.0", "٣", str(2**64)])
def test_parse_id(text: str) -> None:
    assert parse_id("18446744073709551615", "shard group") == 2**64 - 1
    with pytest.raises(InvalidInput):
        parse_id(text, "shard group")


@pytest.mark.parametrize("words", [("shard", "status"), ("history",)], ids=" ".join)
def test_reversed_time_range_is_an_error(cli: Cli, words: tuple[str, ...]) -> None:
    """An empty result would look as if nothing had happened."""
    result = cli(*words, "--since", "now", "--until", "now-1d")
    assert result.code == 2
    assert " is later than --until " in result.err
