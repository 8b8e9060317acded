"""Checks which shards exist, how large they are, and that a drop deletes one."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from etcdmeta.testing.engines import files
from etcdmeta.testing.engines.findings import Finding, Raised
from etcdmeta.testing.engines.trial import FEW, MANY, MAX_ENTRIES, NEIGHBOUR, SHARD, Trial

_SIZED_SHARDS = (SHARD, NEIGHBOUR, 2)
"""With three of them, the size of the whole folder is too much for each."""
_CLEAR_GROWTH_BYTES = 256_000
"""Beside so many bytes, headers and partly filled blocks do not count."""
_SIZE_FACTOR = 2


def check_missing_shard(trial: Trial) -> None:
    engine, entries = trial.engine, trial.make_entries(FEW)
    parts = trial.make_export(entries)
    uses: dict[str, Callable[[], object]] = {
        "size": lambda: engine.size(SHARD),
        "list_entries": lambda: engine.list_entries(SHARD),
        "export": lambda: list(engine.export(SHARD)),
        "store": lambda: engine.store(SHARD, entries),
        "merge": lambda: engine.merge(SHARD, parts),
    }
    for method, use in uses.items():
        trial.situation = f"Only shard {NEIGHBOUR} was created."
        trial.start_with_neighbour([])
        trial.situation += f" Then {method}() was called for shard {SHARD}, as if its files had just been lost."
        with suppress(Raised):
            use()
        trial.expect_shards(NEIGHBOUR)
        trial.situation += " The engine was started again."
        engine.start()
        trial.expect_shards(NEIGHBOUR)


def check_sizes(trial: Trial) -> None:
    trial.situation = "Three shards were created."
    trial.start_without_shards()
    without_shards = files.measure_usage(trial.folder)
    for shard_id in _SIZED_SHARDS:
        trial.engine.create(shard_id)
    empty_sizes, empty = _measure_shards(trial), files.measure_usage(trial.folder)

    stored, usage = 0, empty
    while stored < MAX_ENTRIES and usage.least - empty.least < _CLEAR_GROWTH_BYTES:
        entries = trial.make_entries(max(stored, MANY))
        stored += len(entries)
        trial.situation = f"Three shards got {stored:,} entries each."
        for shard_id in _SIZED_SHARDS:
            trial.engine.store(shard_id, entries)
        usage = files.measure_usage(trial.folder)

    sizes = _measure_shards(trial)
    if usage.least - empty.least >= _CLEAR_GROWTH_BYTES:
        for shard_id, size in sizes.items():
            if size <= empty_sizes[shard_id]:
                raise Finding(f"size() of shard {shard_id} was {empty_sizes[shard_id]:,}, and now is {size:,}.")
    _require_near(trial, without_shards)
    trial.situation += " The engine was started again."
    trial.engine.start()
    _require_near(trial, without_shards)


def _measure_shards(trial: Trial) -> dict[int, int]:
    sizes = {}
    for shard_id in _SIZED_SHARDS:
        size = trial.engine.size(shard_id)
        if size is None:
            raise Finding(f"size() returns None for shard {shard_id}, which exists.")
        sizes[shard_id] = size
    return sizes


def _require_near(trial: Trial, without_shards: files.Usage) -> None:
    """The files that an engine has without shards may be counted, or not."""
    total, usage = sum(_measure_shards(trial).values()), files.measure_usage(trial.folder)
    added = usage.least - without_shards.most
    if total * _SIZE_FACTOR < added:
        raise Finding(f"Their sizes add up to {total:,} bytes, less than half of the {added:,} in their files.")
    if total > usage.most * _SIZE_FACTOR:
        raise Finding(f"Their sizes add up to {total:,} bytes, more than twice the {usage.most:,} in the folder.")


def check_drop(trial: Trial) -> None:
    engine = trial.engine
    dropped, kept, new = trial.make_entries(MANY), trial.make_entries(FEW), trial.make_entries(FEW)
    trial.situation = f"Shards {SHARD} and {NEIGHBOUR} got different entries."
    earlier_files = trial.start_with_neighbour(kept)
    engine.create(SHARD)
    engine.store(SHARD, dropped)
    trial.expect_shards(SHARD, NEIGHBOUR)
    trial.expect(dropped)

    trial.situation = f"Shard {SHARD} was dropped."
    trial.drop_and_expect_room(earlier_files)
    trial.expect_shards(NEIGHBOUR)
    trial.situation = f"Shard {SHARD} was dropped twice."
    engine.drop(SHARD)
    trial.expect_shards(NEIGHBOUR)
    trial.expect(kept, shard_id=NEIGHBOUR)
    trial.expect_node_files()

    trial.situation = f"Shard {SHARD} was dropped and created again."
    engine.create(SHARD)
    trial.expect([])
    trial.situation += " It got new entries, and one of its former ones."
    new.append(dropped[0])
    engine.store(SHARD, new)
    trial.expect(new)
    trial.situation += " The engine was started again."
    engine.start()
    trial.expect(new)
    trial.expect(kept, shard_id=NEIGHBOUR)
