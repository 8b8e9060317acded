"""Applies the rules of every import (`etcdmeta.influxdb.rules`) to a JSON document."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from enum import StrEnum
from typing import Any

from etcdmeta.backup.document import ClusterDocument, DocumentDatabase, DocumentGroup, DocumentPolicy
from etcdmeta.influxdb.importing import ID_LIMIT, Namer, check_address, check_destinations, check_user
from etcdmeta.influxdb.rules import ProblemList, Rule
from etcdmeta.model.byte_sizes import LEAST_WITHOUT_UNIT
from etcdmeta.model.names import text_to_bytes
from etcdmeta.model.retention import default_group_duration
from etcdmeta.model.states import NodeState, OwnerStatus, Privilege, SubscriptionMode


def repair_document(document: ClusterDocument, problems: ProblemList, now: int) -> None:
    """Adds the document's problems to the list, and makes their repairs in its lists.

    ``now``: the deletion time of groups without shards. What contradicts itself is left to `document_to_metadata`.
    """
    _Repair(problems, now).document(document)


class _Repair:
    def __init__(self, problems: ProblemList, now: int) -> None:
        self._problems = problems
        self._now = now
        self._highest: Counter[str] = Counter()
        self._statuses = frozenset(OwnerStatus)

    def document(self, document: ClusterDocument) -> None:
        addresses: set[str] = set()
        for index, node in enumerate(document.nodes):
            path = f"nodes[{index}]"
            self._id("node", node.id, path)
            if self._word(document.nodes, index, "state", NodeState, path) != NodeState.REMOVED:
                check_address(node.host, addresses, f"{path}.host", self._problems)
        unnamed = self._names("database", document.databases, "databases")
        for index, database in enumerate(document.databases):
            document.databases[index] = self._database(database, f"databases[{index}]")
        for index, user in enumerate(document.users):
            path = f"users[{index}]"
            self._id("user", user.id, path)
            check_user(user.name, text_to_bytes(user.hash), f"{path}.name", f"{path}.hash", self._problems)
            for place, grant in enumerate(user.grants):
                user.grants[place] = replace(grant, database=grant.database or unnamed)
                self._word(user.grants, place, "privilege", Privilege, f"{path}.grants[{place}]")
        for kind in sorted({*self._highest, *document.counters}):
            used = self._highest[kind]
            counter = document.counters.get(kind, used)
            if counter < used:
                self._problems.add(
                    Rule.COUNTER_TOO_LOW, f"counters.{kind}", f"it is {counter}, but id {used} is in use"
                )
            if (highest := max(counter, used)) >= ID_LIMIT:
                self._problems.add(Rule.NO_IDS_LEFT, f"counters.{kind}", f"new ids would continue from {highest}")

    def _database(self, database: DocumentDatabase, path: str) -> DocumentDatabase:
        self._id("database", database.id, path)
        self._names("query", database.queries, f"{path}.queries")
        unnamed = self._names("retention policy", database.policies, f"{path}.policies")
        for index, policy in enumerate(database.policies):
            database.policies[index] = self._policy(policy, f"{path}.policies[{index}]")
        return replace(database, default_policy=unnamed or None) if database.default_policy == "" else database

    def _policy(self, policy: DocumentPolicy, path: str) -> DocumentPolicy:
        self._id("policy", policy.id, path)
        self._names("subscription", policy.subscriptions, f"{path}.subscriptions")
        for index, subscription in enumerate(policy.subscriptions):
            place = f"{path}.subscriptions[{index}]"
            self._word(policy.subscriptions, index, "mode", SubscriptionMode, place)
            check_destinations(subscription.destinations, f"{place}.destinations", self._problems)
        for index, group in enumerate(policy.groups):
            policy.groups[index] = self._group(group, f"{path}.groups[{index}]")
        for key, size in (("shardSizeBytes", policy.shard_size_bytes), ("maxSizeBytes", policy.max_size_bytes)):
            if 0 < size < LEAST_WITHOUT_UNIT:
                self._problems.add(Rule.TINY_SIZE, f"{path}.{key}", f"it is only {size} B")
        if policy.shard_group_duration or policy.shard_group_duration_ns:
            return policy
        self._problems.add(Rule.GROUP_DURATION_UNSET, f"{path}.shardGroupDuration", "it is 0")
        derived = default_group_duration(policy.duration)
        return replace(policy, shard_group_duration=derived, shard_group_duration_ns=int(derived))

    def _group(self, group: DocumentGroup, path: str) -> DocumentGroup:
        self._id("group", group.id, path)
        for index, shard in enumerate(group.shards):
            place = f"{path}.shards[{index}]"
            self._id("shard", shard.id, place)
            if not shard.owners and group.deleted_at is None:
                self._problems.add(Rule.SHARD_WITHOUT_OWNERS, place, f"shard {shard.id}")
            for number, owner in enumerate(shard.owners):
                if owner.status not in self._statuses:
                    self._word(shard.owners, number, "status", OwnerStatus, f"{place}.owners[{number}]")
        if group.shards or group.deleted_at is not None:
            return group
        self._problems.add(Rule.GROUP_WITHOUT_SHARDS, path, f"group {group.id} has no shards")
        return replace(group, deleted_at=self._now)

    def _id(self, kind: str, number: int, path: str) -> None:
        self._highest[kind] = max(self._highest[kind], number)
        if not number:
            self._problems.add(Rule.ID_ZERO, f"{path}.id", "it is 0")

    def _names(self, what: str, items: list[Any], path: str) -> str:
        """Returns the name that an item without one has got, or ""."""
        indexes = {text_to_bytes(item.name): index for index, item in enumerate(items)}
        if len(indexes) < len(items):  # the document is refused: grants and defaults refer to names
            return ""
        namer = Namer(what, indexes, self._problems, "name")
        chosen = {name: namer.choose(name, f"{path}[{index}]") for name, index in indexes.items()}
        if unnamed := chosen.get(b"", ""):
            items[indexes[b""]] = replace(items[indexes[b""]], name=unnamed)
        return unnamed

    def _word(self, items: list[Any], index: int, field: str, words: type[StrEnum], path: str) -> str:
        """Reads a status, state, mode or privilege in any case, as the command line does. Returns it."""
        given: str = getattr(items[index], field)
        word = next((word.value for word in words if word.lower() == given.strip().lower()), None)
        if word is None:
            rule = Rule.MODE_UNKNOWN if words is SubscriptionMode else Rule.VALUE_UNKNOWN
            self._problems.add(rule, f"{path}.{field}", f"{given[:60]!r} is none of {', '.join(words)}")
        elif word != given:
            items[index] = replace(items[index], **{field: word})
        return word or given
