"""Mistakes that ``--plant`` patches into the nodes, to show that the simulation finds them."""

from etcdmeta.agent import datadir
from etcdmeta.node.asking import reading
from etcdmeta.node.storage import base
from etcdmeta.node.storage.calls import StorageCalls
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.digest_file import DigestFile
from etcdmeta.node.storage.saved_digests import ShardDigests
from tests.points_campaign.node import REMOVALS, wrap
from tests.simulation.world.storage import RowsOnDisk


def leave_folders_unsynced():
    for module in (base, datadir):
        wrap(module, "create_folder", lambda _, path, **mode: path.mkdir(exist_ok=True, **mode))


def create_lost_shards_anew():
    wrap(RowsOnDisk, "_find", lambda _, storage, shard_id: storage.rows.setdefault(shard_id, {}))
    wrap(CheckedShard, "_require_rows", lambda *_: None)


def end_the_turn_at_a_hang():
    def start(original, calls, call, work):
        timer = original(calls, call, work)
        timer.hung.add_done_callback(lambda _: calls.end_turn(call))
        return timer

    wrap(StorageCalls, "start", start)


def list_unerased_series():
    def may_query_files(original, shard, question):
        return original(shard, question) or (question.is_listing and not shard.require_tombstones().is_erased)

    wrap(CheckedShard, "may_query_files", may_query_files)


def search_only_one_step():
    wrap(reading, "_split_into_steps", lambda original, *arguments: [next(original(*arguments))])


def search_overlapping_groups_apart():
    def split(_, groups, edge):
        return [[group] for group in sorted(groups, key=lambda group: group.start, reverse=edge == "last")] or [[]]

    wrap(reading, "_split_into_steps", split)


def overlook_writes_during_a_scan():
    def note_change(original, known, indexes):
        scanned = known.scanned
        original(known, [index for index in indexes if index != scanned])

    wrap(ShardDigests, "note_change", note_change)


def remove_digests_only_in_memory():
    wrap(DigestFile, "remove", lambda *_: None)


def erase_without_removing_digests():
    wrap(CheckedShard, "erase", lambda _, shard, rows: shard.form().erase(rows))


def trust_digests_after_an_older_release():
    def load(original, file):
        file._lock.found_note = file._gate.found_note.partition(" ")[0]
        return original(file)

    wrap(DigestFile, "load", load)


def trust_an_older_file_of_digests():
    wrap(DigestFile, "_note_length", lambda _, file: file._gate.keep_note(f"{file._token} 0"))


MISTAKES = {
    # Releases have had the first four.
    "unsynced-folders": leave_folders_unsynced,
    "own-clock": REMOVALS["cluster-time"],
    "no-checksums": REMOVALS["checksums"],
    "lost-is-empty": create_lost_shards_anew,
    "no-mark": REMOVALS["mark"],
    "old-tokens": REMOVALS["floor"],
    "no-tombstones": REMOVALS["copy-tombstones"],
    "early-turn": end_the_turn_at_a_hang,
    "unerased-list": list_unerased_series,
    "short-search": search_only_one_step,
    "no-overlap": search_overlapping_groups_apart,
    "write-in-scan": overlook_writes_during_a_scan,
    "kept-on-disk": remove_digests_only_in_memory,
    "erased-digest": erase_without_removing_digests,
    "older-release": trust_digests_after_an_older_release,
    "older-digests": trust_an_older_file_of_digests,
}
