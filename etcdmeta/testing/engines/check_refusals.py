"""Checks that each odd entry is either refused or kept, and that it harms no other."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.shard_server.engine import Entry
from etcdmeta.shard_server.entries import MAX_ENTRY_BYTES, find_broken_rule
from etcdmeta.testing.engines.findings import Finding, RaisedRefusal, SetupProblem
from etcdmeta.testing.engines.trial import FEW, SHARD, Trial, compare, show


def check_refusals(trial: Trial, bad_entries: Iterable[Entry]) -> None:
    stored, others = trial.make_entries(FEW), trial.make_entries(2)
    (sample,) = trial.make_entries(1)
    for entry in bad_entries:
        if rule := find_broken_rule([entry]):
            raise SetupProblem(f"make_bad_entries() has returned an entry that no node would pass on: {rule}.")
        if not _check_odd_entry(trial, "from make_bad_entries()", entry, stored, others):
            raise Finding("store() has not refused it.")
    for oddity, entry in _make_odd_entries(sample).items():
        _check_odd_entry(trial, f"with {oddity}", entry, stored, others)


def _make_odd_entries(sample: Entry) -> dict[str, Entry]:
    """Returns entries that a `ShardServer` passes on, and that the author may not have thought of."""
    data = sample.data
    return {
        "no data": sample._replace(data=b""),
        "half of its data": sample._replace(data=data[: len(data) // 2]),
        "data that is not UTF-8": sample._replace(data=data + b"\xff"),
        "a zero byte in its data": sample._replace(data=data + b"\0"),
        "a line break in its data": sample._replace(data=data + b"\r\nx"),
        "data that is valid JSON, but a list": sample._replace(data=b"[]"),
        "the largest size": sample._replace(data=b"x" * (MAX_ENTRY_BYTES - len(sample.series.encode()))),
        "separators and quotes in its series": sample._replace(series="a b\tc,d=e\"f'g\\h\ni"),
        "a path as its series": sample._replace(series="../a/é"),
        "a zero byte in its series": sample._replace(series="a\0b"),
        "a long series": sample._replace(series="a" * 70_000),
        "the earliest time": sample._replace(time=MIN_TIME),
        "the latest time": sample._replace(time=MAX_TIME),
    }


def _check_odd_entry(trial: Trial, origin: str, odd: Entry, stored: Sequence[Entry], others: Sequence[Entry]) -> bool:
    """Returns whether the engine has refused it."""
    arrival = f"store() got an entry {origin}: {show(odd)}."
    trial.situation = f"{arrival} The shard was empty."
    trial.start_with([])
    is_refused_alone = _is_refused(trial, [odd])

    trial.situation = f"{arrival} It came between two good ones, into a shard with entries."
    trial.start_with(stored)
    before, after = others
    is_refused = _is_refused(trial, [before, odd, after])
    if is_refused != is_refused_alone:
        verdict = "refused" if is_refused else "accepted"
        raise Finding(f"store() has {verdict} it, unlike in an empty shard. All owners must refuse the same entries.")

    if is_refused:
        trial.situation += " It was refused."
        trial.expect(stored, optional=others)
        trial.situation += " The good ones came again."
        trial.engine.store(SHARD, others)
        expected = [*stored, *others]
    else:
        trial.situation += " It was accepted."
        expected = [*stored, *others, *_find_accepted(trial, [*stored, *others])]
    trial.expect(expected)
    trial.situation += " After a restart, the shard was copied."
    trial.engine.start()
    compare("The copy", trial.list_copy(list(trial.engine.export(SHARD))), expected)
    return is_refused


def _is_refused(trial: Trial, entries: Sequence[Entry]) -> bool:
    try:
        trial.engine.store(SHARD, entries)
    except RaisedRefusal:
        return True
    return False


def _find_accepted(trial: Trial, known: Sequence[Entry]) -> set[Entry]:
    """The engine may have changed the odd entry, for example by replacing invalid characters."""
    accepted = set(trial.engine.list_entries(SHARD)) - set(known)
    if not accepted:
        raise Finding("list_entries() does not show it. An entry that the engine cannot keep needs PointsRefused.")
    return accepted
