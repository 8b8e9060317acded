"""Checks that owners which got the same entries in different ways have the same shard."""

from __future__ import annotations

import random
from collections.abc import Sequence

from etcdmeta.shard_server.engine import Entry
from etcdmeta.testing.engines.findings import Finding
from etcdmeta.testing.engines.trial import FEW, MANY, MAX_ENTRIES, SHARD, Trial, compare, show

_WANTED_PARTS = 3


def check_storing(trial: Trial) -> None:
    entries = trial.make_entries(MANY)
    trial.situation = "A shard was created."
    trial.start_with([])
    trial.expect([])
    trial.situation = "Entries were stored in a new shard."
    trial.engine.store(SHARD, entries)
    trial.expect(entries)


def check_repeats(trial: Trial) -> None:
    entries = trial.make_entries(6 * FEW)
    shuffled = random.Random(0).sample(entries, len(entries))
    arrivals = {
        "Each entry came twice in one call of store().": [entries * 2],
        "The same entries came in two calls of store().": [entries, entries],
        "Some entries came again, together with new ones.": [entries[: 4 * FEW], entries[2 * FEW :]],
        "Older entries came after newer ones.": [entries[3 * FEW :], entries[: 3 * FEW]],
        "The entries came in a random order.": [shuffled[: 3 * FEW], shuffled[3 * FEW :]],
    }
    for situation, batches in arrivals.items():
        trial.situation = situation
        trial.start_with([])
        for batch in batches:
            trial.engine.store(SHARD, batch)
        trial.expect(entries)

    trial.situation = "The same entries came before and after a restart."
    trial.start_with(entries)
    trial.engine.start()
    trial.engine.store(SHARD, entries)
    trial.expect(entries)

    trial.situation = "Entries had the same data, but another time or series. They are not repetitions."
    similar = trial.make_with_equal_data()
    trial.start_with(similar)
    trial.expect(similar)
    _check_equal_keys(trial)


def _check_equal_keys(trial: Trial) -> None:
    """An engine may keep both, or choose one by its data, but the order must not decide."""
    (first,) = trial.make_entries(1)
    second = trial.make_with_other_data(first)
    trial.situation = "Two entries had the same time and series, and different data. Owners got them in other orders."
    results = []
    for early, late in ((first, second), (second, first)):
        trial.start_with([early, late])
        results.append(trial.engine.list_entries(SHARD))
        trial.start_with([early])
        trial.engine.store(SHARD, [late])
        results.append(trial.engine.list_entries(SHARD))
        parts = trial.make_export([late])
        trial.start_with([early])
        trial.engine.merge(SHARD, parts)
        results.append(trial.engine.list_entries(SHARD))
    if not all(results):
        raise Finding("An owner has neither of them.")
    outcomes = sorted({tuple(sorted(result)) for result in results})
    if len(outcomes) > 1:
        raise Finding(
            "The owners differ. Keep both entries, or choose the winner by its data, and not by its arrival.",
            "\n".join(f"an owner has {', '.join(map(show, outcome))}" for outcome in outcomes),
        )


def check_export(trial: Trial) -> None:
    trial.situation = "An empty shard was exported, and merged into a new one."
    compare("The new shard", trial.list_copy(trial.make_export([])), [])

    late = trial.make_entries(FEW)
    trial.situation = "A shard was filled and exported."
    entries = _fill_until_export_has_parts(trial)
    trial.situation = f"A shard with {len(entries):,} entries was exported. A write and a query came between."
    export = trial.engine.export(SHARD)
    parts = [next(export, None)]
    trial.engine.store(SHARD, late)
    trial.expect([*entries, *late])
    sent = [part for part in [*parts, *export] if part is not None]

    trial.situation += " All parts were merged into a new shard."
    copied = trial.list_copy(sent)
    compare("The new shard", copied, entries, optional=late)
    trial.situation = "An export was merged twice."
    trial.engine.merge(SHARD, sent)
    trial.expect(copied)
    trial.situation = "The parts of an export were merged in reverse order."
    compare("The new shard", trial.list_copy(sent[::-1]), copied)


def _fill_until_export_has_parts(trial: Trial) -> list[Entry]:
    entries = trial.make_entries(MANY)
    trial.start_with(entries)
    while len(entries) < MAX_ENTRIES and len(list(trial.engine.export(SHARD))) < _WANTED_PARTS:
        further = trial.make_entries(len(entries))
        trial.engine.store(SHARD, further)
        entries += further
    return entries


def check_merge(trial: Trial) -> None:
    entries = trial.make_entries(6 * FEW)
    older, newer = entries[: 3 * FEW], entries[3 * FEW :]
    _check_one_merge(trial, "newer entries", own=newer, sent=older)
    _check_one_merge(trial, "older entries", own=older, sent=newer)
    _check_one_merge(trial, "other entries of the same times", own=entries[::2], sent=entries[1::2])
    _check_one_merge(trial, "some of its entries, and others", own=entries[: 4 * FEW], sent=entries[2 * FEW :])
    _check_one_merge(trial, "entries, while the export had none", own=entries, sent=[])

    trial.situation = "A shard that had merged an export was written, and copied to a third owner."
    parts = trial.make_export(older)
    trial.start_with([])
    trial.engine.merge(SHARD, parts)
    trial.engine.store(SHARD, entries[2 * FEW :])
    compare("The third owner", trial.list_copy(list(trial.engine.export(SHARD))), entries)


def _check_one_merge(trial: Trial, description: str, own: Sequence[Entry], sent: Sequence[Entry]) -> None:
    trial.situation = f"An export was merged into a shard that had {description}."
    parts = trial.make_export(sent)
    trial.start_with(own)
    trial.expect(own)  # An engine that remembers its answers must forget them at a merge.
    trial.engine.merge(SHARD, parts)
    trial.expect(sorted({*own, *sent}))
