"""Checks a storage's list of whole files before a copy or a push relies on it."""

from __future__ import annotations

import logging
import reprlib
from collections.abc import Iterable, Mapping
from contextlib import suppress

from etcdmeta.errors import ShardUnavailable
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.data.rows import FIRST_KEY, key_before
from etcdmeta.node.data.whole_files import FileGaps, WholeFile, WholeFiles, count_bytes, is_tiny
from etcdmeta.node.storage.abilities import StorageAbilities
from etcdmeta.node.storage.checked import CheckedShard

log = logging.getLogger("etcdmeta.node")


def list_valid_files(shard: CheckedShard) -> WholeFiles | None:
    """Like `CheckedShard.list_whole_files`. Raises `ShardUnavailable` for a mistake of the storage's author."""
    listed = shard.list_whole_files()
    if listed is not None and (mistake := _find_mistake(shard.catalog.abilities, listed)):
        raise _blame_author(shard, mistake)
    return listed


def list_valid_gaps(shard: CheckedShard) -> FileGaps:
    """Like `list_valid_files`, for the gaps of the files that were listed in this turn."""
    gaps = shard.list_whole_file_gaps()
    if mistake := _find_mistake_in_gaps(gaps):
        raise _blame_author(shard, f"list_whole_file_gaps() has returned {mistake}")
    return gaps


def list_all_rows_as_files(shard: CheckedShard) -> WholeFiles | None:
    """Like `list_valid_files`, but also returns None for a tiny shard, and if the files evidently lack rows.

    Nothing else would notice rows that a storage keeps in a log or in memory. These are usually its newest ones.
    """
    listed = list_valid_files(shard)
    if listed is None or is_tiny(count_bytes(listed.files)):
        return None
    start = min(file.first_time for file in listed.files)
    end = min(max(file.last_time for file in listed.files) + 1, MAX_TIME)
    if shard.scan(FIRST_KEY, start, 1) or shard.scan(key_before(end), MAX_TIME, 1):
        log.warning("shard %d has rows outside of the times of list_whole_files(), so its files are not used", shard.id)
        return None
    return listed


def _blame_author(shard: CheckedShard, mistake: str) -> ShardUnavailable:
    return ShardUnavailable(mistake, value=shard.id, remedy="see `etcdmeta help api ColumnStorage`")


def _find_mistake_in_gaps(gaps: object) -> str:
    if not isinstance(gaps, Mapping):
        return f"a {type(gaps).__name__} instead of a dict"
    for file, pairs in gaps.items():
        if not isinstance(file, WholeFile):
            return f"a {type(file).__name__} as a key instead of a WholeFile"
        with suppress(TypeError, ValueError):
            if all(file.first_time < start <= end <= file.last_time for start, end in pairs):
                continue
        rule = f"{file.first_time} < start <= end <= {file.last_time}"
        return f"{reprlib.repr(pairs)} for the file {file.name!r} instead of a list of pairs with {rule}"
    return ""


def _find_mistake(abilities: StorageAbilities, listed: object) -> str:
    if abilities.missing_for_files:
        return f"the storage has list_whole_files(), but lacks {abilities.missing_for_files}()"
    if not isinstance(listed, WholeFiles):
        return f"list_whole_files() has returned a {type(listed).__name__} instead of WholeFiles"
    files: Iterable[object] = listed.files
    for file in files:
        if not isinstance(file, WholeFile) or not isinstance(file.checksum, bytes):
            return "list_whole_files() must list each file as a WholeFile, with bytes as its checksum"
        if file.first_time > file.last_time:
            return "list_whole_files() has listed a file whose first_time is after its last_time"
    return ""
