"""Finds the shard groups that differ between two snapshots, at a cost that follows the difference."""

from __future__ import annotations

from collections.abc import Iterator

from etcdmeta.model.tables import PolicyTable, Tables


def find_changed_groups(old: Tables, new: Tables) -> set[int]:
    """The ids of the groups whose records differ, or which only one of the two shows."""
    return {*new.groups.keys_that_differ(old.groups), *find_groups_of_changed_policies(old, new)}


def find_groups_of_changed_policies(old: Tables, new: Tables) -> Iterator[int]:
    """The ids of the live groups in policies that only one of the two shows.

    Their records can be the same in both, because an import stores its groups before it shows their database.
    """
    for database_id in new.databases.keys_that_differ(old.databases):
        had, has = _find_visible_policies(old, database_id), _find_visible_policies(new, database_id)
        for policy_id in had.keys() ^ has.keys():
            yield from (has.get(policy_id) or had[policy_id]).live_group_ids()


def _find_visible_policies(tables: Tables, database_id: int) -> dict[int, PolicyTable]:
    database = tables.databases.get(database_id)
    if database is None or database.info is None:
        return {}
    return {policy_id: policy for policy_id, policy in database.policies.items() if policy.info is not None}
