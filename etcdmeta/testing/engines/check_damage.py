"""Cuts and deletes the files of a shard, and checks that the engine notices it, and that its salvage works."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple
from unittest import SkipTest

from etcdmeta.shard_server.engine import Entry
from etcdmeta.testing.engines import files
from etcdmeta.testing.engines.findings import Died, Finding, RaisedDamage
from etcdmeta.testing.engines.kills import PAGE_BYTES
from etcdmeta.testing.engines.trial import FEW, MANY, NEIGHBOUR, SHARD, Trial, compare, list_kill_series

_MAX_FILES = 4


class _Damage(NamedTuple):
    file: str
    length: int
    kept: int | None
    """The bytes that are left, or None if the file is deleted."""

    def describe(self) -> str:
        if self.kept is None:
            return f"The file {self.file} was deleted"
        return f"The file {self.file} was cut from {self.length:,} to {self.kept:,} bytes"

    def apply(self, trial: Trial) -> None:
        path = trial.folder / self.file
        with suppress(FileNotFoundError):  # The engine's start may have tidied up.
            if self.kept is None:
                path.unlink()
            elif self.kept < path.stat().st_size:
                os.truncate(path, self.kept)


class _Shard(NamedTuple):
    """The trial's image has this shard, and `NEIGHBOUR` with the ``others``."""

    entries: list[Entry]
    others: list[Entry]
    cuts: list[_Damage]
    deletions: list[_Damage]


def _prepare_shard(trial: Trial, amount: int) -> _Shard:
    """Stores the shard in two calls, because a cut back to the first one leaves a file that looks complete."""
    others, entries = trial.make_entries(FEW), trial.make_entries(amount)
    trial.situation = "Two shards were filled."
    trial.start_without_shards()
    trial.engine.create(NEIGHBOUR)
    trial.engine.store(NEIGHBOUR, others)
    without_shard = files.find_lengths(trial.folder)
    trial.engine.create(SHARD)
    trial.engine.store(SHARD, entries[: amount // 2])
    halfway = files.find_lengths(trial.folder)
    trial.engine.store(SHARD, entries[amount // 2 :])
    trial.save_image()

    lengths = files.find_lengths(trial.folder)
    cuts, deletions = [], []
    for name in _choose_files(lengths, without_shard):
        length = lengths[name]
        places = {length - 1, length // 2, length // 2 // PAGE_BYTES * PAGE_BYTES, halfway.get(name, 0), 0}
        cuts += [_Damage(name, length, kept) for kept in sorted(places, reverse=True) if 0 <= kept < length]
        deletions.append(_Damage(name, length, None))
    return _Shard(entries, others, cuts, deletions)


def _choose_files(lengths: dict[str, int], without_shard: dict[str, int]) -> list[str]:
    """Returns the largest and the smallest files of the shard, the largest first. All shards may share them."""
    names = [name for name, length in lengths.items() if without_shard.get(name) != length] or list(lengths)
    if not names:
        raise Finding("The engine has no files in its folder.")
    names.sort(key=lambda name: (-lengths[name], name))
    if len(names) <= _MAX_FILES:
        return names
    return names[: _MAX_FILES // 2] + names[-_MAX_FILES // 2 :]


# --- Noticing


def check_cut_files(trial: Trial) -> None:
    shard = _prepare_shard(trial, MANY)
    for damage in shard.cuts:
        _check_noticing(trial, shard, damage)


def check_lost_files(trial: Trial) -> None:
    _check_lost_shard(trial)
    shard = _prepare_shard(trial, MANY)
    for damage in shard.deletions:
        _check_noticing(trial, shard, damage)


def _check_noticing(trial: Trial, shard: _Shard, damage: _Damage) -> None:
    for use in (_query, _export, _write):
        _start_with_damage(trial, damage)
        _use_unless_noticed(trial, shard, use)

        trial.situation = "The engine was started on an intact shard."
        trial.put_back_image()
        trial.engine.start()
        trial.expect(shard.entries)
        trial.situation = f"{damage.describe()} while the engine was running."
        damage.apply(trial)
        try:
            _use_unless_noticed(trial, shard, use)
        except Died:  # No engine can prevent that for a file which it has mapped into memory.
            trial.situation += " The process has died, and was started again."
            trial.engine.start()
            _use_unless_noticed(trial, shard, use)


def _start_with_damage(trial: Trial, damage: _Damage) -> None:
    trial.situation = f"{damage.describe()} while the engine was stopped."
    trial.put_back_image()
    damage.apply(trial)
    trial.engine.start()


def _use_unless_noticed(trial: Trial, shard: _Shard, use: Callable[[Trial, Sequence[Entry]], None]) -> None:
    """Like a node, it asks for the size first. The node takes None for lost files, which is as good as the error."""
    with suppress(RaisedDamage):
        if trial.engine.size(SHARD) is not None:
            use(trial, shard.entries)


def _query(trial: Trial, entries: Sequence[Entry]) -> None:
    trial.expect(entries)


def _export(trial: Trial, entries: Sequence[Entry]) -> None:
    parts = list(trial.engine.export(SHARD))
    trial.situation += " export() has raised no error, and a new owner has merged its parts."
    try:
        copied = trial.list_copy(parts)
    except RaisedDamage as error:
        sentence = "The new owner has raised ShardDamaged. The owner with the damaged file must raise it, in export()."
        raise Finding(sentence, error.details) from None
    compare("The new owner", copied, entries)


def _write(trial: Trial, entries: Sequence[Entry]) -> None:
    """A write can hide the damage, for example by recording the file's new length."""
    new = trial.make_entries(FEW)
    trial.engine.store(SHARD, new)
    trial.situation += " store() has raised no error, and the engine was started again."
    trial.engine.start()
    if trial.engine.size(SHARD) is not None:
        trial.expect([*entries, *new])


def _check_lost_shard(trial: Trial) -> None:
    entries = trial.make_entries(FEW)
    trial.start_without_shards()
    trial.engine.create(NEIGHBOUR)
    without_shard = files.stat_files(trial.folder)
    trial.engine.create(SHARD)
    trial.engine.store(SHARD, entries)
    trial.expect(entries)
    own_files = files.stat_files(trial.folder).keys() - without_shard.keys()
    for name in own_files:
        files.delete(trial.folder / name)

    trial.situation = "All files of a shard were deleted while the engine was running."
    try:
        size = trial.engine.size(SHARD)
    except RaisedDamage:
        trial.situation += " size() has raised ShardDamaged, and the shard was salvaged."
        _salvage(trial)
    else:
        if size is None:
            trial.situation += " size() has returned None, and the shard was created again."
            trial.engine.create(SHARD)
        else:  # The entries may be in a file that all shards share.
            trial.situation += f" size() has still returned {size:,}, and the engine was started again."
            trial.engine.start()
            trial.expect_shards(SHARD, NEIGHBOUR)
            return
    trial.situation += " It got its entries back, and the engine was started again."
    trial.engine.store(SHARD, entries)
    trial.engine.start()
    trial.expect(entries)


# --- Salvaging


def check_salvage(trial: Trial) -> None:
    shard = _prepare_shard(trial, MANY)
    trial.put_back_image()
    trial.engine.start()
    parts = list(trial.engine.export(SHARD))
    salvages = 0
    for damage in _start_with_each_noticed(trial, [*shard.cuts, *shard.deletions]):
        salvages += 1
        before = files.measure_usage(trial.folder)
        trial.situation += " The engine has raised ShardDamaged, and salvage() was called."
        _salvage(trial)
        if damage.kept == damage.length - 1:
            _require_entries_or_bytes(trial, shard, before)
        _require_working_shard(trial, shard, parts)
    if not salvages:
        raise SkipTest("no cut or deleted file has made the engine raise ShardDamaged, so there was nothing to salvage")
    _check_interrupted_salvage(trial)


def _start_with_each_noticed(trial: Trial, damages: Sequence[_Damage]) -> Iterator[_Damage]:
    """Yields when the engine has raised `ShardDamaged`, because a node calls `salvage` only then."""
    for damage in damages:
        _start_with_damage(trial, damage)
        try:
            if trial.engine.size(SHARD) is not None:
                trial.engine.list_entries(SHARD)
        except RaisedDamage:
            yield damage


def _salvage(trial: Trial) -> None:
    """Makes the calls of `CheckedEngine.salvage`."""
    _create_if_missing(trial)
    trial.engine.salvage(SHARD)
    _create_if_missing(trial)


def _create_if_missing(trial: Trial) -> None:
    try:
        is_missing = trial.engine.size(SHARD) is None
    except RaisedDamage:
        return
    if is_missing:
        trial.engine.create(SHARD)


def _require_entries_or_bytes(trial: Trial, shard: _Shard, before: files.Usage) -> None:
    """Nearly all entries were still in the files, so they must be in the shard now, or in files beside it."""
    kept, after = len(trial.engine.list_entries(SHARD)), files.measure_usage(trial.folder)
    if kept < len(shard.entries) / 2 and after.least < before.least / 2:
        raise Finding(
            f"The shard has {kept:,} of {len(shard.entries):,} entries, and the folder has shrunk from "
            f"{before.least:,} to {after.least:,} bytes. Keep what is readable, or move the files aside in the folder."
        )


def _require_working_shard(trial: Trial, shard: _Shard, parts: Sequence[bytes]) -> None:
    trial.expect([], optional=shard.entries)
    with suppress(RaisedDamage):  # The shards may share the damaged file.
        trial.expect(shard.others, shard_id=NEIGHBOUR)
    trial.expect_node_files()
    kept = trial.engine.list_entries(SHARD)
    trial.situation += " It was called once more, as after a crash."
    _salvage(trial)
    trial.expect(kept)

    trial.situation += " Then the shard was written, and has merged the export of an intact copy."
    new = trial.make_entries(FEW)
    trial.engine.store(SHARD, new)
    trial.engine.merge(SHARD, parts)
    trial.engine.start()
    trial.expect([*shard.entries, *new])
    trial.expect_shards(SHARD, NEIGHBOUR)


def _check_interrupted_salvage(trial: Trial) -> None:
    for series in list_kill_series():
        shard = _prepare_shard(trial, series.entries)
        if next(_start_with_each_noticed(trial, shard.cuts), None) is None:
            continue
        for _ in trial.kill_everywhere("salvage", partial(trial.engine.salvage, SHARD), series.kills):
            trial.situation += " After a restart, salvage() was called again, and the shard was written."
            _salvage(trial)
            trial.expect([], optional=shard.entries)
            trial.engine.store(SHARD, shard.entries)
            trial.expect(shard.entries)
