"""Commands for subscriptions. A subscription sends copies of all points written to a retention policy elsewhere."""

from __future__ import annotations

from typing import Any, ClassVar

from pydantic import Field

from etcdmeta.commands.base import Command, CommandContext, PreparedTransaction, TransactionBuilder, unchanged
from etcdmeta.commands.fingerprint import find_omitted_fields, is_hash_of
from etcdmeta.commands.query import no_node_runs_queries
from etcdmeta.errors import InvalidInput, InvalidName, Refused, SubscriptionExists
from etcdmeta.model.entities import Subscription
from etcdmeta.model.names import check_destination, check_printable_name, mask_destination, mask_urls
from etcdmeta.model.snapshot import PolicyView
from etcdmeta.model.states import SubscriptionMode
from etcdmeta.records import keys

NOT_FORWARDED_NOTICE = (
    "subscriptions are only stored: forwarding the points is the database's job, and the reference node does not "
    "forward them"
)
"""A user who relies on a subscription for alerts would never get one."""


class CreateSubscription(Command):
    """Adds a subscription to a retention policy. An empty ``policy`` means the default policy.

    If a subscription with this name, mode and destinations exists, nothing changes. The order of the destinations does
    not matter.

    Compares: ``create(rp/P/sub/E)=0``; ``mod(rp/P/info)``, which has the policy's name; for the default policy also
    ``mod(db/D/info)``, which says which one that is.
    Writes: ``rp/P/sub/E``.
    Result: ``database_id``, ``policy_id``. A notice says that the subscription is only stored.
    Errors: `DatabaseNotFound`, `PolicyNotFound`, `SubscriptionExists`, `InvalidName`, `InvalidAddress` (a destination),
    `InvalidInput` (no destination), `RecordUnreadable`, `Refused` (no node would forward points to it).
    Source: InfluxDB 1.x, CREATE SUBSCRIPTION. Unlike there, creating the same subscription again is no error.
    """

    NAME: ClassVar[str] = "create subscription"

    database: str
    policy: str = ""
    name: str
    mode: SubscriptionMode
    destinations: tuple[str, ...] = Field(repr=False)

    def public_fields(self) -> dict[str, Any]:
        return super().public_fields() | {"destinations": [mask_destination(url) for url in self.destinations]}

    def has_fingerprint(self, fingerprint: bytes) -> bool:
        if super().has_fingerprint(fingerprint):
            return True
        # The releases before 0.2.0 included the secrets in the destinations.
        unmasked = super().public_fields()
        return is_hash_of(fingerprint, self.NAME, unmasked, find_omitted_fields(self.NAME, self))

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        _check_name(self.name)
        if not self.destinations:
            raise InvalidInput("the subscription has no destination", rule="at least one destination")
        for destination in self.destinations:
            check_destination(destination)
        policy = context.snapshot.policy(self.database, self.policy)
        if no_node_runs_queries(context.snapshot):
            raise Refused(
                f"no node of this cluster would forward points to the subscription {self.name!r}",
                value=self.name,
                rule="reference nodes forward no points",
                remedy="let the collectors write to the destinations, too",
            )
        database = policy.database
        result = {"database_id": database.id, "policy_id": policy.id}
        existing = policy.find_subscription(self.name)
        if existing is not None:
            if existing.mode == self.mode and sorted(existing.destinations) == sorted(self.destinations):
                return unchanged(f"subscription {self.name!r} already exists", result, [NOT_FORWARDED_NOTICE])
            raise SubscriptionExists(
                f"subscription {self.name!r} already exists on {_policy_name(policy)}: {existing.mode} of "
                f"{', '.join(map(mask_destination, existing.destinations))}",
                value=self.name,
                rule="creating a subscription again changes nothing, so its settings must match the existing ones",
                remedy="drop it first, or choose another name",
            )
        record = Subscription(
            database_id=database.id,
            policy_id=policy.id,
            name=self.name,
            mode=self.mode,
            destinations=self.destinations,
        )
        builder = TransactionBuilder().create(record)
        _require_policy_unchanged(builder, policy, is_default=not self.policy)
        summary = f"created subscription {self.name!r} on {_policy_name(policy)}"
        return builder.build(summary, result, notices=[NOT_FORWARDED_NOTICE])


class DropSubscription(Command):
    """Drops a subscription of a retention policy. An empty ``policy`` means the default policy.

    Compares: ``mod(rp/P/sub/E)``, ``mod(rp/P/info)``; for the default policy also ``mod(db/D/info)``.
    Writes: deletes ``rp/P/sub/E``.
    Result: ``database_id``, ``policy_id``.
    Errors: `DatabaseNotFound`, `PolicyNotFound`, `SubscriptionNotFound`.
    Source: InfluxDB 1.x, DROP SUBSCRIPTION.
    """

    NAME: ClassVar[str] = "drop subscription"

    database: str
    policy: str = ""
    name: str

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        policy = context.snapshot.policy(self.database, self.policy)
        key = keys.subscription(policy.database.id, policy.id, self.name)
        subscription = policy.subscription(self.name)
        builder = TransactionBuilder().require_mod_revision(key, subscription.mod_revision)
        _require_policy_unchanged(builder, policy, is_default=not self.policy)
        builder.delete(key)
        return builder.build(
            f"dropped subscription {mask_urls(self.name)!r} of {_policy_name(policy)}",
            {"database_id": policy.database.id, "policy_id": policy.id},
        )


def _check_name(name: str) -> None:
    """A caller who forgets the name gives the first destination in its place, and names are shown everywhere."""
    if (masked := mask_urls(name)) != name:
        raise InvalidName(
            f"invalid name of a subscription: {masked!r}",
            value=masked,
            rule="a name does not contain a URL with a password or a token",
            remedy="give a name before the destinations",
        )
    check_printable_name(name, "subscription")


def _require_policy_unchanged(builder: TransactionBuilder, policy: PolicyView, *, is_default: bool) -> None:
    """The policy must still exist under the requested name, or still be the default if the request named none."""
    database = policy.database
    builder.require_mod_revision(keys.policy_info(database.id, policy.id), policy.mod_revision)
    if is_default:
        builder.require_mod_revision(keys.database_info(database.id), database.mod_revision)


def _policy_name(policy: PolicyView) -> str:
    return f"policy {policy.name!r} of database {policy.database.name!r}"
