"""Checks that an engine notices cut and deleted files."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import product
from operator import attrgetter

from etcdmeta.shard_server.engine import Entry
from etcdmeta.testing.engines import files
from etcdmeta.testing.engines.damage import Damage, FilledShard, fill_shard, salvage, start_with_damage
from etcdmeta.testing.engines.findings import Died, Finding, RaisedDamage
from etcdmeta.testing.engines.trial import FEW, MANY, NEIGHBOUR, SHARD, Trial, compare


def check_cut_files(trial: Trial) -> None:
    _check_noticing(trial, attrgetter("cuts"))


def check_lost_files(trial: Trial) -> None:
    _check_lost_shard(trial)
    _check_noticing(trial, attrgetter("deletions"))


def _check_noticing(trial: Trial, get_damages: Callable[[FilledShard], list[Damage]]) -> None:
    new = trial.make_entries(FEW)
    parts = trial.make_export(new)
    shard = fill_shard(trial, MANY)
    uses: list[Callable[[], None]] = [
        partial(trial.expect, shard.entries),
        partial(_export, trial, shard.entries),
        partial(_add, trial, "store", partial(trial.engine.store, SHARD, new), [*shard.entries, *new]),
        partial(_add, trial, "merge", partial(trial.engine.merge, SHARD, parts), [*shard.entries, *new]),
    ]
    for damage, use in product(get_damages(shard), uses):
        start_with_damage(trial, damage)
        _use_unless_noticed(trial, use)

        trial.situation = "The engine was started on an intact shard."
        trial.put_back_image()
        trial.engine.start()
        _use_intact_shard(trial, shard.entries)
        trial.situation = f"{damage.describe()} while the engine was running."
        damage.apply(trial)
        try:
            _use_unless_noticed(trial, use)
        except Died:  # No engine can prevent that for a file which it has mapped into memory.
            trial.situation += " The process has died, and was started again."
            trial.engine.start()
            _use_unless_noticed(trial, use)


def _use_intact_shard(trial: Trial, entries: Sequence[Entry]) -> None:
    """Lets the engine fill its caches, which must not hide the damage."""
    trial.expect_shards(SHARD, NEIGHBOUR)
    trial.expect(entries)


def _use_unless_noticed(trial: Trial, use: Callable[[], None]) -> None:
    """Like a node, it asks for the size first. The node takes None for lost files, which is as good as the error."""
    with suppress(RaisedDamage):
        if trial.engine.size(SHARD) is not None:
            use()


def _export(trial: Trial, entries: Sequence[Entry]) -> None:
    parts = list(trial.engine.export(SHARD))
    trial.situation += " export() has raised no error, and a new owner has merged its parts."
    try:
        copied = trial.list_copy(parts)
    except RaisedDamage as error:
        sentence = "The new owner has raised ShardDamaged. The owner with the damaged file must raise it, in export()."
        raise Finding(sentence, error.details) from None
    compare("The new owner", copied, entries)


def _add(trial: Trial, method: str, add: Callable[[], None], expected: Sequence[Entry]) -> None:
    """A write can hide the damage, for example by recording the file's new length."""
    add()
    trial.situation += f" {method}() has raised no error, and the engine was started again."
    trial.engine.start()
    _use_unless_noticed(trial, partial(trial.expect, expected))


def _check_lost_shard(trial: Trial) -> None:
    entries = trial.make_entries(FEW)
    trial.start_with_neighbour([])
    without_shard = files.stat_files(trial.folder)
    trial.engine.create(SHARD)
    trial.engine.store(SHARD, entries)
    _use_intact_shard(trial, entries)
    own_files = files.stat_files(trial.folder).keys() - without_shard.keys()
    for name in own_files:
        files.delete(trial.folder / name)

    trial.situation = "All files of a shard were deleted while the engine was running."
    try:
        size = trial.engine.size(SHARD)
    except RaisedDamage:
        trial.situation += " size() has raised ShardDamaged, and the shard was salvaged."
        salvage(trial)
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
