"""`DeletionRequest`: the arguments of a deletion, and the shards that they concern."""

from __future__ import annotations

from dataclasses import dataclass

from etcdmeta.commands.base import require_readable_range
from etcdmeta.errors import InvalidInput
from etcdmeta.model.names import pluralize
from etcdmeta.model.restore_doubts import require_reports
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.times import YEAR_1971
from etcdmeta.node.data.selection import Selection, check_selection
from etcdmeta.records import keys
from etcdmeta.replication.reads import ShardFinder, ShardRead, find_listed_groups, has_group_before_1971
from etcdmeta.replication.sends import check_min_copies, check_positive


@dataclass(frozen=True)
class DeletionRequest:
    """See `DatabaseNode.delete`. Raises `InvalidInput`."""

    database: str
    policy: str | None
    start: int
    end: int
    selection: Selection
    min_copies: int | None
    dry_run: bool
    actor: str
    timeout: float

    def __post_init__(self) -> None:
        _require_selection(self.selection)
        check_min_copies(self.min_copies)
        check_positive("timeout", self.timeout)
        _check_actor(self.actor)

    def find_policies(self, snapshot: Snapshot) -> tuple[PolicyView, ...]:
        if self.policy is None:
            database = snapshot.database(self.database)
            require_readable_range(snapshot, *keys.database_range(database.id), "cannot find all policies")
            return database.policies()
        return (snapshot.policy(self.database, self.policy),)

    def find_shards(self, snapshot: Snapshot, policy: PolicyView) -> list[ShardRead]:
        """Those that a read would ask, which include the shards of truncated groups."""
        if self.policy is None and self.start <= self.end <= YEAR_1971 and not has_group_before_1971(policy):
            return []  # A read would doubt the unit of these times, but they may be meant for another policy.
        require_reports(snapshot)
        groups = find_listed_groups(snapshot, self.database, policy.name, self.start, self.end)
        shards = ShardFinder(local_node=None).find_in_groups(snapshot, groups, self.selection.series, consistent=False)
        named = self.min_copies or 0
        if named > policy.replicas and any(len(each.shard.owners) < named for each in shards):
            replicas = pluralize(policy.replicas, "replica")
            raise InvalidInput(
                f"min_copies is {self.min_copies}, but the policy {policy.name!r} has {replicas}",
                value=self.min_copies,
                rule="a deletion cannot have more copies than a policy keeps",
                remedy=f"use min_copies={policy.replicas}",
            )
        return shards


def _require_selection(selection: object) -> None:
    if selection is None:
        raise InvalidInput(
            "the selection of the deletion is None",
            rule="a deletion names what it deletes",
            remedy="pass selection=Selection() if you mean all series",
        )
    check_selection(selection)


def _check_actor(actor: object) -> None:
    if not isinstance(actor, str):
        raise InvalidInput(f"invalid actor {actor!r}", value=actor, rule="it is a string", remedy="pass a user's name")
