"""Checks what an engine has after its process was killed, between its calls and within them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial

from etcdmeta.shard_server.engine import Entry
from etcdmeta.testing.engines.kills import Kill
from etcdmeta.testing.engines.trial import FEW, SHARD, Trial, list_kill_series


def check_stored_entries(trial: Trial) -> None:
    entries = trial.make_entries(FEW)
    trial.situation = "The process was killed after store() had returned."
    trial.start_with(entries)
    trial.engine.start()
    trial.expect_shards(SHARD)
    trial.expect(entries)

    for series in list_kill_series():
        new = trial.make_entries(series.entries)
        _check_adding(trial, "store", partial(trial.engine.store, SHARD, new), new, series.kills)
    _check_creating(trial)


def check_interrupted_merge(trial: Trial) -> None:
    for series in list_kill_series():
        new = trial.make_entries(series.entries)
        parts = trial.make_export(new)
        _check_adding(trial, "merge", partial(trial.engine.merge, SHARD, parts), new, series.kills)


def _check_adding(
    trial: Trial, method: str, add: Callable[[], None], new: Sequence[Entry], kills: Iterator[Kill]
) -> None:
    own = trial.make_entries(FEW)
    trial.situation = "A shard had entries."
    trial.start_with(own)
    for has_returned in trial.kill_everywhere(method, add, kills):
        trial.expect_shards(SHARD)
        trial.expect([*own, *new] if has_returned else own, optional=new)
        trial.situation += " After a restart, the call was repeated."
        add()
        trial.expect([*own, *new])
        trial.situation += " Then the process was killed again."
        trial.engine.start()
        trial.expect([*own, *new])


def _check_creating(trial: Trial) -> None:
    entries = trial.make_entries(FEW)
    for series in list_kill_series():
        trial.situation = "There was no shard."
        trial.start_without_shards()
        for has_returned in trial.kill_everywhere("create", partial(trial.engine.create, SHARD), series.kills):
            if not has_returned and trial.engine.size(SHARD) is None:
                trial.situation += " After a restart, size() returned None, so create() was called again."
                trial.engine.create(SHARD)
            trial.expect_shards(SHARD)
            trial.expect([])
            trial.engine.store(SHARD, entries)
            trial.expect(entries)
