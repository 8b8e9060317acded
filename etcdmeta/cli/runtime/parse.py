"""Parses arguments that only commands accept: policies, weights, sizes and waiting times."""

from __future__ import annotations

import math
import re
import secrets
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from etcdmeta.errors import InvalidInput, InvalidName
from etcdmeta.model.durations import SECOND, parse_typed_duration
from etcdmeta.model.labels import parse_node_selector
from etcdmeta.model.names import quote_name
from etcdmeta.report.parse import parse_policy

if TYPE_CHECKING:
    from etcdmeta.model.snapshot import PolicyView, Snapshot


def parse_full_policy(text: str) -> tuple[str, str]:
    """Like `parse_policy`, but raises InvalidName if the policy is missing."""
    database, policy = parse_policy(text)
    if not policy:
        raise InvalidName(
            f"the policy is missing in {text!r}", value=text, remedy=f"write {quote_name(database)}.POLICY"
        )
    return database, policy


def select_policies(snapshot: Snapshot, texts: Sequence[str]) -> Iterator[PolicyView]:
    """Yield each policy ``DB.POLICY`` and all policies of each ``DB``; without ``texts``, all policies."""
    if not texts:
        for database in snapshot.databases():
            yield from database.policies()
    for text in texts:
        name, policy = parse_policy(text)
        found = snapshot.database(name)
        yield from [found.policy(policy)] if policy else found.policies()


def parse_weight(text: str) -> float:
    """Parse the weight of a node. Raises `InvalidInput`."""
    from etcdmeta.commands.node import check_weight

    try:
        number = float(text)
    except ValueError:
        return check_weight(text)
    return check_weight(number)


def parse_shards_per_group(text: str | None) -> int | None:
    """Parse ``--shards-per-group``, where ``auto`` becomes 0. The command checks the upper limit."""
    if text is None:
        return None
    if text.lower() == "auto":
        return 0
    if re.fullmatch(r"[0-9]{1,18}", text) and int(text) > 0:
        return int(text)
    raise InvalidInput(
        f"invalid number of shards per group: {text[:60]!r}",
        value=text[:60],
        rule="a shard group has a whole number of shards, and at least 1",
        remedy="give such a number, or auto for as many as the nodes and their weights need",
    )


def parse_nodes_option(texts: Sequence[str] | None) -> dict[str, str] | None:
    """Parse the values of ``--nodes`` or ``--move-to`` as one node selector. Returns None if there is none."""
    return parse_node_selector(texts) if texts else None


def parse_patience(text: str) -> float:
    """Parse ``--patience`` into seconds. A number without a unit is seconds. Raises `InvalidInput`."""
    try:
        seconds = float(text)
    except ValueError:
        seconds = parse_typed_duration(text, allow_forever=False) / SECOND
    if math.isnan(seconds) or seconds < 1:
        raise InvalidInput(
            f"invalid value for --patience: {text[:60]!r}",
            value=text[:60],
            rule="a node gets at least 1s to answer",
            remedy="write it as 30s or 2m",
        )
    return seconds


def new_random_id() -> int:
    """Return a random id for a new cluster or epoch. It has 63 bits, so that Go programs can read it as signed."""
    return secrets.randbelow(2**63 - 1) + 1
