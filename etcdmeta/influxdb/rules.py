"""The problems that imported metadata can have, and what an import does about each of them.

InfluxDB accepts files with nearly all of these problems; etcdmeta's own rules are stricter. Each kind of problem has a
fixed treatment: it is repaired, or kept because etcdmeta can store it, or the whole import is refused. Nothing is left
out without being listed. With ``--strict`` any problem refuses the import.

`etcdmeta.influxdb.importing` finds the problems of InfluxDB's files, `etcdmeta.backup.document_problems` those of a
JSON document.
"""

from __future__ import annotations

from collections import Counter
from enum import StrEnum
from typing import NamedTuple

from etcdmeta.influxdb.sources import SourceUnreadable


class Treatment(StrEnum):
    """What an import does about a problem. If any problem is refused, nothing is imported."""

    REPAIRED = "repaired"
    KEPT = "kept"
    REFUSED = "refused"


_REPAIRED, _KEPT, _REFUSED = Treatment.REPAIRED, Treatment.KEPT, Treatment.REFUSED


class Rule(StrEnum):
    """A kind of problem, with what the import does about it, and why."""

    treatment: Treatment
    resolution: str

    def __new__(cls, name: str, treatment: Treatment, resolution: str) -> Rule:
        rule = str.__new__(cls, name)
        rule._value_, rule.treatment, rule.resolution = name, treatment, resolution
        return rule

    DUPLICATE_NAME = (
        "duplicate-name",
        _REPAIRED,
        "the first one keeps the name, because InfluxDB uses the first; the next is renamed to NAME~2",
    )
    DUPLICATE_USER = "duplicate-user", _REFUSED, "renaming one of the users could grant or remove access"
    EMPTY_NAME = "empty-name", _REPAIRED, "it is named `unnamed`, because databases and policies need a name"
    EMPTY_USER = "empty-user", _REFUSED, "giving the user a name would allow logins that are impossible now"
    NAMELESS = "nameless", _KEPT, "InfluxDB 1.x can create queries and subscriptions without a name"
    UNREADABLE_NAME = "unreadable-name", _KEPT, "the name is not UTF-8; its bytes are kept"
    UNUSUAL_NAME = "unusual-name", _KEPT, "the name is kept, although InfluxDB 1.x would not create it"
    UNREADABLE_ADDRESS = "unreadable-address", _REFUSED, "an address or mode that is not UTF-8 cannot be stored"
    DANGLING_DEFAULT = "dangling-default", _REPAIRED, "the database gets no default policy"
    DURATION_NEGATIVE = "duration-negative", _REFUSED, "a duration cannot be negative"
    GROUP_DURATION_UNSET = "group-duration-unset", _REPAIRED, "it is derived from the policy's duration, as in InfluxDB"
    TINY_SIZE = "tiny-size", _KEPT, "the number counts bytes; if you meant another unit, correct it before the import"
    NO_REPLICAS = "no-replicas", _REPAIRED, "it is set to 1, the minimum"
    ID_ZERO = "id-zero", _REFUSED, "ids start at 1"
    DUPLICATE_NODE = "duplicate-node", _REFUSED, "each node must have its own id and its own address"
    DUPLICATE_GROUP_ID = (
        "duplicate-group-id",
        _REPAIRED,
        "the later group gets a new id, which does not affect the data on disk",
    )
    DUPLICATE_SHARD_ID = (
        "duplicate-shard-id",
        _REFUSED,
        "the data on disk is stored under the shard's id, so the id must be unique",
    )
    COUNTER_TOO_LOW = "counter-too-low", _REPAIRED, "it is raised to the highest id in use"
    NO_IDS_LEFT = "no-ids-left", _REFUSED, "new ids continue from the highest one; above 2^63 they would soon run out"
    START_AFTER_END = "start-after-end", _REFUSED, "a shard group that is not deleted must end after it starts"
    TIME_UNSET = "time-unset", _KEPT, "0 is read as 1970-01-01; InfluxDB itself reads it as unset after a restart"
    TIME_OUT_OF_RANGE = (
        "time-out-of-range",
        _REPAIRED,
        "it is set to the earliest or latest time that InfluxDB 1.x supports",
    )
    TIME_OVERFLOW = (
        "time-overflow",
        _REPAIRED,
        "the group starts at the earliest or ends at the latest time: InfluxDB stored a time of more than 64 bits",
    )
    OVERLAPPING_GROUPS = (
        "overlapping-groups",
        _REPAIRED,
        "the group that starts first is truncated where the next one starts: reads still use both, writes only one",
    )
    GROUP_WITHOUT_SHARDS = (
        "group-without-shards",
        _REPAIRED,
        "it is marked deleted, as InfluxDB does when the last shard is removed",
    )
    SHARD_WITHOUT_OWNERS = (
        "shard-without-owners",
        _KEPT,
        "`shard status` shows such shards; --owner NODE assigns an owner to them",
    )
    OWNER_TWICE = "owner-twice", _REPAIRED, "the duplicate is left out"
    OWNER_IS_NO_NODE = (
        "owner-is-no-node",
        _REPAIRED,
        "the node is recorded as removed, so that its id is not used again",
    )
    BOTH_KINDS_OF_OWNERS = "both-kinds-of-owners", _REPAIRED, "OwnerIDs count, as in InfluxDB"
    META_NODE_ONLY = (
        "meta-node-only",
        _REPAIRED,
        "left out: the node owns no data and only took part in raft, which etcd replaces",
    )
    PRIVILEGE_UNKNOWN = "privilege-unknown", _REPAIRED, "it is read as no privilege"
    PRIVILEGE_TWICE = "privilege-twice", _REPAIRED, "the last one counts, as in InfluxDB"
    PRIVILEGE_ON_NOTHING = "privilege-on-nothing", _REPAIRED, "left out: the database does not exist"
    HASH_UNUSABLE = "hash-unusable", _KEPT, "not a bcrypt hash: the user cannot log in until the password is set again"
    MODE_UNKNOWN = "mode-unknown", _KEPT, "the mode is kept, although it is neither ANY nor ALL"
    SECRET_IN_DESTINATION = (
        "secret-in-destination",
        _KEPT,
        "anybody with access to the metadata can read it; `sub create` would refuse it",
    )
    QUERY_NOT_RENAMED = (
        "query-not-renamed",
        _KEPT,
        "its text is kept, and may still use the old name of the database: drop the query and create it again",
    )
    ODD_ENCODING = "odd-encoding", _REPAIRED, "read as protobuf does: unknown fields are ignored"
    UNKNOWN_KEY = "unknown-key", _REPAIRED, "left out: a later version of etcdmeta may have written it"
    VALUE_UNKNOWN = "value-unknown", _KEPT, "a later version may know it; until then it serves and allows nothing"
    SAME_ADDRESS = "same-address", _KEPT, "both nodes are kept, although their copies are on one machine: remove one"


MAX_PROBLEMS = 100_000
"""More are a sign of damage. Those that every shard or group of a sound file can have do not count."""
_UNCOUNTED = frozenset(
    {
        Rule.SHARD_WITHOUT_OWNERS,
        Rule.BOTH_KINDS_OF_OWNERS,
        Rule.OVERLAPPING_GROUPS,
        Rule.GROUP_WITHOUT_SHARDS,
        Rule.UNKNOWN_KEY,
        Rule.VALUE_UNKNOWN,
    }
)


class Problem(NamedTuple):
    """One problem in the metadata. ``path`` is the affected field, as in ``Databases[2].DefaultRetentionPolicy``."""

    rule: Rule
    path: str
    description: str


class ProblemList(list[Problem]):
    """The problems found."""

    _counted = 0

    def add(self, rule: Rule, path: str, description: str) -> None:
        """Raises `SourceUnreadable` after `MAX_PROBLEMS`."""
        self._counted += rule not in _UNCOUNTED
        if self._counted > MAX_PROBLEMS:
            raise SourceUnreadable(
                f"the source has too many problems, such as {path}: {description} ({rule})",
                value=path,
                rule=f"the limit is {MAX_PROBLEMS:,} problems",
                remedy="the file is damaged; use another copy",
            )
        self.append(Problem(rule, path, description))

    @property
    def counts(self) -> Counter[Rule]:
        return Counter(problem.rule for problem in self)

    @property
    def has_refused(self) -> bool:
        return any(problem.rule.treatment is Treatment.REFUSED for problem in self)
