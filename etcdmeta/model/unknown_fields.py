"""Keeps what an older pydantic model does not know of a JSON value, while that model changes the value.

This is a three-way merge of the stored JSON, what the model writes before the change, and what it writes afterwards.
A part that the change has left alone stays as it is stored. A changed object keeps its unknown fields, wherever it is
moved or copied. A new object gets those of the one that it replaces, if their ids or else their names agree.
"""

from __future__ import annotations

import logging
from collections import Counter, defaultdict
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from pydantic import BaseModel, ValidationError

from etcdmeta.errors import InvalidInput
from etcdmeta.model.json_parts import NOT_STORED, Part, note_stored, split_model
from etcdmeta.model.json_values import check_reads_back, dump_model, format_json, is_same_json, parse_model, spell_json
from etcdmeta.model.list_origins import find_changed_origins, find_origins_by_id, select_id_and_name

log = logging.getLogger("etcdmeta.records")

_NEW_OBJECT = "whether a new object gets the unknown fields of a removed one (change the object, or use model_copy)"
_EQUAL_ITEMS = "which of several items was removed that the model reads as equal"
_DROPPED_ITEMS = "that a changed list no longer needs the items that its model drops"
_REWRITTEN = "that a part may be stored as the model reads it, because its stored form does not fit the change"


class UnknownFields:
    """What ``stored`` has beyond the model that was ``parsed`` from it. Create it before that model is changed."""

    def __init__(self, record_name: str, stored: Any, parsed: BaseModel) -> None:
        self._record_name = record_name
        self._root = split_model(parsed)
        note_stored(self._root, stored)

    def add_to(self, changed: BaseModel) -> Any:
        """The changed model as plain JSON, with all that it does not know. Raises `InvalidInput`."""
        root = split_model(changed)
        origins = _Origins(self._root, root)
        merge = _Merge(origins)
        merged = merge.write_checked(root, changed)
        for guess in sorted(origins.guesses | merge.guesses):
            log.warning("a change of the custom record %r had to guess %s", self._record_name, guess)
        return merged


class _Origins:
    """Finds for each part of a changed value the part that it was before."""

    def __init__(self, old_root: Part, new_root: Part) -> None:
        self.of: dict[Part, Part] = {}
        self.unchanged: set[Part] = set()
        self.guesses: set[str] = set()
        identified = [part for part in old_root.iterate() if part.identity is not None]
        # A validator can put one object into several places, which then says nothing about its origin.
        counts = Counter(part.identity for part in identified)
        self._by_identity = {part.identity: part for part in identified if counts[part.identity] == 1}
        self._remaining = {self._by_identity.get(part.identity) for part in new_root.iterate()}
        self._link(new_root, old_root)

    def _link(self, new: Part, in_its_place: Part | None) -> None:
        old = self._by_identity.get(new.identity)
        if old is None and in_its_place is not None and self._is_replaced(in_its_place, new):
            old = in_its_place
        before: Mapping[Any, Part] = {}
        if old is not None and type(old.plain) is type(new.plain):
            self.of[new] = old
            before = self._match_items(old, new) if isinstance(new.plain, list) else self._match_fields(old, new)
        for key, part in new.parts.items():
            self._link(part, before.get(key))
        if new in self.of and self._is_unchanged(self.of[new], new):
            self.unchanged.add(new)

    def _is_replaced(self, old: Part, new: Part) -> bool:
        if old in self._remaining:
            return False
        if isinstance(old.source, BaseModel) and isinstance(new.source, BaseModel):
            return isinstance(new.source, type(old.source))
        return True

    def _is_unchanged(self, old: Part, new: Part) -> bool:
        if not new.parts:
            return is_same_json(old.plain, new.plain)
        if list(old.parts) != list(new.parts) or not self.unchanged.issuperset(new.parts.values()):
            return False
        origins = [self.of[part] for part in new.parts.values()]
        if _is_set(new):
            return set(origins) == set(old.parts.values())
        return origins == list(old.parts.values())

    def _match_fields(self, old: Part, new: Part) -> dict[str, Part]:
        before = dict(old.parts)
        for key, part in new.parts.items():
            if key in before and self._is_new_model(part, before[key]):
                if self._has_fields_to_give(before[key]):
                    self.guesses.add(_NEW_OBJECT)
                if not _may_be_same_item(before[key], part):
                    del before[key]
        return before

    def _match_items(self, old: Part, new: Part) -> dict[int, Part]:
        places = {part.identity: place for place, part in old.parts.items() if part in self._remaining}
        known = {place: places[part.identity] for place, part in new.parts.items() if part.identity in places}
        has_marks = any(isinstance(part.source, BaseModel) for part in old.parts.values())
        by_id = find_origins_by_id(_list_ids(old), _list_ids(new), known)
        origins = find_changed_origins(old.plain, new.plain, by_id, are_copies_known=has_marks)
        before = {place: old.parts[origin] for place, origin in origins.items()}
        self._note_new_items(old, new, before)
        self._note_equal_items(old, {before[place] for place in before if place not in known})
        return before

    def _note_new_items(self, old: Part, new: Part, before: Mapping[int, Part]) -> None:
        doubtful = {place for place, part in new.parts.items() if self._may_be_new(part, before.get(place))}
        found = {origin for place, origin in before.items() if place not in doubtful}
        if doubtful and any(self._has_fields_to_give(part) for part in old.parts.values() if part not in found):
            self.guesses.add(_NEW_OBJECT)

    def _note_equal_items(self, old: Part, matched: set[Part]) -> None:
        removed = [part for part in old.parts.values() if part not in matched and part not in self._remaining]
        stored_forms = {spell_json(part.plain): part.stored for part in removed}
        if removed and any(stored_forms.get(spell_json(part.plain), part.stored) != part.stored for part in matched):
            self.guesses.add(_EQUAL_ITEMS)

    def _may_be_new(self, new: Part, old: Part | None) -> bool:
        if new.identity in self._by_identity:
            return False
        return old is None or self._is_new_model(new, old) or old.plain != new.plain

    def _is_new_model(self, new: Part, old: Part) -> bool:
        """Only models have marks. Any other object that seems new may be a copy."""
        is_known = new.identity in self._by_identity or new.identity == old.identity
        return isinstance(new.source, BaseModel) and not is_known

    def _has_fields_to_give(self, old: Part) -> bool:
        if old in self._remaining:
            return False
        return bool(old.unknown) or any(map(self._has_fields_to_give, old.parts.values()))


class _Merge:
    """Writes a changed value with as much of the stored one as its model can read back."""

    def __init__(self, origins: _Origins) -> None:
        self.guesses: set[str] = set()
        self._origins = origins
        self._rewritten: set[Part] = set()
        """These parts are not taken from the stored value as a whole, even if they are unchanged."""
        self._rearranged: set[Part] = set()
        """These have only the items that the model writes, under the keys that it writes."""

    def write_checked(self, root: Part, changed: BaseModel) -> Any:
        """Raises `InvalidInput`.

        A validator can read a stored part differently each time, or after another field has changed. Then only the
        parts that differ give up their stored form. If that is not enough, all lists do.
        """
        merged = self._write(root)
        if _reads_back(merged, changed):
            return merged
        self.guesses.add(_REWRITTEN)
        with suppress(InvalidInput, ValidationError):
            self._rewrite_misread(root, dump_model(parse_model(type(changed), format_json(merged))))
        merged = self._write(root)
        if _reads_back(merged, changed):
            return merged
        self._rewrite_containers(root)
        merged = self._write(root)
        check_reads_back(merged, changed)
        return merged

    def _rewrite_misread(self, new: Part, read: Any) -> None:
        if is_same_json(new.plain, read):
            return
        self._rewritten.add(new)
        items = dict(enumerate(read)) if isinstance(read, list) else read
        if not isinstance(items, dict) or items.keys() != new.parts.keys():
            self._rewrite_containers(new)
            return
        for key, part in new.parts.items():
            self._rewrite_misread(part, items[key])

    def _rewrite_containers(self, new: Part) -> None:
        for part in new.iterate():
            if isinstance(part.plain, dict | list):
                self._rewritten.add(part)
                self._rearranged.add(part)
            if isinstance(part.plain, list):
                self._rewritten.update(part.parts.values())

    def _write(self, new: Part) -> Any:
        old = self._origins.of.get(new) or Part(None, None, {})
        is_left_alone = new in self._origins.unchanged and new not in self._rewritten
        if is_left_alone and old.stored is not NOT_STORED and not old.has_defaults:
            return old.stored
        if isinstance(new.plain, dict):
            return self._write_object(old, new)
        if isinstance(new.plain, list):
            items = self._write_list(old, new)
            # The order of a set differs between processes, and would look like a change.
            return sorted(items, key=repr) if _is_set(new) else items
        return new.plain

    def _write_object(self, old: Part, new: Part) -> dict[str, Any]:
        keeps_keys = isinstance(new.source, Mapping) and new not in self._rearranged
        parts = self._restore_keys(old, new) if keeps_keys else new.parts
        merged = {key: self._write(part) for key, part in parts.items()}
        return merged | {key: value for key, value in old.unknown.items() if key not in merged}

    def _restore_keys(self, old: Part, new: Part) -> dict[str, Part]:
        """A model can read the keys of a mapping less exactly than they are stored, and even several as one."""
        parts = {}
        for key, part in new.parts.items():
            stands_for_unknown = bool(old.unknown) and key in old.parts and key not in old.stored_keys
            if not stands_for_unknown or part not in self._origins.unchanged or part in self._rewritten:
                parts[old.stored_keys.get(key, key)] = part
        return parts

    def _write_list(self, old: Part, new: Part) -> list[Any]:
        unknown_after = self._place_unknown_items(old, new)
        items = unknown_after.pop(old, [])
        for part in new.parts.values():
            items.append(self._write(part))
            items += unknown_after.pop(self._origins.of.get(part), [])
        return items

    def _place_unknown_items(self, old: Part, new: Part) -> dict[Part | None, list[Any]]:
        """The items that the model has skipped, by the old item that they follow. The first ones follow the list."""
        if not old.unknown or new in self._rearranged:
            return {}
        if not old.omits_errors and new not in self._origins.unchanged:
            # A validator may drop old items on purpose. If they stayed, the record would grow with each change.
            self.guesses.add(_DROPPED_ITEMS)
            return {}
        kept = {self._origins.of.get(part) for part in new.parts.values()}
        by_stored_place = {stored_place: old.parts[place] for place, stored_place in old.stored_keys.items()}
        unknown_after: dict[Part | None, list[Any]] = defaultdict(list)
        predecessor = old
        for place, item in enumerate(old.stored):
            if place in old.unknown:
                unknown_after[predecessor].append(item)
            elif by_stored_place[place] in kept:
                predecessor = by_stored_place[place]
        return unknown_after


def _may_be_same_item(old: Part, new: Part) -> bool:
    has_same_id = old.spell_own_id() == new.spell_own_id() != ""
    return has_same_id or select_id_and_name(old.plain) == select_id_and_name(new.plain)


def _list_ids(items: Part) -> dict[int, str]:
    return {place: part.spell_own_id() for place, part in items.parts.items()}


def _is_set(part: Part) -> bool:
    return isinstance(part.source, set | frozenset)


def _reads_back(plain: Any, value: BaseModel) -> bool:
    try:
        check_reads_back(plain, value)
    except InvalidInput:
        return False
    return True
