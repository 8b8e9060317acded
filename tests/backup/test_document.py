"""JSON documents are complete and reproducible, and invalid ones are refused with the path of the invalid value."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import jsonschema
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from etcdmeta.backup import document as cluster_document
from etcdmeta.backup.create import read_metadata
from etcdmeta.backup.document import is_document, read_document, write_document
from etcdmeta.cache.metadata import ClusterMetadata, load_metadata, select_databases
from etcdmeta.errors import InvalidInput
from etcdmeta.model.custom_records import CustomRecord
from etcdmeta.model.durations import Duration
from etcdmeta.model.entities import (
    ClusterRecord,
    ContinuousQuery,
    Database,
    FrozenModel,
    Grant,
    Node,
    Record,
    RetentionPolicy,
    Shard,
    ShardGroup,
    ShardOwner,
    Subscription,
    User,
)
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_id_counter, encode_record, encode_secret
from etcdmeta.records.transaction import KeyValue
from etcdmeta.testing import local_store
from tests.backup.sample_cluster import fill_cluster, visible_lists
from tests.sizes import examples

if TYPE_CHECKING:
    from etcdmeta.store import MetaStore

SCHEMA = Path(__file__).parents[2] / "schemas" / "json" / "ClusterDocument.json"
VALIDATOR = jsonschema.Draft202012Validator(json.loads(SCHEMA.read_text()))


@pytest.fixture(scope="module")
def store() -> Iterator[MetaStore]:
    with local_store() as filled:
        fill_cluster(filled)
        yield filled


@pytest.fixture(scope="module")
def content(store: MetaStore) -> bytes:
    return write_document(read_metadata(store))


def test_a_document_is_complete_and_reproducible(store: MetaStore, content: bytes) -> None:
    assert write_document(read_metadata(store)) == content
    metadata, unknown_keys = read_document(content)
    assert unknown_keys == []
    assert visible_lists(metadata.snapshot) == visible_lists(store.snapshot())
    VALIDATOR.validate(json.loads(content))
    assert is_document(content[:100])
    assert is_document(json.dumps(json.loads(content), indent=4, sort_keys=True).encode()[:100])
    assert not is_document(b"{}")


def test_only_what_has_custom_records_has_their_key(store: MetaStore, content: bytes) -> None:
    assert content.count(b'"customRecords"') == 3
    assert b"customRecords" not in write_document(select_databases(read_metadata(store), {"😀": "😀"}))


def test_brackets_in_custom_records_are_not_taken_for_empty_lists(content: bytes) -> None:
    records = [{"name": name, "text": json.dumps("[" * 60_000)} for name in "abc"]
    metadata, _ = read_document(json.dumps(json.loads(content) | {"customRecords": records}).encode())
    assert len(metadata.snapshot.records()) == 3


def test_only_a_damaged_owner_has_the_keys_of_damage(content: bytes) -> None:
    assert b'"damage' not in content
    document = json.loads(content)
    shard = next(g["shards"][0] for d in document["databases"] for p in d["policies"] for g in p["groups"])
    shard["owners"][0] |= {"damage": "its file is missing", "damageAccepted": True}
    metadata, unknown_keys = read_document(json.dumps(document).encode())
    owner = metadata.snapshot.shard(int(shard["id"])).owners[0]
    assert (owner.damage, owner.damage_accepted, unknown_keys) == ("its file is missing", True, [])
    assert json.loads(write_document(metadata))["databases"] == document["databases"]


def test_only_weights_shard_counts_and_sizes_that_are_set_have_keys(content: bytes) -> None:
    assert not any(key in content for key in (b'"weight"', b'"agentWeight"', b'"shardsPerGroup"', b'"shardSizeBytes"'))
    assert not any(key in content for key in (b'"nodeSelector"', b'"moveAfter"', b'"moveTo"'))
    document = json.loads(content)
    document["nodes"][0] |= {"weight": 1.05, "agentWeight": 1}
    document["nodes"][1] |= {"labels": {"weight": "1.0", "agentWeight": "null"}}
    document["databases"][0]["policies"][0] |= {"shardsPerGroup": 10, "shardSizeBytes": 1024}
    document["databases"][0]["policies"][0] |= {"nodeSelector": {"disk": "ssd", "nodeSelector": "{}"}}
    document["databases"][0]["policies"][0] |= {"moveAfter": "168h0m0s", "moveTo": {"moveAfter": "0s"}}
    metadata, unknown_keys = read_document(json.dumps(document).encode())
    node, policy = metadata.snapshot.node(1), metadata.snapshot.databases()[0].policies()[0]
    assert (node.weight, node.agent_weight, policy.shards_per_group, unknown_keys) == (1.05, 1, 10, [])
    again = json.loads(write_document(metadata))
    assert (again["nodes"], again["databases"]) == (document["nodes"], document["databases"])


@pytest.mark.parametrize(
    ("path", "values"),
    [
        ("nodes.0.weight", (0, -1, 10_001, True, "heavy", "nan", None)),
        ("nodes.0.agentWeight", (0, True)),
        ("databases.0.policies.0.moveAfter", ("-1h", "soon", 2**63, True, None)),
        ("databases.0.policies.0.moveTo", ("disk=hdd", None)),
        ("databases.0.policies.0.shardsPerGroup", (-1, 1001, 1.5, True, "auto")),
    ],
)
def test_invalid_weights_and_shard_counts(content: bytes, path: str, values: tuple[Any, ...]) -> None:
    for value in values:
        document = json.loads(content)
        change(document, path, value)
        with pytest.raises(InvalidInput, match=rf"\[0\]\.{path.rpartition('.')[2]}: "):
            read_document(json.dumps(document).encode())


def test_numbers_of_another_program_are_exported_as_they_take_effect() -> None:
    node = Node(id=1, host="h:1", weight=float("inf"), agent_weight=float("nan"))
    cluster = ClusterRecord(cluster_id=1, epoch=1)
    records = [KeyValue(keys.CLUSTER, encode_record(cluster)), KeyValue(keys.node(1), encode_record(node))]
    again = read_document(write_document(load_metadata(records)))[0].snapshot.node(1)
    assert (again.weight, again.agent_weight) == (10_000, None)


NAMES = st.binary(min_size=1, max_size=8).map(lambda raw: raw.decode("utf-8", "surrogateescape")) | st.text(
    st.characters(exclude_categories=["Cs"]), min_size=1, max_size=6
)
TEXTS = st.text(st.characters(exclude_categories=["Cs"]), max_size=6)
TIMES = st.integers(MIN_TIME, MAX_TIME)
IDS = st.integers(1, 2**63 - 1)
OWNERS = st.builds(
    ShardOwner,
    node_id=st.integers(1, 4),
    status=st.sampled_from(["active", "copying", "leaving", "failed", "dozing"]),
    source=st.none() | IDS,
    attempt=st.integers(0, 9),
    since=st.none() | TIMES,
    reason=TEXTS,
    damage=TEXTS,
    damage_accepted=st.booleans(),
)


@st.composite
def cluster_metadata(draw: st.DrawFn) -> ClusterMetadata:
    """Anything that can be stored, even if no command creates it."""
    kvs: list[KeyValue] = []

    def put(key: bytes, value: bytes) -> None:
        kvs.append(KeyValue(key, value, len(kvs) + 2, len(kvs) + 2))

    put(keys.CLUSTER, encode_record(ClusterRecord(cluster_id=draw(IDS), epoch=1)))
    put(keys.GENERATION, b"")
    for number in range(1, 5):
        labels = draw(st.dictionaries(TEXTS, TEXTS, max_size=2))
        state = draw(st.sampled_from(["joined", "draining", "removing", "removed"]))
        put(
            keys.node(number),
            encode_record(Node(id=number, host=f"h{number}:1", labels=labels, state=state, joined_at=1)),
        )
    users = draw(st.lists(NAMES, max_size=3, unique=True))
    for number, name in enumerate(users, 1):
        put(keys.user(number), encode_record(User(id=number, name=name, admin=draw(st.booleans()))))
    shards = iter(draw(st.lists(IDS, min_size=40, max_size=40, unique=True)))
    groups = iter(draw(st.lists(IDS, min_size=20, max_size=20, unique=True)))
    for d, name in enumerate(draw(st.lists(NAMES, max_size=2, unique=True)), 1):
        policies = draw(st.lists(NAMES, max_size=2, unique=True))
        default = draw(st.integers(0, len(policies)))
        default_id = 10 * d + default if default else 0
        put(keys.database_info(d), encode_record(Database(id=d, name=name, default_policy_id=default_id)))
        for query in draw(st.lists(NAMES, max_size=2, unique=True)):
            put(keys.query(d, query), encode_record(ContinuousQuery(database_id=d, name=query, query=draw(NAMES))))
        for number in range(1, len(users) + 1):
            grant = Grant(database_id=d, user_id=number, privilege=draw(st.sampled_from(["none", "read", "later"])))
            put(keys.grant(d, number), encode_record(grant))
        for p, policy in enumerate(policies, 1):
            p += 10 * d  # noqa: PLW2901 - ids of policies are unique
            record = RetentionPolicy(
                id=p, database_id=d, name=policy, replicas=draw(st.integers(1, 9)),
                duration=Duration(draw(st.integers(0, MAX_TIME))),
                group_duration=Duration(draw(st.integers(1, MAX_TIME))),
            )  # fmt: skip
            put(keys.policy_info(d, p), encode_record(record))
            for sub_name in draw(st.lists(NAMES, max_size=2, unique=True)):
                destinations = tuple(draw(st.lists(TEXTS, max_size=2)))
                sub = Subscription(database_id=d, policy_id=p, name=sub_name, mode="ALL", destinations=destinations)
                put(keys.subscription(d, p, sub_name), encode_record(sub))
            edges = sorted(draw(st.lists(TIMES, max_size=8, unique=True)))
            for start, end in zip(edges[::2], edges[1::2], strict=False):
                made = tuple(
                    Shard(id=next(shards), last_attempt=draw(st.integers(0, 9)), owners=tuple(draw(
                        st.lists(OWNERS, max_size=3, unique_by=lambda owner: owner.node_id))))
                    for _ in range(draw(st.integers(0, 2)))
                )  # fmt: skip
                group = ShardGroup(
                    id=next(groups), database_id=d, policy_id=p, start=start, end=end, shards=made,
                    deleted_at=draw(st.none() | TIMES), truncated_at=draw(st.none() | st.integers(start, end)),
                )  # fmt: skip
                put(keys.group(d, p, start, group.id), encode_record(group))
    for number in range(1, len(users) + 1):
        put(keys.secret(number), encode_secret(draw(st.binary(max_size=9))))
    for kind, highest in draw(
        st.dictionaries(st.sampled_from(["node", "group", "plan"]), st.integers(0, 2**60))
    ).items():
        put(keys.id_counter(kind), encode_id_counter(highest))
    return load_metadata(kvs)


@pytest.mark.long
@settings(max_examples=examples(30), deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(cluster_metadata())
def test_any_metadata_is_written_and_read_again(metadata: ClusterMetadata) -> None:
    content = write_document(metadata)
    again, unknown_keys = read_document(content)
    assert unknown_keys == []
    assert visible_lists(again.snapshot) == visible_lists(metadata.snapshot)
    assert (again.password_hashes, again.max_ids) == (metadata.password_hashes, metadata.max_ids)
    content.decode()  # there are no lone surrogates, which other programs would lose
    VALIDATOR.validate(json.loads(content))


@pytest.mark.parametrize(
    ("model", "in_document", "exceptions"),
    [
        (Database, cluster_document.DocumentDatabase, {"default_policy_id"}),
        (
            RetentionPolicy,
            cluster_document.DocumentPolicy,
            {"group_duration", "shard_size", "max_size", "auto_replicas"},
        ),
        (ContinuousQuery, cluster_document.DocumentQuery, set()),
        (Subscription, cluster_document.DocumentSubscription, set()),
        (ShardGroup, cluster_document.DocumentGroup, {"exceeded_max_size"}),
        (
            Shard,
            cluster_document.DocumentShard,
            {"former_owners", "named_loss", "damaged_holders", "salvaged_holders", "restore_doubt"},
        ),
        (ShardOwner, cluster_document.DocumentOwner, {"retries", "faulty_source", "healing_problem", "lacks_points"}),
        (CustomRecord, cluster_document.DocumentCustomRecord, {"version"}),
        (User, cluster_document.DocumentUser, set()),
        (Grant, cluster_document.DocumentGrant, set()),
        (
            Node,
            cluster_document.DocumentNode,
            {"identity_hash", "reports_liveness", "down_since", "uses_gate", "agent_labels", "copies_failed_at"}
            | {"maintenance_until", "maintenance_reason", "runs_no_queries", "has_rows"},
        ),
    ],
)
def test_no_field_of_a_record_is_forgotten(model: type[FrozenModel], in_document: Any, exceptions: set[str]) -> None:
    """``exceptions``: fields that have another name in a document, or that are left out on purpose."""
    implied = {"database_id", "policy_id", "user_id", "place", *Record.model_fields}
    missing = model.model_fields.keys() - in_document.__dataclass_fields__.keys() - implied - exceptions
    assert not missing, f"export and import would lose these fields: add them to {in_document.__name__}"


def test_missing_optional_keys_have_defaults() -> None:
    """A person or another program can write a small document."""
    group = {"id": "1", "start": "2026-11-23T00:00:00Z", "end": "2026-11-24T00:00:00Z"}
    durations = {
        "duration": "0s",
        "durationNs": 0,
        "shardGroupDuration": "24h0m0s",
        "shardGroupDurationNs": 86_400 * 10**9,
    }
    policy = {"id": "1", "name": "p", **durations, "replicas": 1, "groups": [group]}
    document = {
        "apiVersion": "etcdmeta/v1",
        "kind": "ClusterDocument",
        "databases": [{"id": "1", "name": "d", "policies": [policy]}],
    }
    metadata, _ = read_document(json.dumps(document).encode())
    assert [found.id for found in metadata.snapshot.policy("d", "p").groups()] == [1]
    assert metadata.snapshot.database("d").default_policy is None


def test_unknown_keys_are_reported_and_left_out(store: MetaStore, content: bytes) -> None:
    document = json.loads(content)
    for path in ("news", "nodes.1.news", "databases.0.news", "databases.0.policies.0.groups.2.shards.0.owners.0.news"):
        change(document, path, {"a": 1})
    metadata, unknown_keys = read_document(json.dumps(document).encode())
    owner_path = "databases[0].policies[0].groups[2].shards[0].owners[0].news"
    assert sorted(unknown_keys) == ["databases[0].news", owner_path, "news", "nodes[1].news"]
    assert visible_lists(metadata.snapshot) == visible_lists(store.snapshot())
    change(document, "nodes.1.id", None)
    with pytest.raises(InvalidInput, match=r"nodes\[1\]\.id"):
        read_document(json.dumps(document).encode())


def change(document: Any, path: str, value: Any) -> None:
    """Sets the value at a path such as ``nodes.1.id``, or deletes it if the value is ``...``."""
    *parents, last = [int(part) if part.isdigit() else part for part in path.split(".")]
    for key in parents:
        document = document[key]
    if value is ...:
        del document[last]
    else:
        document[last] = value


GROUP = "databases.0.policies.0.groups.0"
GROUP_PATH = "databases[0].policies[0].groups[0]"


@pytest.mark.parametrize(
    ("path", "value", "message"),
    [
        ("apiVersion", "etcdmeta/v2", "apiVersion: "),
        ("kind", "DatabaseList", "kind: "),
        ("clusterId", "-", "clusterId: "),
        ("counters.node", "x", "counters.node: "),
        ("nodes.0.host", ..., "nodes[0].host: Field required"),
        ("nodes.1.id", "1", "the node 1 is not unique"),
        ("nodes.1.host", "h1:8088", "the host name 'h1:8088' is not unique"),
        ("nodes.1.labels", [], "nodes[1].labels: "),
        ("databases.1.name", "metrics", "the database name 'metrics' is not unique"),
        ("databases.1.name", {"base64": "?"}, "databases[1].name: "),
        ("databases.0.defaultPolicy", "nope", "has no policy 'nope'"),
        ("databases.0.queries.0.query", None, "databases[0].queries[0].query: "),
        ("databases.0.policies.0.durationNs", 5, "the durations of policy 'autogen' differ"),
        ("databases.0.policies.0.replicas", 0, "databases[0].policies[0].replicas: "),
        ("databases.0.policies.0.subscriptions.1.name", "z", "the subscription 'z' is not unique"),
        (f"{GROUP}.id", "x", f"{GROUP_PATH}.id: "),
        (f"{GROUP}.end", "yesterday", f"{GROUP_PATH}.end: "),
        (f"{GROUP}.end", "2026-13-01T00:00:00Z", f"{GROUP_PATH}.end: "),
        (f"{GROUP}.end", "2000-01-01T00:00:00Z", "group 1 does not end after it starts"),
        (f"{GROUP}.end", "2027-01-01T00:00:00Z", "groups 1 and 3 of policy 'autogen' overlap"),
        (f"{GROUP}.id", "3", "the group 3 is not unique"),
        (f"{GROUP}.id", str(2**64), f"{GROUP_PATH}.id: Input should be less than"),
        (f"{GROUP}.deletedAt", 2**64, f"{GROUP_PATH}.deletedAt: "),
        (f"{GROUP}.truncatedAt", [], f"{GROUP_PATH}.truncatedAt: "),
        (f"{GROUP}.shards.0.owners.0.attempt", -1, "Value out of range"),
        (f"{GROUP}.shards", {}, f"{GROUP_PATH}.shards: "),
        (f"{GROUP}.shards.0.id", "2", "the shard 2 is not unique"),
        (f"{GROUP}.shards.0.owners.0.nodeId", "99", "shard 1 has the owner 99, but there is no such node"),
        ("customRecords.0.text", {"a": 1}, "customRecords[0].text: Value error, write the JSON inside a string"),
        ("customRecords.0.text", ..., "customRecords[0].text: Field required"),
        ("customRecords.0.name", "", "customRecords[0]: "),
        ("customRecords", [{"name": "a", "text": "1"}] * 2, "the custom record 'a' is not unique"),
        ("databases.0.customRecords.0.text", "{a: 1}", "databases[0].customRecords[0]: the value is not JSON"),
        pytest.param("customRecords.0.text", " " * 70_000, "customRecords[0]: the value has 70,000 bytes", id="large"),
        ("users.0.hash", None, "users[0].hash: "),
        ("users.1.grants.0.database", "nope", "a privilege on 'nope', which does not exist"),
        ("users.1.admin", "perhaps", "users[1].admin: "),
    ],
)
def test_an_invalid_value_is_reported(content: bytes, path: str, value: Any, message: str) -> None:
    document = json.loads(content)
    change(document, path, value)
    with pytest.raises(InvalidInput) as caught:
        read_document(json.dumps(document).encode())
    assert message in caught.value.message


@pytest.mark.parametrize(
    "content", [b"", b'{"apiVersion": "etcdmeta/v1"', b"[]", b"[" * 100_000, b'{"generation": NaN}', b"\xff\xfe\x00"]
)
def test_other_files_are_refused(content: bytes) -> None:
    with pytest.raises(InvalidInput):
        read_document(content)


@pytest.mark.long
def test_changed_bits_raise_a_typed_error_or_give_another_document(content: bytes, rng: Any) -> None:
    for _ in range(2_000):
        damaged = bytearray(content)
        for _ in range(rng.randint(1, 3)):
            damaged[rng.randrange(len(content))] ^= 1 << rng.randrange(8)
        try:
            read_document(bytes(damaged[: rng.choice([len(content), rng.randrange(len(content))])]))
        except InvalidInput:
            continue
