"""The lane ``damage``. It spares no copy: not the last one, and none with rows of its own."""

import time

from etcdmeta.node.data.rows import compute_checksum
from tests.simulation.clients import Client
from tests.simulation.listings import Listing
from tests.simulation.probes import observe
from tests.simulation.world.scheduler import scheduler
from tests.simulation.world.storage import RowsOnDisk
from tests.simulation.world.threads import spawn


class Damage:
    def __init__(self, stage, cluster, operator, dice):
        self._stage, self._cluster, self._checker = stage, cluster, stage.checker
        self._operator = operator
        # A shard that has once lost its last copy heals in another way, so half of the seeds make that rare.
        self._waits_for_healing = dice.random() < 0.5
        observe(RowsOnDisk, "merge", self._note_refill)

    def _note_refill(self, node, _storage, shard_id, _rows):
        """A write does not look whether an open shard is empty. Afterwards, the loss of its rows has left no trace."""
        if node.copy(shard_id).is_lost and shard_id in node.stored.rows:
            self._checker.open_injury(shard_id).may_lack_rows = True

    def cause(self, first, dice):
        others = [copy for copy in self._cluster.list_copies(first.shard_id) if copy is not first]
        is_injured = any(injury.shard_id == first.shard_id for injury in self._checker.list_open_injuries())
        if not _has_files(first) or (is_injured and self._waits_for_healing):
            return
        # The harm to the other copies gives the first one rows of its own, or leaves it no intact source.
        harm = dice.choice((None, None, None, lose_rows, lose_rows, make_unreadable))
        for copy in others if harm else ():
            self.inflict(harm, copy, dice)
        self.inflict(dice.choice(list_harms(first)), first, dice)
        if dice.random() < 0.7:
            spawn("reader", self._touch, first, dice)

    def inflict(self, harm, copy, dice):
        if not _has_files(copy) or harm not in list_harms(copy):
            return
        injury, before = self._injure(copy), copy.list_valid_rows()
        self._stage.count("damage", f"{copy} {harm(copy, dice)}")
        injury.times[copy.node.id] |= {row.time for row in set(before).difference(copy.list_valid_rows())}
        if harm in (lose_rows, lose_ends, undo_overwrite, return_erased_rows):
            injury.may_lack_rows = True
        if harm is empty_shard and any(shard_id == copy.shard_id for shard_id, _ in copy.node.storage.changes):
            injury.may_lack_rows = True
        if harm in (cut_tombstones, lose_tombstones, return_erased_rows):
            injury.undeleted.add(copy.node.id)

    def report(self, copy):
        """A database may report damage at any moment, even if its files turn out to be sound."""
        if (node := copy.node).is_ready:
            self._injure(copy)
            self._stage.count("damage", f"{copy} is reported as damaged")
            spawn("report", node.program._gate.report_damage, copy.shard_id, "it is suspect", process=node.process)
            time.sleep(0.06)

    def _injure(self, copy):
        copy.damaged_at = scheduler.now
        copy.node.injured_shards.add(copy.shard_id)
        injury = self._checker.open_injury(copy.shard_id)
        injury.times.setdefault(copy.node.id, set())
        injury.may_lack_rows |= self._checker.losses.is_unsettled(copy.shard_id)
        self._checker.setbacks.update()
        return injury

    def _touch(self, copy, dice):
        """A node prefers its own copy."""
        if copy.is_lost and dice.random() < 0.5:
            self._operator.ask_to_stop_partner(copy, dice)
        if dice.random() < 0.6:
            self._checker.check_listing(Client(copy.node), Listing())
        self._checker.check_read(Client(copy.node))


def _has_files(copy):
    return bool(copy.rows) and copy.record_file.exists() and not copy.rescue_file.exists()


def list_harms(copy):
    harms = [lose_shard, empty_shard, lose_rows, lose_ends]
    if _list_undeletable(copy):
        harms.append(undo_overwrite)
    if not copy.find_damaged_times():  # Without `recover`, no search can promise the rows between two damaged places.
        harms += [make_unreadable, make_end_unreadable]
        if isinstance(copy.node.storage, RowsOnDisk):
            harms += [change_value, change_value]
    if copy.tombstones and copy.node.disk.read_synced(copy.counts_file):
        harms += 2 * [cut_tombstones, lose_tombstones]
    if copy.node.stored.erased[copy.shard_id]:
        harms += 2 * [return_erased_rows]
    return harms


def lose_shard(copy, _dice):
    copy.node.stored.remove(copy.shard_id)
    return "is lost"


def empty_shard(copy, _dice):
    copy.node.stored.remove(copy.shard_id)
    copy.node.stored.rows[copy.shard_id] = {}
    return "is emptied"


def make_unreadable(copy, dice):
    return _block_row(copy, dice.choice(sorted(copy.rows.values())))


def make_end_unreadable(copy, _dice):
    return _block_row(copy, max(copy.rows.values()))


def _block_row(copy, row):
    copy.node.stored.unreadable_keys[copy.shard_id].add(row.key)
    return f"cannot be read at n={row.value}"


def change_value(copy, dice):
    row = dice.choice(sorted(copy.rows.values()))
    copy.rows[row.key] = row._replace(value=f"9{row.value}")
    return f"has a changed value in place of n={row.value}"


def lose_rows(copy, dice):
    count = dice.choice((1, min(3, len(copy.rows)), dice.randint(1, len(copy.rows))))
    for key in dice.sample(sorted(copy.rows), count):
        del copy.rows[key]
    return f"loses {count} of its rows without a trace"


def lose_ends(copy, _dice):
    """The rows are so far apart that a comparison finds equal ones between them."""
    keys = sorted(copy.rows)
    for key in {keys[0], *keys[-2:-1]}:
        del copy.rows[key]
    return "loses a row at each end without a trace"


def undo_overwrite(copy, dice):
    """The older version has the same value, so only the checks of copies and pushes can tell the two apart."""
    row = dice.choice(_list_undeletable(copy))
    older = row._replace(version=row.version - 1)
    copy.rows[row.key] = older._replace(checksum=compute_checksum(older))
    return f"gets an older version of n={row.value} without a trace"


def _list_undeletable(copy):
    return sorted(row for row in copy.list_valid_rows() if row.series.startswith("cpu,"))


def return_erased_rows(copy, _dice):
    copy.rows.update(copy.node.stored.erased[copy.shard_id] | copy.rows)
    return "gets its erased rows back"


def cut_tombstones(copy, dice):
    lines = copy.tombstone_file.read_bytes().splitlines(keepends=True)
    kept = dice.randrange(len(lines))
    copy.node.disk.write_durably(copy.tombstone_file, b"".join(lines[:kept]) + lines[kept][: dice.choice((0, 12))])
    return f"keeps only {kept} lines of its tombstones"


def lose_tombstones(copy, _dice):
    copy.tombstone_file.unlink()
    return "loses the file of its tombstones"
