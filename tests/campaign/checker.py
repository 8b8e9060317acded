"""Checks a round of the campaign: what the clients were told must agree with etcd's own history.

It reads nothing but the files of the round: the logs of the clients and the campaign, and the history. To check a
round again: ``python -m tests.campaign.checker DIRECTORY``.

A restore of etcd ends one world and begins the next. The new world has the revisions of the old one up to the cut, the
revision of the backup. Later revisions of the old world are lost, and with them what was acknowledged. If etcd was
emptied, the new world begins without anything, and a recovery writes the records of the old one again.
"""

from __future__ import annotations

import json
import sys
import zlib
from bisect import bisect_right
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from etcdmeta.records import keys
from etcdmeta.records.keys import RecordKind
from etcdmeta.records.pb import records_pb2 as pb
from tests.campaign.history import Revision, Row, World, read_history
from tests.campaign.intruder import OTHER_APPLICATION_KEY
from tests.campaign.invariants import Copy, Records, find_copies, find_unserved_shards, find_violations, used_ids
from tests.campaign.journal import read_journal

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

MAX_FINDINGS_SHOWN = 20
GENERATION = "state/generation"
CLUSTER = "state/cluster"
MAX_SECONDS_LATE = 3.0
"""A call may take 2 s beyond its timeout to settle an outcome. The rest is for a busy machine."""
UNLOGGED_COMMANDS = {"init cluster", "announce restore", "complete restore", "restore backup"}


@dataclass
class Result:
    """The findings of a round and its figures."""

    findings: list[str] = field(default_factory=list)
    figures: Counter[str] = field(default_factory=Counter)


class Commit(NamedTuple):
    """An operation that etcd's history contains."""

    world: int
    revision: int
    generation: int
    entry: Any


@dataclass
class Replay:
    """One world after all its revisions were applied one by one."""

    cut: int
    begun: float
    """When clients could first reach this world. Until the next one begins, see `ended`."""
    ended: float
    rows: dict[str, Row]
    revisions: list[int] = field(default_factory=list)
    """Those that changed something below ``state/``."""
    digests: list[int] = field(default_factory=list)
    """The digest of everything below ``state/``, for each of them."""

    def digest_at(self, revision: int) -> int:
        """A snapshot with the data of the cut may have an earlier revision, if only other keys changed in between."""
        return self.digests[max(0, bisect_right(self.revisions, revision) - 1)]


def digest_row(key: str, mod: int, create: int, checksum: int) -> int:
    """The digest of several rows is the sum of theirs, so that each change updates it quickly."""
    return hash((key, mod, create, checksum))


class Checker:
    """Checks one round. Call `check` once. ``deadlines``: also how long calls took."""

    def __init__(self, directory: Path, *, deadlines: bool = False) -> None:
        self._checks_deadlines = deadlines
        self._worlds = read_history(directory / "history")
        self._events: dict[str, list[dict[str, Any]]] = {
            path.stem: read_journal(path) for path in sorted(directory.glob("*.log"))
        }
        self._result = Result()
        self._commits: defaultdict[str, list[Commit]] = defaultdict(list)
        self._born: dict[tuple[str, int], tuple[int, int]] = {}
        """The world and revision in which each id was first used."""
        self._recovered_copies: set[Copy] = set()
        self._submitted: dict[str, float] = {}
        """When each operation was submitted for the last time."""

    def check(self) -> Result:
        """Returns all findings, those about etcd's history first."""
        self._replays = self._replay_worlds()
        calls = self._collect_calls()
        self._check_operations(calls)
        self._check_reads(calls)
        if self._checks_deadlines:
            self._check_deadlines(calls)
        return self._result

    def _find(self, finding: str) -> None:
        self._result.findings.append(finding)

    # --- The history.

    def _replay_worlds(self) -> list[Replay]:
        replays: list[Replay] = []
        restores = [event for event in self._events["campaign"] if event["event"] == "restored"]
        begins = [float("-inf"), *[event["at"] for event in restores]]
        ends = [*[event["stopped"] for event in restores], float("inf")]
        for number, world in enumerate(self._worlds):
            replay = Replay(world.cut, begins[number], ends[number], dict(world.copied))
            if world.copied:
                self._check_cut(replays[-1], self._worlds[number - 1], world)
            elif number:
                self._check_recovery(number, restores[number - 1]["seen_by_all"])
            self._replay(number, world, replay)
            replays.append(replay)
        return replays

    def _check_cut(self, old: Replay, old_world: World, new_world: World) -> None:
        """The restored data must be those of the old world at the cut. Otherwise the campaign itself is wrong."""
        rows = dict(old_world.copied)
        for revision in old_world.revisions:
            if revision.number <= new_world.cut:
                apply(revision, rows)
        if rows != new_world.copied:
            self._find(f"the backup does not have the data of revision {new_world.cut}")

    def _check_recovery(self, number: int, seen_by_all: int) -> None:
        """The recovered records must be those of one revision of the old world, with all that the agents had seen."""
        recovered: dict[str, Row] = {}
        for revision in self._worlds[number].revisions:
            apply(revision, recovered)
            if CLUSTER in recovered:
                records = Records(record_values(recovered))
                self._recovered_copies |= find_copies(records)
                for kind, ids in used_ids(records).items():
                    self._born.update({(kind, each): (number, revision.number) for each in ids})
                break
        old, expected = self._worlds[number - 1], record_values(recovered)
        rows = dict(old.copied)
        for revision in old.revisions:
            if revision.number > seen_by_all and record_values(rows) == expected:
                return
            apply(revision, rows)
        if record_values(rows) != expected:
            self._find(f"world {number} was not recovered with the records of revision {seen_by_all} or a later one")

    def _replay(self, number: int, world: World, replay: Replay) -> None:
        rows = replay.rows
        records = Records({key: row.value for key, row in rows.items()}, self._recovered_copies)
        digest = sum(digest_stored(key, row) for key, row in rows.items() if key.startswith("state/"))
        replay.revisions.append(world.cut)
        replay.digests.append(digest)
        for revision in world.revisions:
            where = f"world {number}, revision {revision.number}"
            before = {key: rows[key] for key in (*revision.puts, *revision.deletes) if key in rows}
            is_visible = not number or CLUSTER in rows or CLUSTER in revision.puts  # a recovery writes it last
            entries = self._check_transaction(where, revision, before) if is_visible else {}
            is_forced = any(entry.lasting for entry in entries.values())
            for key, row in revision.puts.items():
                if key.startswith("state/") and keys.parse_key(key.encode("latin-1"))[0] is RecordKind.GROUP:
                    old = before.get(key)
                    lost = find_unserved_shards(
                        pb.ShardGroup.FromString(old.value if old else b""), pb.ShardGroup.FromString(row.value)
                    )
                    for shard_id in lost if not is_forced else ():
                        self._find(f"{where}: shard {shard_id} has lost its last serving owner")
                records.put(key, row.value)
            for key in revision.deletes:
                records.delete(key)
            apply(revision, rows)
            self._result.figures["revisions"] += 1
            if any(key.startswith("state/") for key in (*revision.puts, *revision.deletes)):
                digest -= sum(digest_stored(key, row) for key, row in before.items() if key.startswith("state/"))
                digest += sum(digest_stored(key, row) for key, row in revision.puts.items() if key.startswith("state/"))
                replay.revisions.append(revision.number)
                replay.digests.append(digest)
                for violation in find_violations(records) if is_visible else ():
                    self._find(f"{where}: {violation}")
                self._check_new_ids(number, revision.number, records)
            if entries:
                base = pb.Cluster.FromString(rows["state/cluster"].value).generation_base
                for entry in entries.values():
                    generation = base + rows[GENERATION].version
                    self._commits[entry.operation_id].append(Commit(number, revision.number, generation, entry))
                    self._result.figures["commits"] += 1

    def _check_transaction(self, where: str, revision: Revision, before: Mapping[str, Row]) -> dict[str, Any]:
        """Check what a transaction wrote as a whole. Returns its ledger entries that are not void."""
        entries = {
            key: entry
            for key, row in revision.puts.items()
            if key.startswith("ledger/") and not (entry := pb.LedgerEntry.FromString(row.value)).void
        }
        changed = {
            key
            for key in (*revision.puts, *revision.deletes)
            if key.startswith(("state/", "secret/"))
            and key != GENERATION
            and not keys.is_ephemeral(key.encode("latin-1"))
        }
        if bool(entries) != (GENERATION in revision.puts) or (changed and not entries):
            self._find(f"{where}: records, generation and ledger were not written together: {sorted(revision.puts)}")
        elif entries:
            names = pb.Generation.FromString(revision.puts[GENERATION].value).operation_ids
            if {f"ledger/{name}" for name in names} != entries.keys():
                self._find(f"{where}: the generation names other operations than the ledger")
            touched = [key for entry in entries.values() for key in entry.touched]
            is_complete = all(entry.touched_count == len(entry.touched) for entry in entries.values())
            for key in changed:
                if is_complete and not any(key == t or (t[-1] == "*" and key.startswith(t[:-1])) for t in touched):
                    self._find(f"{where}: {key} was changed, but no operation names it")
        for key in entries:
            if key in before:
                self._find(f"{where}: {key} was written twice")
        if OTHER_APPLICATION_KEY in revision.deletes:
            self._find(f"{where}: the lease of another application was revoked")
        if any(key.startswith("state/live/") for key in revision.puts):
            self._find(f"{where}: a node that does not run was declared live")
        return entries

    def _check_new_ids(self, world: int, revision: int, records: Records) -> None:
        """An id that was used once is never given to another record, not even after a restore."""
        for kind, ids in used_ids(records).items():
            for each in ids:
                first = self._born.setdefault((kind, each), (world, revision))
                is_lost = first[0] < world and first[1] > min(w.cut for w in self._worlds[first[0] + 1 : world + 1])
                if is_lost:
                    self._find(
                        f"world {world}, revision {revision}: {kind} id {each} was already used at revision {first[1]} "
                        f"of world {first[0]}, which is lost"
                    )
                    self._born[kind, each] = (world, revision)

    # --- What the clients were told about their commands.

    def _collect_calls(self) -> list[dict[str, Any]]:
        """All calls in the order of their answers. A call without an answer may have done anything."""
        calls = []
        for name, events in self._events.items():
            answers = {event["call"]: event for event in events if event["event"] == "answer"}
            for event in events:
                if event["event"] == "not noticed":
                    self._find(f"{event['who']} did not notice that etcd was restored; it had {event['position']}")
                if event["event"] == "failed":
                    self._find(event["problem"])
                if event["event"] != "call":
                    continue
                answer = answers.get(event["call"], {"at": float("inf"), "answer": "unknown", "error": "no answer"})
                calls.append({**event, "called": event["at"], **answer, "process": name})
                self._result.figures["commands"] += 1
                self._result.figures[answer["answer"]] += 1
                if event["what"] != "outcome":
                    self._submitted.update(dict.fromkeys(event["ids"], event["at"]))
        return sorted(calls, key=lambda call: call["at"])

    def _check_operations(self, calls: Iterable[dict[str, Any]]) -> None:
        known: set[str] = set()
        for call in calls:
            known.update(call["ids"])
            what = f"{call['who']} at {call['at']:.3f}: {call['what']} {call['ids']}"
            if call["answer"] == "crash":
                self._find(f"{what} raised an error that it must not raise: {call['error']}")
            is_done = call["answer"] == "done" or any(operation_id in self._commits for operation_id in call["ids"])
            if {"done": call["answer"] != "done", "refused": is_done}.get(call.get("expected", "")):
                self._find(f"{what} must be {call['expected']}, but is {call['answer']}: {call.get('error')}")
            # `MetaStore.outcome` reports "never committed" by returning None. An error only means that it cannot tell.
            is_failed_question = call["what"] == "outcome" and "error" in call
            if call["answer"] == "refused" and not is_failed_question:
                self._check_refused(call, what)
            for outcome in call.get("outcomes", ()):
                self._check_done(call, what, *outcome)
        for operation_id, commits in self._commits.items():
            if operation_id not in known and commits[0].entry.command not in UNLOGGED_COMMANDS:
                self._find(f"revision {commits[0].revision}: nobody has called {commits[0].entry.command!r}")
            for one in commits:
                if sum(other.world == one.world for other in commits) > 1:
                    self._find(f"operation {operation_id} was committed twice: {[c.revision for c in commits]}")
                    break
                if any(self._survives(one, other.world) for other in commits if other.world > one.world):
                    self._find(f"operation {operation_id} was committed again after a restore that had kept it")

    def _check_deadlines(self, calls: Iterable[dict[str, Any]]) -> None:
        reads = [event for events in self._events.values() for event in events if "started" in event]
        for call in (*calls, *reads):
            seconds = call.get("ended", call["at"]) - call.get("called", call.get("started"))
            if "timeout" in call and seconds > call["timeout"] + MAX_SECONDS_LATE:
                what = f"{call['who']} at {call['at']:.3f}: {call.get('what', 'a read')}"
                self._find(f"{what} took {seconds:.1f} s with a timeout of {call['timeout']:g} s")

    def _survives(self, commit: Commit, world: int) -> bool:
        """Whether a commit of an earlier world is also part of this one."""
        return commit.world <= world and all(
            commit.revision <= later.cut for later in self._replays[commit.world + 1 : world + 1]
        )

    def _current_world(self, time: float) -> int:
        """The world that clients could reach at a time; during a restore the next one."""
        return next(number for number, replay in enumerate(self._replays) if time < replay.ended)

    def _check_refused(self, call: dict[str, Any], what: str) -> None:
        """Nothing that was submitted so far under these ids may be committed, now or later."""
        world = self._current_world(call["at"])
        for operation_id in call["ids"]:
            for commit in self._commits.get(operation_id, ()):
                is_older = commit.world < world and not self._survives(commit, world)
                if not is_older and self._submitted[operation_id] < call["at"]:
                    self._find(
                        f"{what} was refused ({call.get('error', 'void')}), but committed at revision {commit.revision}"
                    )

    def _check_done(
        self, call: dict[str, Any], what: str, operation_id: str, revision: int, generation: int | None, changed: bool,
        result: Any,
    ) -> None:  # fmt: skip
        commits = self._commits.get(operation_id, [])
        if not changed:
            world, is_last = self._current_world(call["at"]), self._submitted[operation_id] < call["at"]
            if is_last and any(commit.entry.touched_count and self._survives(commit, world) for commit in commits):
                self._find(f"{what} was reported to have changed nothing, but was committed")
            return
        commit = next((commit for commit in commits if commit.revision == revision), None)
        if commit is None:
            self._find(f"{what} was reported as done at revision {revision}, but was committed at {commits or 'none'}")
            return
        if generation is not None and generation != commit.generation and call["what"] != ["accept restore"]:
            self._find(f"{what} was reported as generation {generation}, but has {commit.generation}")
        if json.loads(commit.entry.result or b"{}") != result:
            self._find(f"{what} returned {result}, but the ledger has {commit.entry.result!r}")
        if call["what"] != "outcome" and commit.entry.command not in call["what"]:
            self._find(f"{what} was committed as {commit.entry.command!r}")
        if call["called"] > self._replays[commit.world].ended and not self._survives(
            commit, self._current_world(call["called"])
        ):
            self._find(f"{what} was reported as done, but a restore had removed it before the call")
        _, seen = call["position"]
        if call["what"] != "outcome" and seen < revision and call["at"] < self._replays[commit.world].ended:
            self._find(f"{what} was done at revision {revision}, but its caller still saw revision {seen}")

    # --- What the clients read.

    def _check_reads(self, calls: Iterable[dict[str, Any]]) -> None:
        acknowledged = list(self._acknowledged(calls))
        for name, events in self._events.items():
            by_reader: defaultdict[str, list[dict[str, Any]]] = defaultdict(list)
            for event in events:
                if event["event"] == "read":
                    by_reader[event["who"]].append(event)
            for reads in by_reader.values():
                self._check_reader(reads, acknowledged)
            self._check_writes_after_restore(name, [read for reads in by_reader.values() for read in reads])

    @staticmethod
    def _acknowledged(calls: Iterable[dict[str, Any]]) -> Iterator[tuple[float, int, str]]:
        """When each commit was acknowledged, its revision and its operation."""
        for call in calls:
            for operation_id, revision, _, changed, _ in call.get("outcomes", ()):
                if changed:
                    yield call["at"], revision, operation_id

    def _check_reader(self, reads: list[dict[str, Any]], acknowledged: list[tuple[float, int, str]]) -> None:
        rows: dict[str, list[int]] = {}
        digest, highest = 0, dict[int, int]()
        needed = [0] * len(self._replays)
        position = 0
        for read in reads:
            self._result.figures["reads"] += 1
            what = f"{read['who']} at {read['ended']:.3f}"
            epoch, revision = read["position"]
            for key in (*read["gone"], *read["put"]):
                if key in rows:
                    digest -= digest_row(key, *rows.pop(key))
            for key, row in read["put"].items():
                rows[key] = row
                digest += digest_row(key, *row)
            if revision < highest.get(epoch, 0):
                self._find(f"{what} went back from revision {highest[epoch]} to {revision} in one epoch")
            highest[epoch] = max(revision, highest.get(epoch, 0))
            while position < len(acknowledged) and acknowledged[position][0] < read["started"]:
                _, acked, operation_id = acknowledged[position]
                for commit in self._commits.get(operation_id, ()):
                    if commit.revision == acked:
                        needed[commit.world] = max(needed[commit.world], acked)
                position += 1
            worlds = [
                number
                for number, replay in enumerate(self._replays)
                if replay.begun <= read["ended"] and replay.digest_at(revision) == digest
            ]
            if not worlds:
                self._find(
                    f"{what} saw at revision {revision} what was never committed: {self._explain(revision, rows)}"
                )
            elif read["consistent"]:
                first = self._current_world(read["started"])
                if max(worlds) < first:
                    self._find(f"{what} read revision {revision} consistently, which a restore had removed before")
                elif not any(number >= first and revision >= needed[number] for number in worlds):
                    self._find(
                        f"{what} read revision {revision} consistently, but revision {needed[first]} had been "
                        "acknowledged before"
                    )

    def _explain(self, revision: int, rows: Mapping[str, list[int]]) -> str:
        """How rows differ from each world at that revision."""
        differences = []
        for number, world in enumerate(self._worlds):
            stored = dict(world.copied)
            for each in world.revisions:
                if each.number <= revision:
                    apply(each, stored)
            expected = {k: [r.mod, r.create, zlib.crc32(r.value)] for k, r in stored.items() if k.startswith("state/")}
            wrong = [
                f"{key} {rows.get(key)} instead of {expected.get(key)}"
                for key in sorted({*rows, *expected})
                if rows.get(key) != expected.get(key)
            ]
            differences.append(f"world {number}: {len(wrong)} keys, {wrong[:3]}")
        return "; ".join(differences)

    def _check_writes_after_restore(self, process: str, reads: list[dict[str, Any]]) -> None:
        """A store that has seen lost data commits nothing until the restore is accepted."""
        for number, replay in enumerate(self._replays[1:], 1):
            seen = max(
                (read["position"][1] for read in reads if read["ended"] < self._replays[number - 1].ended), default=0
            )
            accepted = min(
                (c.revision for cs in self._commits.values() for c in cs if is_acceptance(c, number)),
                default=sys.maxsize,
            )
            for commits in self._commits.values():
                for commit in commits:
                    if (
                        commit.world == number
                        and commit.revision < accepted
                        and commit.entry.actor.startswith(process)
                        and seen > replay.cut
                    ):
                        self._find(
                            f"{process} had seen revision {seen} and committed {commit.entry.command!r} at revision "
                            f"{commit.revision} of an etcd that was restored at {replay.cut}"
                        )


def is_acceptance(commit: Commit, world: int) -> bool:
    return commit.world == world and commit.entry.command in {"accept restore", "restore backup"}


def record_values(rows: Mapping[str, Row]) -> dict[str, bytes]:
    """What a recovery must keep as it is."""
    return {
        key: row.value
        for key, row in rows.items()
        if key.startswith("state/") and key not in {CLUSTER, GENERATION} and not keys.is_ephemeral(key.encode())
    }


def digest_stored(key: str, row: Row) -> int:
    return digest_row(key, row.mod, row.create, zlib.crc32(row.value))


def apply(revision: Revision, rows: dict[str, Row]) -> None:
    rows.update(revision.puts)
    for key in revision.deletes:
        del rows[key]


def main() -> None:
    result = Checker(Path(sys.argv[1]), deadlines=True).check()
    print(*result.findings, dict(result.figures), sep="\n")


if __name__ == "__main__":
    main()
