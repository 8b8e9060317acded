"""Nodes that each make one plausible mistake, with the rule that ``etcdmeta node test`` must name for it."""

import json
import threading
from contextlib import contextmanager, nullcontext, suppress
from fnmatch import fnmatchcase
from typing import NamedTuple
from urllib.parse import unquote

from tests.foreign.checked_node import CheckedNode
from tests.foreign.deleting_node import DeletingNode, without_tombstones
from tests.foreign.doubting_node import DoubtingNode
from tests.foreign.listing_node import ListingNode, within
from tests.foreign.node import Node, Refusal, ask, decode_pages, keep_newest
from tests.foreign.selecting_node import SelectingNode


def without_gate(ticket):
    return nullcontext(int(ticket.split(".")[3]))


class CopyReplaces(Node):
    def copy(self, task, cancelled):
        rows = decode_pages(self.fetch(task.copy))
        with self.disk:
            self.replace_file(f"{task.copy.shard_id}.shard", rows)


class CopyIgnoresTicket(Node):
    """Its source learns only the id of the shard."""

    def gate(self, use, ticket):
        return without_gate(ticket) if use == "export" else super().gate(use, ticket)


class ExportIsRead(Node):
    def gate(self, use, ticket):
        return super().gate("read" if use == "export" else use, ticket)


class WriteNeverEntersGate(Node):
    def gate(self, use, ticket):
        admission = super().gate(use, ticket)
        return without_gate(ticket) if use == "write" else admission


class TokenIsNotChecked(Node):
    def check_owner(self, use, shard_id, token):
        super().check_owner(use, shard_id, 2**64 if use == "write" else token)


class FloorIsNotDurable(Node):
    def store_floor(self, floor):
        if not (self.folder / "floor").exists():
            super().store_floor(floor)
        self.floor = floor


class CopyIsEmpty(Node):
    def copy(self, task, cancelled):
        self.fetch(task.copy)


class MarkAcknowledges(Node):
    marks = threading.local()

    def write_shard(self, *arguments):
        self.marks.was_made = False
        return super().write_shard(*arguments) or self.marks.was_made

    def mark(self, *arguments):
        super().mark(*arguments)
        self.marks.was_made = True


class LastArrivalWins(Node):
    def merge(self, shard_id, rows):
        with self.disk:
            by_key = {
                (at, series, field): [at, series, field, *rest]
                for at, series, field, *rest in self.rows(shard_id) + rows
            }
            self.replace_file(f"{shard_id}.shard", sorted(by_key.values()))


class DeletesWhatTheMapLacks(Node):
    def watch_tasks(self):
        """It tidies up when it starts."""
        for shard_id in set(self.shards()) - self.map.shards.keys():
            (self.folder / f"{shard_id}.shard").unlink()
        super().watch_tasks()


class StoresOnlyInMemory(Node):
    def __init__(self, *arguments, **options):
        self.buffers = {}
        super().__init__(*arguments, **options)

    def rows(self, shard_id):
        return self.buffers.get(f"{shard_id}.shard", [])

    def replace_file(self, name, value):
        if name == "floor":
            super().replace_file(name, value)
        else:
            self.buffers[name] = json.loads(json.dumps(value))


class SkipsCopyingOwners(Node):
    def write_set(self, shard):
        return [owner for owner in shard.owners if owner.serves]


class IgnoresSilentOwners(MarkAcknowledges):
    def mark(self, *arguments):
        self.marks.was_made = True


class ReadsByItsOwnMap(Node):
    def read(self, database, **_):
        if not self.map.default_groups(database)[1]:
            self.call_and_wait("CurrentVersion")
        return self.read_database(self.map, database)


class ReadsOnlyItsOwnFiles(Node):
    def read(self, database, **_):
        self.call_and_wait("CurrentVersion")
        groups = self.map.default_groups(database)[1]
        return [row for group in groups for shard in group.shards for row in self.rows(shard.id)]


class ReadSkipsSilentShards(Node):
    def read(self, database, **_):
        self.call_and_wait("CurrentVersion")
        rows = []
        for group in self.map.default_groups(database)[1]:
            for shard in group.shards:
                with suppress(Refusal):
                    rows += self.read_shard(self.map, group, shard)
        return rows


class CopyIgnoresFailure(Node):
    def copy(self, task, cancelled):
        with suppress(OSError):
            super().copy(task, cancelled)


class IgnoresRefusals(Node):
    """It takes a refusal for a success if it has stored the points itself."""

    def send(self, used, group, shard, owner, rows):
        is_owner = any(other.node_id == self.id for other in shard.owners)
        with suppress(Refusal) if is_owner and owner.node_id != self.id else nullcontext():
            super().send(used, group, shard, owner, rows)


class KeyLacksTheField(Node):
    def merge(self, shard_id, rows):
        with self.disk:
            by_key = {(at, series): [at, series, *rest] for at, series, *rest in self.rows(shard_id) + rows}
            self.replace_file(f"{shard_id}.shard", sorted(by_key.values()))


class SelectsByPrefix(SelectingNode):
    def matches(self, text, wanted):
        return text.startswith(tuple(wanted))


class SelectsByPattern(SelectingNode):
    def matches(self, text, wanted):
        return any(fnmatchcase(text, pattern) for pattern in wanted)


class DecodesSelectionTwice(SelectingNode):
    def matches(self, text, wanted):
        return text in map(unquote, wanted)


class ReadIgnoresDoubts(DoubtingNode):
    def check_doubt(self, use, shard_id, token, revision):
        if use != "read":
            super().check_doubt(use, shard_id, token, revision)


class SharesOnlyMissingKeys(CheckedNode):
    """It does not compare versions."""

    def send_rows(self, share, rows):
        theirs = [row for owner in share.compare_with for row in decode_pages(ask(owner.host, "read", owner.ticket))]
        keys = {(at, series, field) for at, series, field, *_ in theirs}
        super().send_rows(share, [row for row in rows if tuple(row[:3]) not in keys])


class SharesOnlyWhileItServes(CheckedNode):
    def share(self, task, cancelled):
        owners = self.map.shards[task.share.shard_id].owners
        serves = any(owner.node_id == self.id and owner.serves for owner in owners)
        return super().share(task, cancelled) if serves else []


class WriteCreatesTheFileAgain(CheckedNode):
    """It notices a missing file only when it reads."""

    def merge(self, shard_id, rows):
        with self.disk:
            valid, _ = self.check_file(shard_id)
            self.write_rows(shard_id, keep_newest(valid + rows))


class ChecksumIsNotChecked(CheckedNode):
    def decode_line(self, line):
        with suppress(ValueError):
            return json.loads(line.partition(b" ")[2])
        return None


class ExportSkipsDamage(CheckedNode):
    """It exports the valid rows, as if they were all."""

    request = threading.local()

    @contextmanager
    def gate(self, use, ticket):
        self.request.use = use
        with super().gate(use, ticket) as shard_id:
            yield shard_id

    def rows(self, shard_id):
        if getattr(self.request, "use", None) != "export":
            return super().rows(shard_id)
        valid, _ = self.check_file(shard_id)
        return valid


class CopyLacksTombstones(DeletingNode):
    def copy(self, task, cancelled):
        self.merge(task.copy.shard_id, without_tombstones(decode_pages(self.fetch(task.copy))))


class TombstoneAlwaysWins(DeletingNode):
    def choose_version(self, deleted_version):
        return 2**63 - 1


class DeletesByPrefix(SelectsByPrefix, DeletingNode):
    pass


class ListKeepsDeletedSeries(ListingNode):
    def listed_rows(self, shard_id, start, end):
        return within(self.rows(shard_id), start, end)


class ListExcludesItsStart(ListingNode):
    def listed_rows(self, shard_id, start, end):
        return super().listed_rows(shard_id, start + 1, end)


class ListNeverEntersGate(ListingNode):
    def admit_list(self, ticket):
        return without_gate(ticket)


class ListsByPrefix(SelectsByPrefix, ListingNode):
    pass


class SearchIgnoresTruncation(ListingNode):
    """It stops at the first group that has a selected row."""

    def search(self, database, edge, selection):
        self.call_and_wait("CurrentVersion")
        _, groups = self.map.default_groups(database)
        for group in sorted(groups, key=lambda group: group.start, reverse=edge == "last"):
            rows = [row for shard in group.shards for row in self.read_shard(self.map, group, shard)]
            if selected := [row for row in without_tombstones(rows) if self.is_selected(row, selection)]:
                return selected
        return []


class Mistake(NamedTuple):
    node: type
    rule: str


MISTAKES = {
    "copy-replaces": Mistake(CopyReplaces, "merge"),
    "copy-ignores-ticket": Mistake(CopyIgnoresTicket, "export"),
    "export-is-read": Mistake(ExportIsRead, "floor"),
    "write-never-enters-gate": Mistake(WriteNeverEntersGate, "token"),
    "token-is-not-checked": Mistake(TokenIsNotChecked, "token"),
    "floor-is-not-durable": Mistake(FloorIsNotDurable, "floor"),
    "copy-is-empty": Mistake(CopyIsEmpty, "copy"),
    "mark-acknowledges": Mistake(MarkAcknowledges, "mark"),
    "last-arrival-wins": Mistake(LastArrivalWins, "versions"),
    "deletes-what-the-map-lacks": Mistake(DeletesWhatTheMapLacks, "files"),
    "read-skips-silent-shards": Mistake(ReadSkipsSilentShards, "partial-read"),
    "copy-ignores-failure": Mistake(CopyIgnoresFailure, "failed-copy"),
    "ignores-refusals": Mistake(IgnoresRefusals, "refusal"),
    "key-lacks-the-field": Mistake(KeyLacksTheField, "storage"),
    "stores-only-in-memory": Mistake(StoresOnlyInMemory, "durability"),
    "skips-copying-owners": Mistake(SkipsCopyingOwners, "write-to-all"),
    "ignores-silent-owners": Mistake(IgnoresSilentOwners, "catch-up"),
    "reads-by-its-own-map": Mistake(ReadsByItsOwnMap, "read"),
    "reads-only-its-own-files": Mistake(ReadsOnlyItsOwnFiles, "routing"),
    "selects-by-prefix": Mistake(SelectsByPrefix, "selection"),
    "selects-by-pattern": Mistake(SelectsByPattern, "selection"),
    "decodes-selection-twice": Mistake(DecodesSelectionTwice, "selection"),
    "copy-lacks-tombstones": Mistake(CopyLacksTombstones, "deletion"),
    "tombstone-always-wins": Mistake(TombstoneAlwaysWins, "deletion"),
    "deletes-by-prefix": Mistake(DeletesByPrefix, "deletion"),
    "list-keeps-deleted-series": Mistake(ListKeepsDeletedSeries, "listing"),
    "list-excludes-its-start": Mistake(ListExcludesItsStart, "listing"),
    "list-never-enters-gate": Mistake(ListNeverEntersGate, "listing"),
    "lists-by-prefix": Mistake(ListsByPrefix, "listing"),
    "search-ignores-truncation": Mistake(SearchIgnoresTruncation, "last-value"),
    "read-ignores-doubts": Mistake(ReadIgnoresDoubts, "pull"),
    "shares-only-missing-keys": Mistake(SharesOnlyMissingKeys, "verify"),
    "shares-only-while-it-serves": Mistake(SharesOnlyWhileItServes, "hand-over"),
    "write-creates-the-file-again": Mistake(WriteCreatesTheFileAgain, "damage"),
    "checksum-is-not-checked": Mistake(ChecksumIsNotChecked, "damage"),
    "export-skips-damage": Mistake(ExportSkipsDamage, "spread"),
}
