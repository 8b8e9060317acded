"""Engines with one planted mistake each, and what `EngineTests` must say about it."""

import atexit
import json
import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import repeat
from typing import NamedTuple

from etcdmeta.durable_files import replace_file
from etcdmeta.errors import PointsRefused, ShardDamaged
from tests.engines.append_engine import MAX_BYTES, PART_LINES, AppendEngine, decode, encode, is_intact


class Mistake(NamedTuple):
    engine_class: type
    test: str
    words: str
    """A regular expression for the report."""


MISTAKES = []


def found_by(test, words):
    def register(engine_class):
        MISTAKES.append(Mistake(engine_class, f"test_{test}", words))
        return engine_class

    return register


LISTING = "stored_entries_are_listed"
REPEATS = "entries_may_come_twice_and_in_any_order"
EXPORT = "an_export_is_complete_and_may_be_merged_twice"
MERGE = "a_merge_keeps_what_the_shard_has"
INTERRUPTION = "an_interrupted_merge_can_be_repeated"
KILL = "stored_entries_survive_a_kill"
REFUSAL = "a_refused_entry_harms_no_other"
MISSING = "only_create_creates_a_shard"
SIZES = "sizes_follow_the_data"
DROP = "a_drop_deletes_one_shard"
CUT = "a_cut_file_is_noticed"
LOSS = "a_lost_file_is_noticed"
SALVAGE = "a_salvage_leaves_a_shard_that_works"


# --- Storing


@found_by(LISTING, "lacks 1,000 of 1,000 entries.*has entries that it was not given")
class RoundsTimes(AppendEngine):
    def store(self, shard_id, entries):
        super().store(shard_id, [entry._replace(time=int(float(entry.time)) + 1) for entry in entries])


@found_by(LISTING, r"store\(\) has raised AttributeError")
class NeedsOneThread(AppendEngine):
    local = threading.local()

    def create(self, shard_id):
        self.local.connection = shard_id
        super().create(shard_id)

    def store(self, shard_id, entries):
        super().store(self.local.connection, entries)


@found_by(LISTING, r"store\(\) has returned a generator")
class StoresLazily(AppendEngine):
    def store(self, shard_id, entries):
        yield super().store(shard_id, entries)


@found_by(REPEATS, "twice in one call.*more than once")
class KeepsDuplicates(AppendEngine):
    def load(self, shard_id):
        return self.read_all(shard_id)


@found_by(REPEATS, "before and after a restart.*more than once")
class RemembersDuplicatesInMemory(KeepsDuplicates):
    def __init__(self, folder):
        super().__init__(folder)
        self.seen = set()

    def store(self, shard_id, entries):
        super().store(shard_id, set(entries) - self.seen)
        self.seen.update(entries)


@found_by(REPEATS, "Older entries came after newer ones.*lacks")
class SkipsLateEntries(AppendEngine):
    def store(self, shard_id, entries):
        newest = max((entry.time for entry in self.load(shard_id)), default=0)
        super().store(shard_id, [entry for entry in entries if entry.time >= newest])


@found_by(REPEATS, "same data, but another time or series.*lacks 1 of 3")
class LeavesTheSeriesOutOfItsKey(AppendEngine):
    def load(self, shard_id):
        return list({(entry.time, entry.data): entry for entry in super().load(shard_id)}.values())


@found_by(REPEATS, "same time and series.*The owners differ")
class LetsTheLastArrivalWin(AppendEngine):
    def load(self, shard_id):
        return sorted({(entry.time, entry.series): entry for entry in self.read_all(shard_id)}.values())


# --- Copying


@found_by(EXPORT, "The new shard lacks")
class ExportsOnlyOnePart(AppendEngine):
    def export(self, shard_id):
        yield b"".join(map(encode, self.load(shard_id)[:5000]))


@found_by(EXPORT, "The new shard lacks")
class ResumesExportAfterTheLastTime(AppendEngine):
    def export(self, shard_id):
        last = 0
        while part := [entry for entry in self.load(shard_id) if entry.time > last][:PART_LINES]:
            last = part[-1].time
            yield b"".join(map(encode, part))


@found_by(EXPORT, r"An empty shard was exported.*export\(\) does not end")
class ExportsEmptyPartsForEver(AppendEngine):
    def export(self, shard_id):
        yield from super().export(shard_id)
        yield from repeat(b"")


@found_by(EXPORT, r"export\(\) does not end.* 501 parts")
class RepeatsALargePartForEver(AppendEngine):
    def export(self, shard_id):
        return repeat(bytes(1_000_000))


@found_by(EXPORT, r"A write and a query came between.*export\(\) has raised RuntimeError")
class FailsExportAfterAWrite(AppendEngine):
    def export(self, shard_id):
        end = self.read_end(shard_id)
        for part in super().export(shard_id):
            if self.read_end(shard_id) != end:
                raise RuntimeError("dictionary changed size during iteration")
            yield part


@found_by(EXPORT, r"export\(\) has the type str")
class ExportsText(AppendEngine):
    def export(self, shard_id):
        return map(bytes.decode, super().export(shard_id))


@found_by(EXPORT, "merged twice.*more than once")
class MergesDuplicates(KeepsDuplicates):
    pass


@found_by(EXPORT, "in reverse order.*lacks")
class MergesOnlyNewerParts(AppendEngine):
    def merge(self, shard_id, part):
        if max(map(decode, part.splitlines())) > max(self.load(shard_id), default=()):
            super().merge(shard_id, part)


@found_by(MERGE, "a shard that had newer entries.*lacks 30 of 60")
class MergeReplacesTheShard(AppendEngine):
    def merge(self, shard_id, part):
        self.create(shard_id)
        super().merge(shard_id, part)


@found_by(MERGE, "other entries of the same times.*lacks")
class MergeReplacesARange(AppendEngine):
    def merge(self, shard_id, part):
        sent = list(map(decode, part.splitlines()))
        kept = [entry for entry in self.load(shard_id) if not min(sent) <= entry <= max(sent)]
        self.create(shard_id)
        self.store(shard_id, kept + sent)


@found_by(MERGE, "lacks 30 of 60")
class MergesNothing(AppendEngine):
    def merge(self, shard_id, part):
        pass


# --- Crashes


@found_by(INTERRUPTION, r"when merge\(\) had made change \d+.*lacks 10 of 10")
class RewritesTheShardInPlace(AppendEngine):
    def merge(self, shard_id, part):
        own = b"".join(map(encode, self.load(shard_id)))
        self.write_end(shard_id, 0)
        self.append(shard_id, own + part)


@found_by(INTERRUPTION, r"when merge\(\) had made change \d+.*lacks 10 of 10")
class RewritesInAThreadOfItsOwn(RewritesTheShardInPlace):
    def __init__(self, folder):
        super().__init__(folder)
        self.writer = ThreadPoolExecutor(1)
        self.writer.submit(int).result()

    def merge(self, shard_id, part):
        self.writer.submit(super().merge, shard_id, part).result()


@found_by(INTERRUPTION, "the call was repeated.*lacks 10 of 20")
class NotesAPartBeforeItIsMerged(AppendEngine):
    def merge(self, shard_id, part):
        with suppress(FileExistsError):
            (self.folder / f"{shard_id}.merged{part[:8].decode()}").touch(exist_ok=False)
            super().merge(shard_id, part)


@found_by(INTERRUPTION, r"the call was repeated.*merge\(\) has raised FileExistsError")
class StumblesOverItsTemporaryFile(AppendEngine):
    def merge(self, shard_id, part):
        (self.folder / "incoming").mkdir()
        super().merge(shard_id, part)
        (self.folder / "incoming").rmdir()


@found_by(INTERRUPTION, r"merge\(\) was called. The process was killed after it had returned.*lacks 10 of 20")
class MergesIntoMemory(AppendEngine):
    merged = ()

    def merge(self, shard_id, part):
        self.merged = [*self.merged, *map(decode, part.splitlines())]

    def read_all(self, shard_id):
        return [*super().read_all(shard_id), *self.merged]


@found_by(KILL, r"after store\(\) had returned.*lacks 10 of 10")
class WritesAtExit(AppendEngine):
    waiting = ()

    def store(self, shard_id, entries):
        self.waiting = [*self.waiting, *entries]
        atexit.register(super().store, shard_id, entries)

    def read_all(self, shard_id):
        return [*super().read_all(shard_id), *self.waiting]


@found_by(KILL, r"while store\(\) wrote a file, at its byte 4,096.*raised ShardDamaged")
class TakesATornLineForDamage(AppendEngine):
    def read_end(self, shard_id):
        return self.log(shard_id).stat().st_size


@found_by(KILL, r"while store\(\) wrote a file.*the call was repeated.*raised ShardDamaged")
class AppendsAfterATornLine(AppendEngine):
    def append(self, shard_id, lines):
        with self.log(shard_id).open("ab") as log:
            log.write(lines)
        self.write_end(shard_id, self.log(shard_id).stat().st_size)


@found_by(KILL, r"while store\(\) wrote a file.*the call was repeated.*raised ShardDamaged")
class PrintsMuchAndAppendsAfterATornLine(AppendsAfterATornLine):
    def append(self, shard_id, lines):
        print("x" * 100_000, flush=True)
        super().append(shard_id, lines)


@found_by(KILL, r"After a restart, store\(\) was called.*has raised KeyError")
class FailsAtALargeFirstCall(AppendEngine):
    is_used = False

    def size(self, shard_id):
        self.is_used = shard_id != 0
        return super().size(shard_id)

    def store(self, shard_id, entries):
        if len(entries) > 100 and not self.is_used:
            raise KeyError(shard_id)
        super().store(shard_id, entries)


@found_by(KILL, r"os.write\(\) may have written only a part")
class IgnoresAShortWrite(AppendEngine):
    def append(self, shard_id, lines):
        end = self.read_end(shard_id)
        os.pwrite(os.open(self.log(shard_id), os.O_WRONLY), lines, end)
        self.write_end(shard_id, end + len(lines))


@found_by(KILL, r"As on a full disk.*store\(\) has raised ShardDamaged")
class TakesAFullDiskForDamage(AppendEngine):
    def append(self, shard_id, lines):
        end = self.read_end(shard_id)
        if os.pwrite(os.open(self.log(shard_id), os.O_WRONLY), lines, end) < len(lines):
            raise ShardDamaged("cannot write")
        self.write_end(shard_id, end + len(lines))


@found_by(KILL, r"when create\(\) had made change 1")
class CreatesInTwoSteps(AppendEngine):
    def create(self, shard_id):
        self.log(shard_id).touch()
        self.write_end(shard_id, 0)


@found_by(KILL, r"make_engine\(\) has raised FileExistsError")
class LeavesALockFile(AppendEngine):
    def __init__(self, folder):
        super().__init__(folder)
        (folder / "lock").touch(exist_ok=False)
        atexit.register((folder / "lock").unlink)


# --- Refusals


@found_by(REFUSAL, r"not UTF-8.*store\(\) has raised UnicodeDecodeError")
class FailsOnBadText(AppendEngine):
    def check(self, entries):
        super().check(entries)
        for entry in entries:
            entry.data.decode()


@found_by(REFUSAL, r"no data.*accepted.*does not show it")
class SkipsBadEntries(AppendEngine):
    def store(self, shard_id, entries):
        super().store(shard_id, [entry for entry in entries if entry.data])


@found_by(REFUSAL, "It was refused.*lacks 10 of 10")
class RollsBackTooFar(AppendEngine):
    def store(self, shard_id, entries):
        try:
            super().store(shard_id, entries)
        except PointsRefused:
            self.write_end(shard_id, 0)
            raise


@found_by(REFUSAL, r"It was accepted.*export\(\) has raised")
class AcceptsWhatItCannotExport(AppendEngine):
    def export(self, shard_id):
        json.dumps([entry.data.decode() for entry in self.load(shard_id)])
        return super().export(shard_id)


@found_by(REFUSAL, "All owners must refuse the same entries")
class RefusesByWhatItHas(AppendEngine):
    def store(self, shard_id, entries):
        if len({entry.data[:5] for entry in [*self.load(shard_id), *entries]}) > 1:
            raise PointsRefused("the type differs from that of the stored entries")
        super().store(shard_id, entries)


@found_by(REFUSAL, r"from make_bad_entries\(\).*has not refused it")
class AcceptsTheAuthorsBadEntry(AppendEngine):
    def check(self, entries):
        super().check([entry for entry in entries if len(entry.data) != MAX_BYTES])


# --- Missing shards, sizes and drops


class CreatesOnUse(AppendEngine):
    def open(self, shard_id):
        if not self.log(shard_id).exists():
            self.create(shard_id)
        return shard_id


@found_by(MISSING, r"Then list_entries\(\) was called.*shards\(\) returns \[1, 12\]")
class CreatesInAnswer(CreatesOnUse):
    def answer(self, shard_id, *arguments):
        return super().answer(self.open(shard_id), *arguments)


@found_by(MISSING, r"Then export\(\) was called")
class CreatesInExport(CreatesOnUse):
    def export(self, shard_id):
        yield from super().export(self.open(shard_id))


@found_by(MISSING, r"Then size\(\) was called")
class CreatesInSize(CreatesOnUse):
    def size(self, shard_id):
        return super().size(shard_id and self.open(shard_id))


@found_by(MISSING, r"Then store\(\) was called")
class CreatesInStore(CreatesOnUse):
    def store(self, shard_id, entries):
        super().store(self.open(shard_id), entries)


@found_by(MISSING, "size returns 0 for shard 0")
class GivesAMissingShardNoBytes(AppendEngine):
    def size(self, shard_id):
        return super().size(shard_id) or 0


@found_by(MISSING, r"shards\(\) has raised ValueError")
class TakesTheNodesFilesForShards(AppendEngine):
    def shards(self):
        return [int(file.stem) for file in self.folder.iterdir()]


@found_by(SIZES, "was 4,096, and now is 4,096")
class HasAConstantSize(AppendEngine):
    def size(self, shard_id):
        return None if super().size(shard_id) is None else 4096


@found_by(SIZES, "less than half")
class CountsEntriesAsSize(AppendEngine):
    def size(self, shard_id):
        return super().size(shard_id) and len(self.load(shard_id))


@found_by(SIZES, "more than twice")
class MeasuresTheWholeFolder(AppendEngine):
    def size(self, shard_id):
        return super().size(shard_id) and sum(file.stat().st_size for file in self.folder.iterdir())


@found_by(DROP, r"shards\(\) returns \[\], and not \[12\]")
class DropsByPrefix(AppendEngine):
    def drop(self, shard_id):
        for file in self.folder.glob(f"{shard_id}*"):
            file.unlink()


@found_by(DROP, r"dropped twice.*drop\(\) has raised FileNotFoundError")
class CannotDropAMissingShard(AppendEngine):
    def drop(self, shard_id):
        self.log(shard_id).unlink()


@found_by(DROP, r"drop\(\) has left .* such as 1.end, 1.trash")
class DropsIntoATrashFile(AppendEngine):
    def drop(self, shard_id):
        self.log(shard_id).rename(self.folder / f"{shard_id}.trash")


@found_by(DROP, "files of the node: gate.stored/1")
class DropsTheNodesFiles(AppendEngine):
    def drop(self, shard_id):
        super().drop(shard_id)
        for file in self.folder.rglob(str(shard_id)):
            file.unlink()


# --- Damage


@found_by(CUT, "1.log was cut.*while the engine was stopped.*lacks 1 of 1,000")
class TakesEachCutForACrash(AppendEngine):
    def read_end(self, shard_id):
        return self.log(shard_id).read_bytes().rfind(b"\n") + 1


@found_by(CUT, "lacks 500 of 1,000")
class NoticesOnlyACutLine(TakesATornLineForDamage):
    pass


@found_by(CUT, "was cut from 4,000,000 to .*lacks 1 of 1,000")
class TakesACutForTheEndOfItsRoom(AppendEngine):
    def create(self, shard_id):
        super().create(shard_id)
        os.truncate(self.log(shard_id), 4_000_000)

    def read_end(self, shard_id):
        with self.log(shard_id).open("rb") as log:
            return log.read(100_000).rfind(b"\n") + 1


@found_by(CUT, "while the engine was running")
class ChecksOnlyAtTheFirstUse(TakesEachCutForACrash):
    is_checked = False

    def read_end(self, shard_id):
        if not self.is_checked:
            AppendEngine.read_end(self, shard_id)
            self.is_checked = True
        return super().read_end(shard_id)


@found_by(CUT, r"export\(\) has raised no error.*The new owner lacks")
class ExportsWhatIsLeft(AppendEngine):
    def export(self, shard_id):
        return [b"".join(filter(is_intact, self.log(shard_id).read_bytes().splitlines(keepends=True)))]


@found_by(CUT, r"must raise it, in export\(\)")
class ExportsTheDamage(AppendEngine):
    def export(self, shard_id):
        return [self.log(shard_id).read_bytes()]


@found_by(CUT, r"store\(\) has raised no error.*lacks")
class HidesACutByAWrite(AppendEngine):
    def append(self, shard_id, lines):
        self.write_end(shard_id, self.log(shard_id).read_bytes().rfind(b"\n") + 1)
        super().append(shard_id, lines)


@found_by(CUT, r"merge\(\) has raised no error.*lacks")
class HidesACutByAMerge(AppendEngine):
    def merge(self, shard_id, part):
        HidesACutByAWrite(self.folder).append(shard_id, part)


@found_by(CUT, "could neither start nor heal")
class RefusesToStartWithDamage(AppendEngine):
    def __init__(self, folder):
        super().__init__(folder)
        for shard_id in self.shards():
            self.read_end(shard_id)


@found_by(CUT, r"list_entries\(\) has raised EOFError")
class RaisesItsLibrarysError(AppendEngine):
    def read_end(self, shard_id):
        try:
            return super().read_end(shard_id)
        except ShardDamaged:
            raise EOFError from None


@found_by(CUT, r"while the engine was stopped.*ended in list_entries\(\), with signal 7")
class CrashesOnACut(AppendEngine):
    def read_end(self, shard_id):
        with suppress(ShardDamaged):
            return super().read_end(shard_id)
        return os.kill(os.getpid(), 7)


@found_by(LOSS, r"size\(\) has still returned")
class KeepsSizesInMemory(AppendEngine):
    def __init__(self, folder):
        super().__init__(folder)
        self.sizes = {}

    def append(self, shard_id, lines):
        super().append(shard_id, lines)
        self.sizes[shard_id] = super().size(shard_id)

    def size(self, shard_id):
        return self.sizes.get(shard_id) or super().size(shard_id)


@found_by(LOSS, r"size\(\) has still returned")
class RemembersEachSizeThatItHasMeasured(AppendEngine):
    def __init__(self, folder):
        super().__init__(folder)
        self.sizes = {}

    def size(self, shard_id):
        self.sizes[shard_id] = self.sizes.get(shard_id) or super().size(shard_id)
        return self.sizes[shard_id]


@found_by(LOSS, "the shard was created again.*lacks 10 of 10")
class WritesIntoADeletedFile(AppendEngine):
    def __init__(self, folder):
        super().__init__(folder)
        self.files = {}

    def read_end(self, shard_id):
        return self.log(shard_id).stat().st_size

    def append(self, shard_id, lines):
        os.write(self.files.setdefault(shard_id, os.open(self.log(shard_id), os.O_WRONLY | os.O_APPEND)), lines)


@found_by(LOSS, "1.end was deleted.*lacks 1,000 of 1,000")
class TakesAMissingIndexForAnEmptyShard(AppendEngine):
    def read_end(self, shard_id):
        return super().read_end(shard_id) if (self.folder / f"{shard_id}.end").exists() else 0


@found_by(SALVAGE, r"salvage\(\) was called.*list_entries\(\) has raised ShardDamaged")
class SalvagesNothing(AppendEngine):
    def salvage(self, shard_id):
        pass


@found_by(SALVAGE, "has 0 of 1,000 entries, and its files have shrunk")
class SalvagesByDeleting(AppendEngine):
    def salvage(self, shard_id):
        self.drop(shard_id)


@found_by(SALVAGE, "has 500 of 1,000 entries, and its files have shrunk")
class DeletesTheDamagedHalf(AppendEngine):
    def salvage(self, shard_id):
        lines = self.log(shard_id).read_bytes().splitlines(keepends=True)[:500]
        replace_file(self.log(shard_id), b"".join(lines))
        self.write_end(shard_id, sum(map(len, lines)))


@found_by(SALVAGE, "1.end was .*has 0 of 1,000 entries, and its files have shrunk")
class EmptiesTheLogWithoutItsIndex(AppendEngine):
    def salvage(self, shard_id):
        index = self.folder / f"{shard_id}.end"
        if not index.exists() or not index.read_bytes():
            self.create(shard_id)
        super().salvage(shard_id)


@found_by(SALVAGE, "1.log was cut.*has 0 of 1,000 entries, and its files have shrunk from 30")
class GivesUpAfterALargeCut(AppendEngine):
    def salvage(self, shard_id):
        if self.size(shard_id) < 40_000:
            self.create(shard_id)
        super().salvage(shard_id)


@found_by(SALVAGE, "once more, as after a crash.*its files have shrunk")
class OverwritesWhatItHasMovedAside(AppendEngine):
    def salvage(self, shard_id):
        self.log(shard_id).rename(self.folder / f"{shard_id}.aside")


@found_by(SALVAGE, r"when salvage\(\) had made change 1.*its files have shrunk")
class SalvagesInPlace(AppendEngine):
    def salvage(self, shard_id):
        readable = b"".join(filter(is_intact, self.log(shard_id).read_bytes().splitlines(keepends=True)))
        self.log(shard_id).write_bytes(readable)
        self.write_end(shard_id, len(readable))


@found_by(SALVAGE, r"later dropped.*drop\(\) has left")
class NeverDropsWhatItHasMovedAside(AppendEngine):
    def drop(self, shard_id):
        self.log(shard_id).unlink(missing_ok=True)


@found_by(SALVAGE, "has entries that it was not given")
class SalvagesGarbledEntries(AppendEngine):
    def salvage(self, shard_id):
        super().salvage(shard_id)
        self.store(shard_id, [entry._replace(data=entry.data[:3]) for entry in self.load(shard_id)[-1:]])


@found_by(SALVAGE, "once more, as after a crash.*FileExistsError")
class SalvagesOnlyOnce(AppendEngine):
    def salvage(self, shard_id):
        os.link(self.log(shard_id), self.folder / f"{shard_id}.aside")
        super().salvage(shard_id)


@found_by(SALVAGE, r"when salvage\(\) had made change \d+.*FileExistsError")
class CannotResumeASalvage(AppendEngine):
    def salvage(self, shard_id):
        (self.folder / "work").mkdir()
        super().salvage(shard_id)
        shutil.rmtree(self.folder / "work")


@found_by(SALVAGE, "Shard 12 lacks 10 of 10")
class SalvagesTheNeighbourAway(AppendEngine):
    def salvage(self, shard_id):
        super().salvage(shard_id)
        for other in set(self.shards()) - {shard_id}:
            self.write_end(other, 0)
            replace_file(self.log(other), b"")
