"""`CountedShard`: the shard of one scenario, and the points that were acknowledged for it."""

from __future__ import annotations

import itertools
import re
import time
from collections.abc import Collection, Iterable, Sequence
from concurrent.futures import Future
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode

from etcdmeta.commands.base import Command
from etcdmeta.commands.shard import BeginCopy, FinishCopy, RemoveOwner, SetOwnerStatus
from etcdmeta.demo.writer import Answer
from etcdmeta.model.durations import HOUR
from etcdmeta.model.entities import Shard
from etcdmeta.model.names import pluralize
from etcdmeta.model.states import OwnerStatus
from etcdmeta.node import RowKey
from etcdmeta.nodetest.machines import Machine
from etcdmeta.nodetest.results import RuleBroken
from etcdmeta.nodetest.stage import Stage
from etcdmeta.replication.tickets import Destination, make_destination

_FIELDS = ("a", "b", "c")
_TIMES = 3
_LINE = re.compile(r"(?P<series>(?:\\ |\S)+) (?P<fields>\S+) (?P<time>[0-9]{1,19})")
_BATCH_POINTS = 250
_REASON = "a step of the node test"


class SamplePoint(NamedTuple):
    """A point whose text no node has a reason to change: sorted tags, and one field with an integer."""

    key: RowKey
    value: int

    def __str__(self) -> str:
        return f"{self.key.series} {self.key.field}={self.value}i {self.key.time}"


class PendingWrite(NamedTuple):
    """A write whose answer was not awaited."""

    via: Machine
    points: Sequence[SamplePoint]
    request: Future[Answer]


class CountedDatabase:
    """A new database. It remembers the newest acknowledged value of each point."""

    def __init__(self, stage: Stage, replicas: int) -> None:
        self._stage = stage
        self._name = f"test{len(stage.store.read_consistent().databases())}"
        stage.store.create_database(self._name, replicas=replicas)
        # All points of one age are in the same hour, so they are in one shard group.
        self.start = time.time_ns() // HOUR * HOUR
        self._numbers = itertools.count()
        self._acknowledged: dict[RowKey, SamplePoint] = {}
        self._deleted: list[SamplePoint] = []

    def list_acknowledged(self) -> list[SamplePoint]:
        """The points that are neither overwritten nor deleted."""
        return list(self._acknowledged.values())

    def write(self, via: Machine, count: int = 10, *, age: int = 0) -> list[SamplePoint]:
        """Write new points, and return them when they are acknowledged. ``age``: in nanoseconds."""
        points = self._make_points(count, age)
        self._stage.note(f"write {count:,} points through {via}")
        self._write(via, points)
        return points

    def write_value(self, via: Machine, value: int) -> None:
        """Write one new point."""
        [point] = self._make_points(1)
        self._stage.note(f"write a point with the value {value} through {via}")
        self._write(via, [point._replace(value=value)])

    def write_series(self, via: Machine, series: Sequence[str], fields: Sequence[str]) -> list[SamplePoint]:
        """Write each field of each series at a few times, and return the points."""
        times = range(self.start, self.start + _TIMES)
        keys = itertools.starmap(RowKey, itertools.product(times, series, fields))
        points = [SamplePoint(key, value) for value, key in enumerate(keys, 1)]
        self._stage.note(f"write {len(points):,} points of {len(series)} series through {via}")
        self._write(via, points)
        return points

    def overwrite(self, via: Machine, points: Sequence[SamplePoint]) -> None:
        """The new values are smaller as numbers and as text, so that only their versions let them win."""
        self._stage.note(f"write new values for {pluralize(len(points), 'point')} through {via}")
        self._write(via, [point._replace(value=-point.value) for point in points])

    def delete(self, via: Machine, statement: str, covered: Sequence[SamplePoint]) -> None:
        """``covered``: the points that the InfluxQL statement selects. No later read may have their values."""
        self._stage.note(f"send {statement} to {via}")
        answer = self._stage.ask_until_served(via, deletion_path(self._name, statement), "")
        if '"error"' in answer.text:
            raise RuleBroken(f"{via} answers the deletion with: {answer}")
        self._deleted += covered
        for point in covered:
            del self._acknowledged[point.key]

    def begin_write(self, via: Machine) -> PendingWrite:
        """Send new points once."""
        points = self._make_points(10)
        return PendingWrite(via, points, self._stage.send(via, f"/write?db={self._name}", _format(points)))

    def finish_write(self, write: PendingWrite) -> None:
        """Wait for the answer. If it is a refusal, write the points again, as a client would."""
        if self._stage.receive(write.request, write.via).is_success:
            self._stage.note(f"{write.via} acknowledges the points")
            self._remember(write.points)
        else:
            self._stage.note(f"{write.via} refuses the points; write them again")
            self._write(write.via, write.points)

    def begin_read(self, via: Machine) -> Future[Answer]:
        return self._stage.send(via, f"/read?db={self._name}")

    def finish_read(self, via: Machine, read: Future[Answer]) -> None:
        """The read may fail, but it must not be incomplete. A later one must succeed."""
        answer = self._stage.receive(read, via)
        if answer.is_success:
            _compare(answer.text, self._acknowledged.values(), f"the read through {via}")
        self.read_and_compare(via, f"a later read through {via}")

    def read_and_compare(self, via: Machine, where: str) -> None:
        answer = self._stage.ask_until_served(via, f"/read?db={self._name}")
        _compare(answer.text, self._acknowledged.values(), where)
        if self._deleted:
            _require_absence(answer.text, self._deleted, where)

    def select_and_compare(self, via: Machine, selection: str, selected: Collection[SamplePoint]) -> None:
        """``selection``: parameters of the URL. Raises `RuleBroken` unless the answer has exactly these points."""
        self._stage.note(f"read through {via} with {selection}")
        answer = self._stage.ask_until_served(via, f"/read?db={self._name}&{selection}")
        where = f"the read through {via}"
        _compare(answer.text, selected, where)
        if others := _list_unexpected(answer.text, selected):
            raise RuleBroken(f"{where} has points that are not selected", others)

    def compare_damaged(self, text: str, where: str, *, may_lack_points: bool) -> None:
        """For the answer of a read from damaged files, in which a key may have changed, too. Raises `RuleBroken`."""
        _compare(text, self._acknowledged.values(), where, may_lack_points=may_lack_points)
        if invented := _list_unexpected(text, self._acknowledged.values()):
            raise RuleBroken(f"{where} has points that were never written", invented)

    def _make_points(self, count: int, age: int = 0) -> list[SamplePoint]:
        """Many share their time, and three their series too. So a page of a scan or a copy ends among such points."""
        points = []
        for number in itertools.islice(self._numbers, count):
            rest, field = divmod(number, len(_FIELDS))
            host, offset = divmod(rest, _TIMES)
            key = RowKey(self.start - age + offset, f"cpu,host=h{host}", _FIELDS[field])
            points.append(SamplePoint(key, value=number + 1))
        return points

    def _write(self, via: Machine, points: Sequence[SamplePoint]) -> None:
        for first in range(0, len(points), _BATCH_POINTS):
            batch = points[first : first + _BATCH_POINTS]
            self._stage.ask_until_served(via, f"/write?db={self._name}", _format(batch))
            self._remember(batch)

    def _remember(self, points: Iterable[SamplePoint]) -> None:
        self._acknowledged |= {point.key: point for point in points}


class CountedShard(CountedDatabase):
    """A new database with one shard on these owners. They all serve it, and have its first points."""

    def __init__(self, stage: Stage, *owners: Machine) -> None:
        # With a copy for each node, a group has only one shard.
        super().__init__(stage, replicas=len(stage.machines))
        for machine in stage.machines:
            stage.wait_until_ready(machine)
        [shard] = stage.store.create_shard_group(self._name, "", self.start).shards
        self.id = shard.id
        for machine in stage.machines:
            if machine not in owners:
                stage.store.remove_owner(self.id, machine.id, force=True, reason=_REASON)
        stage.note(f"create shard {self.id} on {' and '.join(map(str, owners))}")
        for machine in stage.machines:
            stage.update_map(machine)
        self.first_owners = owners
        self.first_points = self.write(via=owners[0])
        self.wait_until_all_serve(owners)

    def begin_copy(self, source: Machine, target: Machine) -> None:
        self._stage.note(f"begin a copy from {source} to {target}")
        self._stage.store.begin_copy(self.id, source.id, target.id)

    def finish_copy(self, source: Machine, target: Machine) -> None:
        """Wait until the target serves. A copy that has failed begins again, as in a plan."""
        last_failure = ""

        def find_problem() -> str:
            nonlocal last_failure
            owner = self._read().owner(target.id)
            if owner is not None and owner.serves:
                return ""
            if owner is None or (owner.status == OwnerStatus.FAILED and not owner.is_catching_up):
                last_failure = "" if owner is None else f"; it failed with: {owner.reason}"
                self._stage.store.begin_copy(self.id, source.id, target.id)
            return f"{target} has not finished its copy of shard {self.id}{last_failure}"

        self._stage.wait_until(find_problem)
        self._stage.note(f"{target} finishes the copy")

    def copy(self, source: Machine, target: Machine) -> None:
        self.begin_copy(source, target)
        self.finish_copy(source, target)

    def move(self, source: Machine, target: Machine) -> None:
        self.copy(source, target)
        self._stage.note(f"remove {source} from the owners")
        self._stage.store.remove_owner(self.id, source.id, force=True, reason=_REASON)

    def make_destination(self, machine: Machine) -> Destination:
        """With a current ticket, even if the machine is not an owner."""
        snapshot = self._stage.store.read_consistent()
        return make_destination(snapshot, snapshot.group_of_shard(self.id), snapshot.shard(self.id), machine.id)

    def is_served_by(self, machine: Machine) -> bool:
        """A copy that is known to be damaged does not count."""
        return any(owner.node_id == machine.id for owner in self._read().intact_owners())

    def is_copied_by(self, machine: Machine) -> bool:
        owner = self._read().owner(machine.id)
        return owner is not None and owner.status == OwnerStatus.COPYING

    def serve_only_from(self, machine: Machine) -> None:
        """Set the other owners to failed, as an operator can. They keep their files, and get no writes or reads."""
        self._stage.note(f"force {machine} to be the only owner that serves")
        self._isolate(machine)

    def serve_also_from(self, machine: Machine) -> None:
        """Let a failed owner serve with the points that it has."""
        self._stage.note(f"force {machine} to serve, too, without a copy")
        self._activate(machine)

    def replace_without_a_copy(self, serving: Machine, failed: Machine) -> None:
        """Causes a loss, in one commit, so that neither node can act in between."""
        self._stage.note(f"force {failed} to active without a copy, and remove {serving} from the owners")
        forced: dict[str, Any] = {"shard_id": self.id, "force": True, "reason": _REASON}
        self._stage.store.execute_all(
            [
                SetOwnerStatus(node_id=serving.id, status=OwnerStatus.FAILED, **forced),
                SetOwnerStatus(node_id=failed.id, status=OwnerStatus.ACTIVE, **forced),
                RemoveOwner(node_id=serving.id, **forced),
            ]
        )

    def count_on(self, *owners: Machine) -> None:
        """Wait until these owners serve. Then each must have all acknowledged points."""
        self.wait_until_all_serve(owners)
        for machine in owners:
            self._stage.note(f"count the points on {machine}")
            self._isolate(machine)  # so that a read can only be answered from its files
            self.read_and_compare(machine, f"{machine} serves shard {self.id}, but")

    def _isolate(self, machine: Machine) -> None:
        self._activate(machine)
        for owner in self._read().owners:
            if owner.node_id != machine.id and owner.status != OwnerStatus.FAILED:
                self._stage.store.fail_owner(self.id, owner.node_id, _REASON, force=True)
        self._stage.update_map(machine)

    def _activate(self, machine: Machine) -> None:
        """Reports a copy that has not happened.

        An operator would force the owner to active. But then it would pull, which would repair the difference that the
        scenario needs or looks for.
        """
        shard = self._read()
        owner = shard.owner(machine.id)
        assert owner is not None
        if owner.serves:
            return
        commands: list[Command] = []
        attempt = owner.attempt
        if owner.status != OwnerStatus.COPYING:
            source, *_ = shard.serving_owners()
            commands.append(BeginCopy(shard_id=self.id, source=source.node_id, target=machine.id))
            attempt = shard.last_attempt + 1
        commands.append(FinishCopy(shard_id=self.id, node_id=machine.id, attempt=attempt))
        self._stage.store.execute_all(commands)

    def wait_until_all_serve(self, owners: Sequence[Machine]) -> None:
        """On a busy machine, any owner can answer too late, and must catch up."""

        def find_problem() -> str:
            behind = [machine for machine in owners if not self.is_served_by(machine)]
            return f"{behind[0]} has not caught up at shard {self.id}" if behind else ""

        self._stage.wait_until(find_problem)

    def _read(self) -> Shard:
        return self._stage.store.read_consistent().shard(self.id)


def deletion_path(database: str, statement: str) -> str:
    return f"/query?{urlencode({'db': database, 'q': statement}, quote_via=quote)}"


def _require_absence(text: str, deleted: Iterable[SamplePoint], where: str) -> None:
    found = _parse(text)
    if returned := [str(point) for point in deleted if f"{point.value}i" in found.get(point.key, ())]:
        raise RuleBroken(f"{where} has {pluralize(len(returned), 'deleted point')}", returned)


def _compare(text: str, expected: Collection[SamplePoint], where: str, *, may_lack_points: bool = False) -> None:
    """Raises `RuleBroken` unless the answer of a read has each expected point, with its newest value only."""
    found = _parse(text)
    missing, wrong = [], []
    for point in expected:
        values = found.get(point.key)
        if values is None:
            missing.append(str(point))
        elif others := values - {f"{point.value}i"}:
            wrong.append(f"{point} is returned with the value {min(others)}")
    total = f"of {len(expected):,} acknowledged points"
    if missing and not may_lack_points:
        raise RuleBroken(f"{where} lacks {len(missing):,} {total}", missing)
    if wrong:
        raise RuleBroken(f"{where} has another value for {len(wrong):,} {total}", wrong)


def _list_unexpected(text: str, expected: Iterable[SamplePoint]) -> list[str]:
    keys = _parse(text).keys() - {point.key for point in expected}
    return [f"{key.series} {key.field} {key.time}" for key in sorted(keys)]


def _format(points: Iterable[SamplePoint]) -> str:
    return "".join(f"{point}\n" for point in points)


def _parse(text: str) -> dict[RowKey, set[str]]:
    """The values that a read has returned for each key. A line may have several fields. Raises `RuleBroken`."""
    found: dict[RowKey, set[str]] = {}
    for line in filter(None, text.splitlines()):
        match = _LINE.fullmatch(line)
        if match is None:
            raise RuleBroken(f"a read returned {line[:100]!r} in place of a line such as 'cpu,host=h1 a=5i 1767225600'")
        for pair in match["fields"].split(","):
            field, _, value = pair.partition("=")
            found.setdefault(RowKey(int(match["time"]), match["series"], field), set()).add(value)
    return found
