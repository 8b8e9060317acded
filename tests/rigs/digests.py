"""Lets nodes save the digests of a few rows at once, and reads what they have saved."""

from etcdmeta.node.data.windows import EMPTY_DIGEST
from etcdmeta.node.storage.digest_file import DIGEST_FILE_NAME, _parse_entry
from etcdmeta.node.storage.saved_digests import ShardDigests
from tests.rigs.waiting import wait_until

QUIET_SECONDS = 0.05
MIN_SHARD_BYTES = "etcdmeta.node.repair.digest_saving.MIN_SHARD_BYTES"
"""Patch it to 0."""


def count_saved_windows(folder, shard_id):
    """Returns how many windows with rows have a digest in the file of a storage's folder."""
    try:
        _, *lines, _unfinished = (folder / DIGEST_FILE_NAME).read_bytes().split(b"\n")
    except (OSError, ValueError):
        return 0
    known = None
    for entry in (_parse_entry(line.partition(b" ")[-1]) for line in lines):
        if entry.shard_id == shard_id:
            known = known or ShardDigests(entry.windows)
            known.apply(entry)
    digests = known.list_all().digests if known else ()
    return sum(digest not in (None, EMPTY_DIGEST) for digest in digests)


def wait_for_digests(folders, shard_id, windows):
    def count():
        return [count_saved_windows(folder, shard_id) for folder in folders]

    wait_until(lambda: set(count()) == {windows}, lambda: f"{count()} of {windows} windows have digests")
