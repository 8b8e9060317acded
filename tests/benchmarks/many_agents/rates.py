"""How often a real node reads and commits, from its recorded calls."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from etcdmeta.commands.damage import RaiseStartCount
from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.consensus.etcd.messages import rpc
from etcdmeta.records.pb import records_pb2 as pb
from tests.benchmarks.many_agents.bare_connection import READ_PATHS
from tests.benchmarks.many_agents.real_agents import Call, Speedup

_MIN_COMMITS = 3


class Read(NamedTuple):
    method: str
    request: bytes
    per_second: float


class Commit(NamedTuple):
    """``puts``: the keys and values of one such commit, among them that of its ledger ``entry``."""

    entry: pb.LedgerEntry
    puts: list[tuple[bytes, bytes]]
    time: float


class CommitRate(NamedTuple):
    example: Commit
    per_second: float


def find_read_rates(plain: Sequence[Call], fast: Sequence[Call], seconds: float, speedup: Speedup) -> list[Read]:
    """``plain``: the calls of a node without lists. ``fast``: those of a node that lists more often than by default."""
    plain_counts, fast_counts = Counter(map(_classify, plain)), Counter(map(_classify, fast))
    examples = {_classify(call): call for call in (*fast, *plain) if call.method in READ_PATHS}
    return [
        Read(call.method, call.request, (plain_counts[kind] or fast_counts[kind] / speedup.lists) / seconds)
        for kind, call in examples.items()
    ]


def _classify(call: Call) -> tuple[str, bytes]:
    """Two reads of the same key differ in their revisions."""
    return call.method, rpc.RangeRequest.FromString(call.request).key if call.method == "range" else b""


def find_commits(calls: Iterable[Call]) -> list[Commit]:
    """A transaction that was repeated after a conflict counts once."""
    commits = {}
    for call in calls:
        if call.method != "txn":
            continue
        writes = rpc.TxnRequest.FromString(call.request).success
        puts = [(write.request_put.key, write.request_put.value) for write in writes if write.HasField("request_put")]
        for key, value in puts:
            if b"/ledger/" in key:
                commits[key] = Commit(pb.LedgerEntry.FromString(value), puts, call.time)
    return list(commits.values())


def find_commit_rates(calls: Iterable[Call], speedup: Speedup) -> dict[str, CommitRate] | None:
    """By command, for a node with the default times. None if there are too few commits to tell.

    ``calls``: those of a faster node that was written to.
    """
    factors = {RaiseStartCount.NAME: speedup.start_counts, ReportSizes.NAME: speedup.size_reports}
    by_command: dict[str, list[Commit]] = {command: [] for command in factors}
    for commit in find_commits(calls):
        if commit.entry.command not in factors:
            raise RuntimeError(f"a busy node commits {commit.entry.command!r}, which the hollow nodes must learn")
        by_command[commit.entry.command].append(commit)
    if any(len(commits) < _MIN_COMMITS for commits in by_command.values()):
        return None
    return {
        command: CommitRate(commits[-1], _count_per_second(commits) / factors[command])
        for command, commits in by_command.items()
    }


def _count_per_second(commits: Sequence[Commit]) -> float:
    return (len(commits) - 1) / (commits[-1].time - commits[0].time)
