"""The size of a shard, and whether compaction may still lower it. Both follow from the list, and change nothing."""

from __future__ import annotations

import os
from operator import attrgetter

from etcdmeta.agent.disk_space import measure_file
from etcdmeta.reference.parquet.block_building import choose_mergeable
from etcdmeta.reference.parquet.block_plans import propose_merges
from etcdmeta.reference.parquet.compaction import find_spare_files, is_large
from etcdmeta.reference.parquet.file_list import JOURNAL_NAME, LIST_NAME, FileList, measure_space
from etcdmeta.reference.parquet.overwritten import Finding
from etcdmeta.reference.parquet.stored_list import StoredList

QUIET_WASTE = 0.03
"""The share of a quiet shard that each of three things may take: spare small files, overwritten rows, and unexamined
ones. It also bounds the work: at most the whole shard is rewritten or read for this share."""
_SETTLED_WASTE = 3 * QUIET_WASTE


def measure_shard(stored: StoredList) -> int:
    """Returns the space of the list, and of the files that it names. One that is replaced meanwhile still counts."""
    lengths = {file.name: file.disk_bytes for file in stored.listed.files}
    lengths |= dict.fromkeys([LIST_NAME, JOURNAL_NAME, *stored.listed.indexes], 0)
    total, prefix = 0, f"{stored.path}/"
    for name, length in lengths.items():
        try:
            total += measure_file(os.stat(prefix + name))
        except FileNotFoundError:
            total += length
    return total


def is_settled(listed: FileList, finding: Finding, file_bytes: int) -> bool:
    """Returns whether the work that a pause brings can free less than a tenth of the shard.

    Files that are merged may shrink to almost nothing, because each repeats the keys of its series.
    """
    if listed.is_empty:
        return True
    shrinking = {file for file in listed.loose if is_large(file, file_bytes)}
    shrinking.update(find_spare_files(listed, file_bytes))
    blocks = listed.list_as_blocks()
    for merge in propose_merges(choose_mergeable(blocks, listed, file_bytes, is_quiet=True), file_bytes, is_quiet=True):
        largest = max(merge.inputs, key=attrgetter("memory_bytes"))
        shrinking.update(file for block in merge.inputs if block is not largest for file in block.files)
    share = measure_space(shrinking) / measure_space(blocks)
    return share <= _SETTLED_WASTE and share + sum(finding.estimate_shares(listed)) <= _SETTLED_WASTE
