"""`StorageAbilities`: which optional parts a storage has, and what a node goes without if it lacks them."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from dataclasses import dataclass

from etcdmeta.node.storage.base import AnyStorage, BaseStorage, ColumnStorage, ShardStorage

log = logging.getLogger("etcdmeta.node")

_DECLARATION = "files_hold_rows"
_BASES = (BaseStorage, ColumnStorage, ShardStorage)
_FURTHER_FILE_METHODS = ("check_whole_file", "read_whole_file", "adopt_whole_file")


@dataclass(frozen=True, slots=True, kw_only=True)
class StorageAbilities:
    """The optional methods that a storage has. Other code asks this class, and does not inspect the storage.

    - ``lists_files``: the node may ask for whole files. ``missing_for_files``: a further method that those need.
    - ``doubted_override``: see `find_doubted_override`.
    - ``missing_for_deletions``: a method without which deleted values would stay in the storage's files.

    Each of these names is empty if there is no such method.
    """

    measures: bool
    selects: bool
    answers_queries: bool
    compacts: bool
    drops_set_aside: bool
    lists_files: bool
    missing_for_files: str
    doubted_override: str
    missing_for_deletions: str


def find_abilities(storage: AnyStorage) -> StorageAbilities:
    """Calls no method of the storage."""

    def has(name: str) -> bool:
        """A class from before a method was added may use its name for something else."""
        method = getattr(type(storage), name, None)
        return callable(method) and all(method is not getattr(base, name, None) for base in _BASES)

    is_columns = isinstance(storage, ColumnStorage)
    missing_for_deletions = ""
    if not has("erase_rows"):
        missing_for_deletions = "erase_rows"
    elif has("set_aside") and not has("drop_set_aside"):
        missing_for_deletions = "drop_set_aside"
    # A subclass with a list of its own decides by itself whether its files hold its rows.
    may_trust_list = files_hold_rows(storage, "merge", "scan") or bool(
        find_doubted_override(storage, "list_whole_files")
    )
    return StorageAbilities(
        measures=has("shard_bytes"),
        selects=has("scan_selected"),
        answers_queries=has("answer_query"),
        compacts=is_columns and has("take_compaction_step"),
        drops_set_aside=has("drop_set_aside"),
        lists_files=is_columns and has("list_whole_files") and may_trust_list,
        missing_for_files=next((name for name in _FURTHER_FILE_METHODS if not has(name)), ""),
        doubted_override=find_doubted_override(storage, "scan", "merge"),
        missing_for_deletions=missing_for_deletions,
    )


def files_hold_rows(storage: AnyStorage, *methods: str) -> bool:
    """Whether the storage's files may be used in place of these methods. See `ColumnStorage.files_hold_rows`."""
    is_denied = any(vars(each).get(_DECLARATION) is False for each in _list_unvouched_classes(storage))
    return (
        bool(getattr(storage, _DECLARATION, False)) and not is_denied and not find_doubted_override(storage, *methods)
    )


def find_doubted_override(storage: AnyStorage, *methods: str) -> str:
    """Returns the first of the methods that a class overrides without declaring ``files_hold_rows``, if any."""
    classes = _list_unvouched_classes(storage)
    return next((name for name in methods if any(name in vars(each) for each in classes)), "")


def _list_unvouched_classes(storage: AnyStorage) -> list[type]:
    """Returns the storage's classes that no ``files_hold_rows = True`` covers. Such a class might encrypt values.

    The declaration of a storage class covers its bases. That of a mixin covers all classes after it.
    The list is empty if no class has the declaration, or if the object itself has it.
    """
    if not isinstance(storage, ColumnStorage) or not storage.files_hold_rows or _DECLARATION in vars(storage):
        return []
    order = type(storage).__mro__
    classes, vouched = order[: order.index(ColumnStorage)], set[type]()
    for place, each in enumerate(classes):
        if vars(each).get(_DECLARATION):
            vouched.update(each.__mro__ if issubclass(each, ColumnStorage) else classes[place:])
    return [each for each in classes if each not in vouched] if vouched else []


def log_missing_abilities(storage: AnyStorage) -> None:
    """Says what the node goes without. Only a loss that the author may not have meant is a warning."""
    abilities, name = find_abilities(storage), type(storage).__name__
    if abilities.doubted_override:
        log.warning(
            "the storage %s overrides %s(), so its shards %s copied and verified row by row, which is far slower%s; "
            "if its files still hold exactly its rows, set files_hold_rows = True in that class, and otherwise False",
            name,
            abilities.doubted_override,
            "may be" if abilities.lists_files else "are",
            ", as are its queries" if abilities.doubted_override == "scan" else "",
        )
    if missing := list(_list_missing(storage, abilities)):
        log.info("the storage %s goes without %s; see `etcdmeta help storage`", name, ", ".join(missing))


def _list_missing(storage: AnyStorage, abilities: StorageAbilities) -> Iterator[str]:
    if not isinstance(storage, ColumnStorage):
        yield "copies of whole files (it is not a ColumnStorage)"
    elif not files_hold_rows(storage):
        yield "copies of whole files (files_hold_rows is False)"
    elif abilities.lists_files and abilities.missing_for_files:
        yield f"copies of whole files (it lacks {abilities.missing_for_files})"
    elif not (abilities.lists_files or abilities.doubted_override):
        yield "copies of whole files (it lacks list_whole_files)"
    if not abilities.measures:
        yield "sizes (it lacks shard_bytes)"
    if abilities.missing_for_deletions:
        yield f"deletions (it lacks {abilities.missing_for_deletions})"
    if not abilities.selects:
        yield "quick selections (it lacks scan_selected)"
    if not abilities.answers_queries:
        yield "queries (it lacks answer_query)"
