"""Checks that a salvage leaves a shard that works, and destroys nothing."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple
from unittest import SkipTest

from etcdmeta.shard_server.engine import Entry
from etcdmeta.testing.engines import files
from etcdmeta.testing.engines.damage import Damage, FilledShard, fill_shard, salvage, start_with_damage
from etcdmeta.testing.engines.findings import Finding, RaisedDamage
from etcdmeta.testing.engines.trial import FEW, MANY, NEIGHBOUR, SHARD, Trial, compare, list_kill_series

_NOTABLE_LOSS = 0.25
"""A smaller share of the entries cannot be told from what a rewrite of the files saves."""


class _Remains(NamedTuple):
    """What a damage has surely left: so many bytes, with about this share of the entries."""

    size: int
    share: float


def check_salvage(trial: Trial) -> None:
    shard = fill_shard(trial, MANY)
    trial.put_back_image()
    trial.engine.start()
    parts = list(trial.engine.export(SHARD))
    salvages = 0
    for damage in _start_with_each_noticed(trial, [*shard.cuts, *shard.deletions]):
        salvages += 1
        _check_one_salvage(trial, shard, damage)
        _check_use(trial, shard, parts)
        if damage.file not in shard.earlier_files:  # Otherwise other shards may need what was moved aside.
            trial.situation = f"{damage.describe()}. The shard was salvaged, and later dropped."
            trial.drop_and_expect_room(shard.earlier_files)
    if not salvages:
        raise SkipTest("no cut or deleted file has made the engine raise ShardDamaged, so there was nothing to salvage")
    _check_interrupted_salvage(trial)


def _start_with_each_noticed(trial: Trial, damages: Sequence[Damage]) -> Iterator[Damage]:
    """Yields when the engine has raised `ShardDamaged`, because a node calls `salvage` only then."""
    for damage in damages:
        start_with_damage(trial, damage)
        try:
            if trial.engine.size(SHARD) is not None:
                trial.engine.list_entries(SHARD)
        except RaisedDamage:
            trial.situation += " The engine has raised ShardDamaged."
            yield damage


def _check_one_salvage(trial: Trial, shard: FilledShard, damage: Damage) -> None:
    remains = _find_remains(trial, shard, damage)
    trial.situation += " salvage() was called."
    kept = _salvage_and_list(trial, shard)
    _require_entries_or_bytes(trial, shard, remains)
    trial.situation += " It was called once more, as after a crash."
    salvage(trial)
    trial.expect(kept)
    _require_entries_or_bytes(trial, shard, remains)
    trial.expect_node_files()

    with suppress(RaisedDamage):  # The shards may share the damaged file.
        if trial.engine.size(NEIGHBOUR) is not None:
            trial.situation += f" Shard {NEIGHBOUR} was queried."
            trial.expect(shard.others, shard_id=NEIGHBOUR)


def _check_use(trial: Trial, shard: FilledShard, parts: Sequence[bytes]) -> None:
    trial.situation += f" Then shard {SHARD} was written, and has merged the export of an intact copy."
    new = trial.make_entries(FEW)
    trial.engine.store(SHARD, new)
    trial.engine.merge(SHARD, parts)
    trial.engine.start()
    trial.expect([*shard.entries, *new])
    if SHARD not in trial.engine.shards():
        raise Finding("shards() leaves it out.")


def _check_interrupted_salvage(trial: Trial) -> None:
    for series in list_kill_series():
        shard = fill_shard(trial, series.entries)
        damage = next(_start_with_each_noticed(trial, shard.cuts), None)
        if damage is None:
            continue
        remains = _find_remains(trial, shard, damage)
        usually_kept = _salvage_and_list(trial, shard)
        next(_start_with_each_noticed(trial, [damage]))
        for _ in trial.kill_everywhere("salvage", partial(trial.engine.salvage, SHARD), series.kills):
            trial.situation += " After a restart, salvage() was called again."
            kept = _salvage_and_list(trial, shard)
            if len(kept) < len(usually_kept):
                _require_entries_or_bytes(trial, shard, remains)
            trial.situation += " Then the shard was written."
            trial.engine.store(SHARD, shard.entries)
            trial.expect(shard.entries)


def _salvage_and_list(trial: Trial, shard: FilledShard) -> list[Entry]:
    salvage(trial)
    kept = trial.engine.list_entries(SHARD)
    compare(f"Shard {SHARD}", kept, [], optional=shard.entries)
    return kept


def _measure(trial: Trial, shard: FilledShard) -> int:
    """Returns the bytes of the files that only this shard has. If its entries are in a shared one, of all files."""
    has_own_files = shard.largest_file not in shard.earlier_files
    return files.measure_usage(trial.folder, leave_out=shard.earlier_files if has_own_files else ()).least


def _find_remains(trial: Trial, shard: FilledShard, damage: Damage) -> _Remains:
    """After greater damage only the largest file counts, because the others may be indexes of what is gone."""
    if damage.is_slight:
        return _Remains(_measure(trial, shard), share=1)
    largest = shard.largest_file
    size = files.measure_usage(trial.folder, leave_out=files.find_lengths(trial.folder).keys() - {largest}).least
    if damage.file != largest:
        return _Remains(size, share=1)
    return _Remains(size, share=(damage.kept or 0) / max(damage.end_of_data, 1))


def _require_entries_or_bytes(trial: Trial, shard: FilledShard, remains: _Remains) -> None:
    """If the shard lacks entries that the files still had, the folder must not have shrunk along with it."""
    if not remains.share:
        return
    kept, size = len(trial.engine.list_entries(SHARD)), _measure(trial, shard)
    lost_share = 1 - kept / (len(shard.entries) * remains.share)
    if lost_share > _NOTABLE_LOSS and size < remains.size * (1 - lost_share / 2):
        raise Finding(
            f"The shard has {kept:,} of {len(shard.entries):,} entries, and its files have shrunk from "
            f"{remains.size:,} to {size:,} bytes. Keep what is readable, or move it aside under a new name."
        )
