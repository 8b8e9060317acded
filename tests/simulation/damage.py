"""The lane ``damage``: one copy of a shard is damaged while another one is intact, and must heal."""

import time
from contextlib import suppress

from etcdmeta import errors
from etcdmeta.admin import verify_shards
from etcdmeta.model.damage import has_other_intact_copy
from etcdmeta.node.data.rows import is_intact
from tests.points_campaign.clients import ANSWER_SECONDS, DATABASE
from tests.points_campaign.injuries import Injury
from tests.points_campaign.tombstone_files import find_tombstone_file, read_tombstones
from tests.simulation.clients import Client
from tests.simulation.listings import Listing
from tests.simulation.world.storage import RowsOnDisk

_LOOK_SECONDS = 2.0
_VERIFY_PATIENCE_SECONDS = 20.0


class Damage:
    """Only a verification finds damage that no request touches. So an operator asks for one after some time."""

    def __init__(self, stage, etcd):
        self._stage, self._etcd, self._checker = stage, etcd, stage.checker
        self._nodes = {node.id: node for node in stage.nodes}

    def cause(self, dice):
        shards = list(self._find_healthy_shards())
        if not shards:
            return
        group, shard = dice.choice(shards)
        victim, keeper = (self._nodes[owner.node_id] for owner in dice.sample(shard.intact_owners(), 2))
        if not victim.stored.rows[shard.id].items() <= keeper.stored.rows[shard.id].items():
            return  # A write may be on its way, and the victim may stay its only copy.
        tombstones = read_tombstones(victim, shard.id) & read_tombstones(keeper, shard.id)
        kinds = [_lose_shard, _make_unreadable, _lose_rows]
        if isinstance(victim.storage, RowsOnDisk):
            kinds.append(_change_value)
        if tombstones and (victim.shards / "gate.erased" / str(shard.id)).exists():
            kinds.append(_cut_tombstones)
        inflict = dice.choice(kinds)
        injury = Injury(group, shard.id, victim.id, keeper.id, inflict is _lose_rows, tombstones)
        self._checker.injuries.append(injury)
        victim.injured_shards.add(shard.id)
        self._stage.count("damage", f"shard {shard.id} on {victim.name} {inflict(victim, shard.id, dice)}")
        if dice.random() < 0.6:  # A node prefers its own copy.
            if dice.random() < 0.3:
                self._checker.check_listing(Client(victim), Listing())
            self._checker.check_read(Client(victim))
        self._follow(injury)

    def _find_healthy_shards(self):
        injured = {injury.shard_id for injury in self._checker.list_injuries_since(time.monotonic())}
        for group in self._etcd.snapshot.policy(DATABASE).groups():
            for shard in group.shards:
                if shard.id not in injured and len(shard.intact_owners()) > 1 and self._checker.list_required(shard.id):
                    yield group, shard

    def _follow(self, injury):
        stage, name = self._stage, f"shard {injury.shard_id} on node {injury.victim}"
        time.sleep(ANSWER_SECONDS)  # The damage may have hit points that are about to be acknowledged.

        def is_over():
            shard = self._etcd.snapshot.shard(injury.shard_id)
            owner = shard.owner(injury.victim)
            if owner is not None and owner.damage:
                if owner.serves and not has_other_intact_copy(shard, injury.victim):
                    stage.accept_damage_of_last_copies(before=self._excuse_last_copies)
                return False
            if self._are_owners_sound(injury, shard):
                return True
            stage.note(f"the operator verifies shard {shard.id}")
            with suppress(errors.Refused):
                verify_shards(stage.store, [shard.id], patience=_VERIFY_PATIENCE_SECONDS)
            return False

        stage.wait_until(is_over, f"{name} has not healed", _LOOK_SECONDS)
        if self._etcd.snapshot.shard(injury.shard_id).owner(injury.victim) is None:
            stage.note(f"{name} has moved away, and its leftover files may stay damaged")
        else:
            injury.end()
            stage.count("healed", name)

    def _excuse_last_copies(self):
        """Other faults can take the intact copy out of service. Its rows must then return by a push."""
        for injury in self._checker.list_injuries_since(time.monotonic()):
            if not self._etcd.snapshot.shard(injury.shard_id).intact_owners():
                injury.may_lack_rows = True

    def _are_owners_sound(self, injury, shard):
        return all(
            owner.has_intact_copy and self._is_sound(injury, self._nodes[owner.node_id]) for owner in shard.owners
        )

    def _is_sound(self, injury, node):
        shard_id, checker = injury.shard_id, self._checker
        rows = node.stored.rows.get(shard_id, {})
        return (
            node.is_ready
            and shard_id not in node.program._gate.damaged_shards()
            and (bool(rows) or not (node.shards / "gate.stored" / str(shard_id)).exists())
            and node.stored.unreadable_keys[shard_id].isdisjoint(rows)
            and all(map(is_intact, rows.values()))
            and injury.tombstones <= read_tombstones(node, shard_id)
            and not checker.find_lacking(shard_id, node.id, checker.list_required(shard_id))
        )


def _lose_shard(node, shard_id, _dice):
    node.stored.remove(shard_id)
    return "is lost"


def _make_unreadable(node, shard_id, dice):
    key = dice.choice(list(node.stored.rows[shard_id]))
    node.stored.unreadable_keys[shard_id].add(key)
    return f"cannot be read at {key.time}"


def _change_value(node, shard_id, dice):
    rows = node.stored.rows[shard_id]
    row = dice.choice(list(rows.values()))
    rows[row.key] = row._replace(value=f"9{row.value}")
    return f"has a changed value in place of n={row.value}"


def _lose_rows(node, shard_id, dice):
    rows = node.stored.rows[shard_id]
    count = dice.randint(1, len(rows))
    for _ in range(count):
        rows.popitem()
    return f"loses {count} of its rows without a trace"


def _cut_tombstones(node, shard_id, _dice):
    path = find_tombstone_file(node, shard_id)
    node.disk.write_durably(path, path.read_bytes()[:20])
    return "loses its tombstones"
