"""Fills a shard, damages its files, and salvages it as a node would."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import NamedTuple

from etcdmeta.shard_server.engine import Entry
from etcdmeta.testing.engines import files
from etcdmeta.testing.engines.findings import Finding, RaisedDamage
from etcdmeta.testing.engines.kills import PAGE_BYTES
from etcdmeta.testing.engines.trial import FEW, SHARD, Trial

_MAX_FILES = 4


class Damage(NamedTuple):
    """The cut or the deletion of one file, which has ``length`` bytes before."""

    file: str
    length: int
    end_of_data: int
    kept: int | None
    """The bytes that are left, or None if the file is deleted."""

    @property
    def is_slight(self) -> bool:
        return self.kept is not None and self.kept >= self.end_of_data - 1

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


class FilledShard(NamedTuple):
    """The trial's image has this shard, and `NEIGHBOUR` with the ``others``."""

    entries: list[Entry]
    others: list[Entry]
    earlier_files: dict[str, int]
    """The lengths of the files before the shard was created."""
    largest_file: str
    cuts: list[Damage]
    deletions: list[Damage]


def fill_shard(trial: Trial, amount: int) -> FilledShard:
    """Stores the shard in two calls, because a cut back to the first one leaves a file that looks complete."""
    others, entries = trial.make_entries(FEW), trial.make_entries(amount)
    trial.situation = "Two shards were filled."
    without_shard = trial.start_with_neighbour(others)
    trial.engine.create(SHARD)
    trial.engine.store(SHARD, entries[: amount // 2])
    halfway = files.find_lengths(trial.folder)
    trial.engine.store(SHARD, entries[amount // 2 :])
    trial.save_image()

    lengths = files.find_lengths(trial.folder)
    cuts, deletions = [], []
    names = _choose_files(lengths, without_shard)
    for name in names:
        length, end = lengths[name], files.find_end_of_data(trial.folder / name)
        places = {length - 1, end - 1, end // 2, end // 2 // PAGE_BYTES * PAGE_BYTES, halfway.get(name, 0), 0}
        cuts += [Damage(name, length, end, kept) for kept in sorted(places, reverse=True) if 0 <= kept < length]
        deletions.append(Damage(name, length, end, None))
    return FilledShard(entries, others, without_shard, names[0], cuts, deletions)


def _choose_files(lengths: dict[str, int], without_shard: dict[str, int]) -> list[str]:
    """Returns the largest and the smallest files of the shard, the largest first. All shards may share them."""
    names = [name for name, length in lengths.items() if without_shard.get(name) != length] or list(lengths)
    if not names:
        raise Finding("The engine has no files in its folder.")
    names.sort(key=lambda name: (-lengths[name], name))
    if len(names) <= _MAX_FILES:
        return names
    return names[: _MAX_FILES // 2] + names[-_MAX_FILES // 2 :]


def start_with_damage(trial: Trial, damage: Damage) -> None:
    trial.situation = f"{damage.describe()} while the engine was stopped."
    trial.put_back_image()
    damage.apply(trial)
    trial.engine.start()


def salvage(trial: Trial) -> None:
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
