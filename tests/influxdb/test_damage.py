"""Damaged files raise a typed error, or give data whose problems are all reported, and which can be imported."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from google.protobuf.message import DecodeError

from etcdmeta.influxdb import Data, ProblemList, Rule, SourceUnreadable, decode, detect_source
from etcdmeta.influxdb.pb.meta_pb2 import (
    ContinuousQueryInfo,
    DatabaseInfo,
    NodeInfo,
    RetentionPolicyInfo,
    ShardGroupInfo,
    ShardInfo,
    ShardOwner,
    SubscriptionInfo,
    UserInfo,
    UserPrivilege,
)
from tests.influxdb.damage import CHANGES, check_outcome, mutate, read_originals
from tests.influxdb.expected_problems import find_expected_problems
from tests.influxdb.fixture_files import FIXTURES, MESSAGE_FILES, NEGATIVE, read_decoder_results

MUTATIONS = 150
"""``scripts/damage`` checks 100,000 by default."""
ROOT = Path(__file__).parents[2]


@pytest.mark.long
@pytest.mark.soak
def test_random_mutations_of_all_files(seed: int) -> None:
    """Runs in its own process, because the memory limit applies to the whole process."""
    command = [sys.executable, "-m", "tests.influxdb.damage", "--mutations", str(MUTATIONS), "--seed", str(seed)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False, timeout=280)
    assert done.returncode == 0, done.stderr
    lines = (line.split(maxsplit=1) for line in done.stdout.splitlines()[1:])
    tally = {what: int(count) for count, what in lines}
    outcomes = ("unreadable", "import refused", "imported with problems", "imported")
    assert sum(tally.get(outcome, 0) for outcome in outcomes) == MUTATIONS
    assert all(tally.get(outcome) for outcome in outcomes[:3])  # few files survive without a problem
    assert tally.keys() >= {name for name, _ in CHANGES}


@pytest.mark.soak
def test_every_file_of_influxdb_is_damaged() -> None:
    files = read_originals()
    names = {str(path.relative_to(FIXTURES)) for path in FIXTURES.glob("v*/**/*") if path.is_file()}
    assert {original.name for original in files} == {
        name for name in names if not name.endswith((".json", ".md", ".manifest"))
    }
    for original in files:  # the spans cover the whole file
        top = [span for span in original.spans if span.parent is None]
        assert sum(span.end - span.start for span in top) == (len(original.content) if original.spans else 0)


@pytest.mark.soak
def test_a_mutation_can_be_repeated() -> None:
    files = read_originals()
    assert [mutate(number, 1, files) for number in (7, 8, 7)][::2] == [mutate(7, 1, files)] * 2


@pytest.mark.parametrize("file", sorted(result["file"] for result in read_decoder_results()))
def test_damaged_files_have_the_expected_outcome(file: str) -> None:
    blob = (NEGATIVE / file).read_bytes()
    outcome = check_outcome(blob)
    if file.startswith("odd-"):
        refused = file.removesuffix(".bin") in REFUSED
        assert outcome == ("import refused" if refused else "imported with problems")
    elif file.endswith("-backup-file.bin"):
        # results.json has an error, because InfluxDB's decoder expects a bare message.
        assert decode(detect_source(blob).data)
    elif not file.startswith("bitflip"):
        assert outcome == "unreadable"


REFUSED = {
    "odd-duplicate-database": Rule.DUPLICATE_SHARD_ID,
    "odd-duplicate-shard-id": Rule.DUPLICATE_SHARD_ID,
    "odd-overlapping-groups": Rule.DUPLICATE_SHARD_ID,
    "odd-start-after-end": Rule.START_AFTER_END,
    "odd-empty-names": Rule.EMPTY_USER,
}
"""Files that InfluxDB accepts and an import refuses, with one of the reasons."""


@pytest.mark.parametrize(("file", "rule"), sorted(REFUSED.items()))
def test_an_import_refuses_files_that_influxdb_accepts(file: str, rule: Rule) -> None:
    assert rule in find_expected_problems(decode((NEGATIVE / f"{file}.bin").read_bytes()))


@pytest.mark.long
def test_an_unreported_problem_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Tests `check_outcome` itself: it must fail if the report of any single rule is missing."""
    from tests.influxdb import damage

    content = PROBLEMATIC.SerializeToString()
    # `find_expected_problems` does not know these rules.
    assert find_expected_problems(PROBLEMATIC) == set(Rule) - {
        Rule.UNUSUAL_NAME, Rule.ODD_ENCODING, Rule.UNKNOWN_KEY, Rule.QUERY_NOT_RENAMED,
        Rule.VALUE_UNKNOWN, Rule.SAME_ADDRESS, Rule.TINY_SIZE,
    }  # fmt: skip
    original = damage.read_metadata
    for rule in find_expected_problems(PROBLEMATIC):

        def read_without_rule(content: bytes, *, now: int, rule: Rule = rule) -> object:
            metadata, problems = original(content, now=now)
            return metadata, ProblemList(problem for problem in problems if problem.rule is not rule)

        monkeypatch.setattr(damage, "read_metadata", read_without_rule)
        with pytest.raises(AssertionError, match=rule.value):
            check_outcome(content)
    monkeypatch.setattr(damage, "read_metadata", original)
    assert check_outcome(content) == "import refused"


def _shard(shard_id: int, *owners: int, owner_ids: tuple[int, ...] = ()) -> ShardInfo:
    return ShardInfo(ID=shard_id, OwnerIDs=owner_ids, Owners=[ShardOwner(NodeID=owner) for owner in owners])


def _group(group_id: int, start: int, end: int, *shards: ShardInfo) -> ShardGroupInfo:
    return ShardGroupInfo(ID=group_id, StartTime=start, EndTime=end, DeletedAt=0, Shards=shards)


_POLICIES = (
    RetentionPolicyInfo(Name=b"", Duration=-1, ShardGroupDuration=0, ReplicaN=0),
    RetentionPolicyInfo(
        Name=b"p",
        Duration=0,
        ShardGroupDuration=0,
        ReplicaN=1,
        ShardGroups=[
            _group(1, 0, 10, _shard(1, 7, 7), _shard(1, 6, owner_ids=(5,)), _shard(0)),
            _group(1, 5, 20, _shard(2, 1)),
            _group(3, 30, 25, _shard(3, 1)),
            _group(4, -(2**63), 40),
            _group(5, 9_222_940_800_000_000_000, 9_223_545_600_000_000_000 - 2**64),
        ],
        Subscriptions=[
            SubscriptionInfo(Name=b"s", Mode=b"SOME", Destinations=[b"\xff"]),
            SubscriptionInfo(Name=b"s", Mode=b"ANY", Destinations=[b"http://u:p@h:1"]),
        ],
    ),
)
_PRIVILEGES = [UserPrivilege(Database=name, Privilege=number) for name, number in ((b"d", 9), (b"d", 1), (b"gone", 1))]
PROBLEMATIC = Data(
    Term=0,
    Index=0,
    ClusterID=0,
    Nodes=[NodeInfo(ID=1, Host=b"a:1"), NodeInfo(ID=1, Host=b"b:1")],
    MetaNodes=[NodeInfo(ID=9, Host=b"c:1")],
    Databases=[
        DatabaseInfo(
            Name=b"d",
            DefaultRetentionPolicy=b"gone",
            RetentionPolicies=_POLICIES,
            ContinuousQueries=[
                ContinuousQueryInfo(Name=b"\xfe", Query=b"SELECT"),
                ContinuousQueryInfo(Name=b"", Query=b""),
            ],
        )
    ],
    Users=[
        UserInfo(Name=b"", Hash=b"x", Admin=False, Privileges=_PRIVILEGES),
        UserInfo(Name=b"u", Hash=b"x", Admin=False),
        UserInfo(Name=b"u", Hash=b"x", Admin=False),
    ],
    MaxNodeID=0,
    MaxShardGroupID=0,
    MaxShardID=2**63,
)
"""Has a problem for every rule that `find_expected_problems` knows."""


@pytest.mark.parametrize("path", [path for path, _ in MESSAGE_FILES if path.name == "small.bin"], ids=str)
def test_every_truncated_file_is_refused(path: Path) -> None:
    """Every version but 0.10 writes a required field last, so a truncated file always lacks one."""
    raw = path.read_bytes()
    for size in range(len(raw)):
        if size and "v0.10.0" in str(path) and _is_complete(raw[:size]):
            continue  # 0.10 writes its nodes after the last required field
        with pytest.raises(SourceUnreadable):
            decode(raw[:size])


def _is_complete(raw: bytes) -> bool:
    try:
        return bool(Data.FromString(raw).IsInitialized())
    except DecodeError:
        return False
