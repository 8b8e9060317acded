"""`EngineTests`: the rules of an engine as tests, each with what its breach would do to a cluster."""

from __future__ import annotations

import textwrap
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from etcdmeta.shard_server.engine import Engine, Entry
from etcdmeta.testing.engines import (
    check_copies,
    check_crashes,
    check_damage,
    check_refusals,
    check_salvage,
    check_shards,
)
from etcdmeta.testing.engines.findings import Finding, SetupProblem
from etcdmeta.testing.engines.trial import Trial

_COLUMNS = 79


class EngineTests:
    """Base class of the pytest tests for your `Engine`. They need no etcd, and take seconds.

    Name your subclass ``Test…``, and write `make_engine`, `make_entry` and `list_entries`. Each failure names the rule,
    and what would go wrong in a cluster. ``etcdmeta help engine-tests`` has an example, and says what the tests miss.

    `make_engine` and `list_entries` run in other processes, which the tests kill. These import your test's file, and
    get the environment and a pickled copy of the object's attributes, but no other effect of a fixture.
    """

    def make_engine(self, folder: Path) -> Engine:
        """Returns your engine for the folder, which may have shards from an earlier process."""
        raise NotImplementedError(f"{type(self).__name__} needs the method make_engine(self, folder)")

    def make_entry(self, time: int, series: str, number: int) -> Entry:
        """Returns an entry that your engine accepts, with this time and series. Its data must contain the number.

        Give it the form in which `list_entries` returns it. If your engine rounds times, round it here, too.
        """
        raise NotImplementedError(f"{type(self).__name__} needs the method make_entry(self, time, series, number)")

    def list_entries(self, engine: Engine, shard_id: int) -> Iterable[Entry]:
        """Returns the shard's entries of all times, in any order. A shard can have 65,000.

        Get them from `Engine.answer`, as your server does. Let errors pass, and do not remove duplicates.
        """
        raise NotImplementedError(f"{type(self).__name__} needs the method list_entries(self, engine, shard_id)")

    def make_bad_entries(self) -> Iterable[Entry]:
        """Returns entries that your engine must refuse. It is optional; the tests also try odd ones of their own."""
        return ()

    def test_stored_entries_are_listed(self, tmp_path: Path) -> None:
        """Checks that your methods fit together. If it fails, most other tests do, too."""
        self._prove(
            check_copies.check_storing,
            tmp_path,
            rule="A shard has the entries that were stored in it, whichever thread asks.",
            harm="Queries would miss acknowledged entries, or return wrong ones.",
        )

    def test_entries_may_come_twice_and_in_any_order(self, tmp_path: Path) -> None:
        """Also checks entries that differ only in their data, their time or their series."""
        self._prove(
            check_copies.check_repeats,
            tmp_path,
            rule="Entries that come twice, or in another order, give the same result.",
            harm="Writes are repeated after a timeout, and reach each owner in another order. The owners would differ "
            "for ever, and a query's result would depend on which one answers.",
        )

    def test_an_export_is_complete_and_may_be_merged_twice(self, tmp_path: Path) -> None:
        """Fills a shard until its export has three parts, and writes between them."""
        self._prove(
            check_copies.check_export,
            tmp_path,
            rule="An export has all entries, although writes go on. Its parts may be merged twice, and in any order.",
            harm="After a move, the new owner would serve a wrong shard, and the old owner would drop the right one.",
        )

    def test_a_merge_keeps_what_the_shard_has(self, tmp_path: Path) -> None:
        """Merges exports into shards with older, newer and overlapping entries."""
        self._prove(
            check_copies.check_merge,
            tmp_path,
            rule="A merge adds the entries of its part, and keeps what the shard has.",
            harm="A new owner takes writes while it copies. The first move under writes would lose them.",
        )

    def test_an_interrupted_merge_can_be_repeated(self, tmp_path: Path) -> None:
        """Kills the process within `Engine.merge`, at many points."""
        self._prove(
            check_crashes.check_interrupted_merge,
            tmp_path,
            rule="A merge that is interrupted harms nothing, and can be repeated. One that has returned is durable.",
            harm="A node that crashes during a copy repeats it, and then serves the shard. It would lack entries, or "
            "never finish the copy.",
        )

    def test_stored_entries_survive_a_kill(self, tmp_path: Path) -> None:
        """Kills the process after and within `Engine.store` and `Engine.create`. It cannot see a missing fsync."""
        self._prove(
            check_crashes.check_stored_entries,
            tmp_path,
            rule="What was stored is there after the process is killed, and the shard still works.",
            harm="An owner that restarts would serve without entries that it has acknowledged, or each crash would "
            "leave a damaged copy.",
        )

    def test_a_refused_entry_harms_no_other(self, tmp_path: Path) -> None:
        """Stores odd entries, which the engine may keep or refuse, and those of `make_bad_entries`."""
        self._prove(
            partial(check_refusals.check_refusals, bad_entries=self.make_bad_entries()),
            tmp_path,
            rule="store() keeps an entry, or refuses it with PointsRefused. Neither harms a stored one.",
            harm="Any other error counts as a fault of the node, so one client's bad entry would get healthy owners "
            "marked as failed. An entry that is skipped would be acknowledged and lost.",
        )

    def test_only_create_creates_a_shard(self, tmp_path: Path) -> None:
        """Asks for the size of a missing shard, and queries, exports, writes and merges it."""
        self._prove(
            check_shards.check_missing_shard,
            tmp_path,
            rule="Only create() creates a shard. size() returns None for a missing one, and shards() leaves it out.",
            harm="A shard whose files were lost would come back empty. The node would answer from it and copy it, "
            "while `shard status` says ok.",
        )

    def test_sizes_follow_the_data(self, tmp_path: Path) -> None:
        """Requires that the sizes add up to between half and twice the bytes in the folder."""
        self._prove(
            check_shards.check_sizes,
            tmp_path,
            rule="The size of a shard grows with its data, and is near the bytes of its files.",
            harm="`shard status` would show wrong sizes, and plans would move shards to disks that lack the room.",
        )

    def test_a_drop_deletes_one_shard(self, tmp_path: Path) -> None:
        """Drops a shard twice, and creates it again."""
        self._prove(
            check_shards.check_drop,
            tmp_path,
            rule="drop() deletes one shard, which may be missing. It leaves other shards and the node's files alone.",
            harm="Retention or a move would destroy a shard that is still needed, or never free the space.",
        )

    def test_a_cut_file_is_noticed(self, tmp_path: Path) -> None:
        """Cuts the files of a running and of a stopped engine, and then queries, exports, writes and merges."""
        self._prove(
            check_damage.check_cut_files,
            tmp_path,
            rule="A cut file gives ShardDamaged or all entries, never fewer without an error.",
            harm="Only ShardDamaged makes a node heal the shard. Without an error, it would serve what is left, "
            "and a move would spread the loss. With another error or a crash, it would fail for ever.",
        )

    def test_a_lost_file_is_noticed(self, tmp_path: Path) -> None:
        """Deletes all files of a shard, and single ones."""
        self._prove(
            check_damage.check_lost_files,
            tmp_path,
            rule="A deleted file gives a size of None, ShardDamaged or all entries. A lost shard can be created again.",
            harm="The node would not notice the loss. It would serve what is left, or acknowledge writes into a file "
            "that no longer exists.",
        )

    def test_a_salvage_leaves_a_shard_that_works(self, tmp_path: Path) -> None:
        """Salvages after each damage that the engine has noticed, and kills the process within `Engine.salvage`."""
        self._prove(
            check_salvage.check_salvage,
            tmp_path,
            rule="A salvage leaves a shard that works, deletes no entry, and can be repeated.",
            harm="A damaged copy would never heal, or spread garbled entries. The repair of a last copy would destroy "
            "what was left of it.",
        )

    def _prove(self, check: Callable[[Trial], None], parent: Path, *, rule: str, harm: str) -> None:
        import pytest  # noqa: PLC0415  The rest of etcdmeta.testing works without it.

        trial = Trial(self, parent)
        try:
            check(trial)
        except SetupProblem as problem:
            report = _format_report({"The test cannot run": problem.sentence}, problem.details)
        except Finding as finding:
            texts = {"Rule": rule, "Test": trial.situation, "Found": finding.sentence, "In a cluster": harm}
            report = _format_report(texts, finding.details)
        else:
            return
        finally:
            trial.engine.kill()
        pytest.fail(report, pytrace=False)


def _format_report(texts: dict[str, str], details: str) -> str:
    lines = [
        textwrap.fill(f"{label}: {text}", _COLUMNS, subsequent_indent="  ", break_on_hyphens=False)
        for label, text in texts.items()
        if text
    ]
    return "\n".join([*lines, "", details]).rstrip()
