"""`Trial`: the folder, the engine and the entries of one test, and the steps that all checks share."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import count, islice
from pathlib import Path
from typing import NamedTuple, Protocol

from etcdmeta.shard_server.engine import Entry
from etcdmeta.shard_server.entries import find_broken_rule
from etcdmeta.testing.engines import files
from etcdmeta.testing.engines.findings import Finding, SetupProblem
from etcdmeta.testing.engines.kills import Kill, KillAfterChange, KillInWrite
from etcdmeta.testing.engines.process import EngineProcess

SHARD = 1
NEIGHBOUR = 12
"""Its id begins like that of `SHARD`, so a careless pattern matches the files of both."""

FEW = 10
MANY = 1000
MAX_ENTRIES = 64_000
"""A check that needs a large shard stops here, so that it ends in seconds."""

_FIRST_TIME = 1_767_225_600 * 10**9
_TIME_STEP = 1_000_000_007
_SERIES = 7
"""Each time has one entry for each series. No round size of a part is a multiple of 7, so parts end within a time."""
_LEAST_SHRINKING = 4
_SHOWN_CHARACTERS = 120


class _EntryMaker(Protocol):
    def make_entry(self, time: int, series: str, number: int) -> Entry: ...


class KillSeries(NamedTuple):
    """Points at which to kill a call, from early to late, and how many entries the call should have."""

    kills: Iterator[Kill]
    entries: int


def list_kill_series() -> list[KillSeries]:
    return [KillSeries(KillAfterChange.series(), FEW), KillSeries(KillInWrite.series(), MANY)]


class Trial:
    """``situation``: what has happened to the engine. A check keeps it current, and a failure shows it."""

    def __init__(self, tests: _EntryMaker, parent: Path) -> None:
        self.folder = parent.absolute() / "shards"
        self.engine = EngineProcess(tests, self.folder)
        self.situation = ""
        self._tests = tests
        self._image = parent / "image"
        self._numbers = count()
        self._made: set[Entry] = set()

    # --- Entries

    def make_entries(self, amount: int) -> list[Entry]:
        """Returns new entries, in the order of their times. No two of a trial have the same time and series."""
        return [
            self._make_entry(_FIRST_TIME + number // _SERIES * _TIME_STEP, f"host-{number % _SERIES}", number)
            for number in islice(self._numbers, amount)
        ]

    def make_with_other_data(self, entry: Entry) -> Entry:
        """Returns an entry with the same time and series, and other data."""
        return self._make_entry(entry.time, entry.series, next(self._numbers))

    def make_with_equal_data(self) -> list[Entry]:
        """Returns entries with the same number, which differ from the first only in their time or their series."""
        number, time = next(self._numbers), _FIRST_TIME - 2 * _TIME_STEP
        return [
            self._make_entry(time, "host-0", number),
            self._make_entry(time + _TIME_STEP, "host-0", number),
            self._make_entry(time, "host-1", number),
        ]

    def _make_entry(self, time: int, series: str, number: int) -> Entry:
        entry = self._tests.make_entry(time, series, number)
        if rule := find_broken_rule([entry]):
            raise SetupProblem(f"make_entry() has returned an invalid entry: {rule}.")
        if entry in self._made:
            raise SetupProblem(f"make_entry() has returned {show(entry)} twice. It must use all three arguments.")
        self._made.add(entry)
        return entry

    # --- Beginnings. Each replaces the folder and the process.

    def start_without_shards(self) -> None:
        self.engine.kill()
        files.make_node_folder(self.folder)
        self.engine.start()

    def start_with(self, entries: Sequence[Entry]) -> None:
        """Leaves an engine whose `SHARD` has these entries."""
        self.start_without_shards()
        self.engine.create(SHARD)
        self.engine.store(SHARD, entries)

    def start_with_neighbour(self, entries: Sequence[Entry]) -> dict[str, int]:
        """Leaves an engine that has only `NEIGHBOUR`. Returns the lengths of its files."""
        self.start_without_shards()
        self.engine.create(NEIGHBOUR)
        self.engine.store(NEIGHBOUR, entries)
        return files.find_lengths(self.folder)

    def make_export(self, entries: Sequence[Entry]) -> list[bytes]:
        """Returns the parts that another node would send, if its `SHARD` had these entries."""
        self.start_with(entries)
        return list(self.engine.export(SHARD))

    def list_copy(self, parts: Sequence[bytes]) -> list[Entry]:
        """Returns the entries that a new owner has after it has merged these parts."""
        self.start_with([])
        self.engine.merge(SHARD, parts)
        return self.engine.list_entries(SHARD)

    def save_image(self) -> None:
        """Kills the engine, and remembers its files."""
        self.engine.kill()
        files.copy_folder(self.folder, self._image)

    def put_back_image(self) -> None:
        """Leaves the engine stopped."""
        self.engine.kill()
        files.copy_folder(self._image, self.folder)

    # --- Kills

    def kill_everywhere(self, method: str, call: Callable[[], None], kills: Iterator[Kill]) -> Iterator[bool]:
        """Makes the call once for each point, always on the present files, until it returns before the point.

        After each time, it starts the engine again, and yields whether the call has returned.
        """
        before = self.situation
        self.save_image()
        for kill in kills:
            self.situation = f"{before} {kill.describe_call(method)}"
            self.put_back_image()
            has_returned = self._call_until(kill, call)
            if has_returned:
                self.situation += " The process was killed after it had returned."
            else:
                self.situation = f"{before} {kill.describe_kill(method)}"
            self.engine.start()
            yield has_returned
            if has_returned:
                return
        # The call may have failed for a reason of its own, which looked like the kill.
        self.situation = f"{before} After a restart, {method}() was called."
        self.put_back_image()
        self.engine.start()
        call()

    def _call_until(self, kill: Kill, call: Callable[[], None]) -> bool:
        try:
            self.engine.start(kill)
            call()
        except Finding as finding:
            if not kill.explains(finding):
                raise
            return False
        return True

    # --- Expectations

    def expect(self, required: Sequence[Entry], *, optional: Sequence[Entry] = (), shard_id: int = SHARD) -> None:
        compare(f"Shard {shard_id}", self.engine.list_entries(shard_id), required, optional)

    def expect_shards(self, *ids: int) -> None:
        if (listed := self.engine.shards()) != set(ids):
            raise Finding(f"shards() returns {sorted(listed)}, and not {sorted(ids)}.")
        for shard_id in (SHARD, NEIGHBOUR):
            size = self.engine.size(shard_id)
            if (size is not None) != (shard_id in ids):
                state = "exists" if shard_id in ids else "should not exist"
                raise Finding(f"size() returns {size} for shard {shard_id}, which {state}.")

    def drop_and_expect_room(self, earlier_files: Collection[str]) -> None:
        """``earlier_files`` were there without `SHARD`. They need not shrink, because all shards may share them."""
        before = files.measure_usage(self.folder, leave_out=earlier_files).least
        self.engine.drop(SHARD)
        after = files.measure_usage(self.folder, leave_out=earlier_files).least
        if after > before / _LEAST_SHRINKING:
            left = ", ".join(sorted(files.find_lengths(self.folder).keys() - set(earlier_files))[:3])
            raise Finding(f"drop() has left {after:,} of the shard's {before:,} bytes, in files such as {left}.")

    def expect_node_files(self) -> None:
        if changed := files.find_changed_node_files(self.folder):
            raise Finding(f"The engine has changed or deleted files of the node: {', '.join(changed)}.")


def compare(subject: str, found: Sequence[Entry], required: Sequence[Entry], optional: Sequence[Entry] = ()) -> None:
    """Requires that each required entry is found once, each optional one at most once, and nothing else."""
    counts = Counter(found)
    missing = [entry for entry in required if entry not in counts]
    unknown = sorted(counts.keys() - {*required, *optional})
    repeated = [entry for entry, times in counts.items() if times > 1]
    sentences = []
    if missing:
        sentences.append(f"lacks {len(missing):,} of {len(required):,} entries, such as {show(missing[0])}")
    if unknown:
        sentences.append(f"has entries that it was not given, such as {show(unknown[0])}")
    if repeated:
        sentences.append(f"has entries more than once, such as {show(repeated[0])}")
    if sentences:
        raise Finding(f"{subject} {'. It '.join(sentences)}.")


def show(value: object) -> str:
    text = repr(value)
    return text if len(text) <= _SHOWN_CHARACTERS else f"{text[:_SHOWN_CHARACTERS]}…"
