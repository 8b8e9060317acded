"""Keys have the form that schemas/README.md describes, can be parsed again, and sort by id and time."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from etcdmeta.errors import InvalidName
from etcdmeta.model.names import text_from_bytes
from etcdmeta.records import keys
from etcdmeta.records.keys import Keyspace, RecordKind, RecordRef
from tests.records.strategies import ids, names, times

A, B, C, D = 0xA, 0xB, 0xC, 2**64 - 1
HEX_A, HEX_B, HEX_C, HEX_D = b"000000000000000a", b"000000000000000b", b"000000000000000c", b"ffffffffffffffff"

TABLE: list[tuple[bytes, bytes, RecordRef]] = [
    (keys.CLUSTER, b"state/cluster", (RecordKind.CLUSTER, ())),
    (keys.GENERATION, b"state/generation", (RecordKind.GENERATION, ())),
    (keys.database_name("metrics"), b"state/name/db/=metrics", (RecordKind.DATABASE_NAME, ("metrics",))),
    (keys.user_name("é/a"), b"state/name/user/=%C3%A9%2Fa", (RecordKind.USER_NAME, ("é/a",))),
    (keys.host_name("db-1:8088"), b"state/name/host/=db-1%3A8088", (RecordKind.HOST_NAME, ("db-1:8088",))),
    (keys.identity_name("0aff"), b"state/name/identity/=0aff", (RecordKind.IDENTITY_NAME, ("0aff",))),
    (keys.node(A), b"state/node/" + HEX_A, (RecordKind.NODE, (A,))),
    (keys.user(D), b"state/user/" + HEX_D, (RecordKind.USER, (D,))),
    (keys.database_info(A), b"state/db/" + HEX_A + b"/info", (RecordKind.DATABASE, (A,))),
    (keys.policy_name(A, ""), b"state/db/" + HEX_A + b"/name/=", (RecordKind.POLICY_NAME, (A, ""))),
    (keys.custom(A, "a/b"), b"state/db/" + HEX_A + b"/custom/=a%2Fb", (RecordKind.CUSTOM, (A, "a/b"))),
    (keys.query(A, "."), b"state/db/" + HEX_A + b"/cq/=%2E", (RecordKind.QUERY, (A, "."))),
    (keys.grant(A, B), b"state/db/" + HEX_A + b"/grant/" + HEX_B, (RecordKind.GRANT, (A, B))),
    (keys.policy_info(A, B), b"state/db/" + HEX_A + b"/rp/" + HEX_B + b"/info", (RecordKind.POLICY, (A, B))),
    (
        keys.subscription(A, B, "\0"),
        b"state/db/" + HEX_A + b"/rp/" + HEX_B + b"/sub/=%00",
        (RecordKind.SUBSCRIPTION, (A, B, "\0")),
    ),
    (
        keys.group(A, B, 0, C),
        b"state/db/" + HEX_A + b"/rp/" + HEX_B + b"/group/8000000000000000/" + HEX_C,
        (RecordKind.GROUP, (A, B, 0, C)),
    ),
    (
        keys.group(A, B, -1, C),
        b"state/db/" + HEX_A + b"/rp/" + HEX_B + b"/group/7fffffffffffffff/" + HEX_C,
        (RecordKind.GROUP, (A, B, -1, C)),
    ),
    (keys.plan(A), b"state/plan/" + HEX_A, (RecordKind.PLAN, (A,))),
    (keys.plan_moves(A, B), b"state/plan/" + HEX_A + b"/moves/" + HEX_B, (RecordKind.PLAN_MOVES, (A, B))),
    (keys.file_report(A), b"state/files/" + HEX_A, (RecordKind.FILE_REPORT, (A,))),
    (keys.verification(A), b"state/verification/" + HEX_A, (RecordKind.VERIFICATION, (A,))),
    (keys.job("a.b"), b"state/job/=a%2Eb", (RecordKind.JOB, ("a.b",))),
    (keys.starts(A), b"state/starts/" + HEX_A, (RecordKind.STARTS, (A,))),
    (keys.drop(A), b"state/drop/" + HEX_A, (RecordKind.DROP, (A,))),
    (keys.seen_drops(A), b"state/seen/" + HEX_A, (RecordKind.SEEN_DROPS, (A,))),
    (keys.leftovers(A), b"state/leftovers/" + HEX_A, (RecordKind.LEFTOVERS, (A,))),
    (keys.sizes(A, B), b"state/sizes/" + HEX_A + b"/" + HEX_B, (RecordKind.SIZES, (A, B))),
    (keys.import_(A), b"state/import/" + HEX_A, (RecordKind.IMPORT, (A,))),
    (keys.liveness(A), b"state/live/" + HEX_A, (RecordKind.LIVENESS, (A,))),
    (
        keys.progress(A, B, C, D),
        b"state/progress/" + b"/".join([HEX_A, HEX_B, HEX_C, HEX_D]),
        (RecordKind.PROGRESS, (A, B, C, D)),
    ),
]


@pytest.mark.parametrize(
    ("made", "key", "ref"), TABLE, ids=lambda value: value.decode() if type(value) is bytes else ""
)
def test_key_has_the_documented_form(made: bytes, key: bytes, ref: RecordRef) -> None:
    assert made == key
    assert keys.parse_key(key) == ref
    assert keys.format_key(ref) == key


def test_table_covers_every_kind() -> None:
    assert {ref[0] for _, _, ref in TABLE} == set(RecordKind) - {RecordKind.OTHER}


@pytest.mark.parametrize(
    ("key", "expected"),
    [
        (keys.ledger("0192-op"), b"ledger/0192-op"),
        (keys.ledger("0192-op", 2), b"ledger/0192-op/2"),
        (keys.id_counter("shard"), b"ids/shard"),
        (keys.leader("retention"), b"lead/retention"),
        (keys.secret(A), b"secret/" + HEX_A),
    ],
)
def test_keys_that_are_not_cached_are_outside_of_state(key: bytes, expected: bytes) -> None:
    assert key == expected
    assert not key.startswith(keys.STATE_PREFIX)
    assert keys.parse_key(key) == (RecordKind.OTHER, ())


refs: st.SearchStrategy[RecordRef] = st.one_of(
    st.sampled_from([(RecordKind.CLUSTER, ()), (RecordKind.GENERATION, ())]),
    st.tuples(
        st.sampled_from(
            [RecordKind.DATABASE_NAME, RecordKind.USER_NAME, RecordKind.HOST_NAME, RecordKind.IDENTITY_NAME]
        ),
        st.tuples(names),
    ),
    st.tuples(
        st.sampled_from([RecordKind.NODE, RecordKind.USER, RecordKind.DATABASE, RecordKind.PLAN, RecordKind.LIVENESS]),
        st.tuples(ids),
    ),
    st.tuples(st.sampled_from([RecordKind.POLICY_NAME, RecordKind.QUERY]), st.tuples(ids, names)),
    st.tuples(st.sampled_from([RecordKind.GRANT, RecordKind.POLICY, RecordKind.PLAN_MOVES]), st.tuples(ids, ids)),
    st.tuples(st.just(RecordKind.SUBSCRIPTION), st.tuples(ids, ids, names)),
    st.tuples(st.just(RecordKind.GROUP), st.tuples(ids, ids, times, ids)),
    st.tuples(st.just(RecordKind.PROGRESS), st.tuples(ids, ids, ids, ids)),
)


@given(refs)
def test_parse_key_is_the_inverse_of_format_key(ref: RecordRef) -> None:
    key = keys.format_key(ref)
    assert key.startswith(keys.STATE_PREFIX)
    assert keys.parse_key(key) == ref


@given(st.binary(max_size=300).map(text_from_bytes))
def test_name_survives_encoding_and_decoding(name: str) -> None:
    encoded = keys.encode_name(name)
    assert encoded.isascii()
    assert b"/" not in encoded
    assert keys.decode_name(encoded) == name


@given(names, names)
def test_different_names_have_different_keys(one: str, other: str) -> None:
    assert (keys.encode_name(one) == keys.encode_name(other)) == (one == other)


@given(times, times, ids, ids)
def test_group_keys_sort_by_time_including_before_1970(one: int, other: int, first: int, second: int) -> None:
    a, b = keys.group(1, 1, one, first), keys.group(1, 1, other, second)
    assert (a < b) == ((one, first) < (other, second))


@given(st.binary(max_size=4), st.binary(max_size=4))
def test_prefix_end_bounds_exactly_the_keys_with_the_prefix(prefix: bytes, more: bytes) -> None:
    end = keys.prefix_end(prefix)
    if end != b"\0":
        assert prefix <= prefix + more < end
        assert not end.startswith(prefix)
    else:
        assert set(prefix) <= {0xFF}


RANGES: dict[str, tuple[tuple[bytes, bytes], Callable[[RecordRef], bool]]] = {
    "nodes": (keys.NODES_RANGE, lambda ref: ref[0] is RecordKind.NODE),
    "database": (
        keys.database_range(A),
        lambda ref: keys.format_key(ref).startswith(b"state/db/" + HEX_A + b"/"),
    ),
    "policy": (
        keys.policy_range(A, B),
        lambda ref: ref[0] in {RecordKind.POLICY, RecordKind.SUBSCRIPTION, RecordKind.GROUP} and ref[1][:2] == (A, B),
    ),
    "groups": (keys.groups_range(A, B), lambda ref: ref[0] is RecordKind.GROUP and ref[1][:2] == (A, B)),
    "groups from -5 to 5": (
        keys.groups_starting_between(A, B, -5, 5),
        lambda ref: ref[0] is RecordKind.GROUP and ref[1][:2] == (A, B) and -5 <= int(ref[1][2]) < 5,
    ),
    "moves of a plan": (
        keys.plan_moves_range(A),
        lambda ref: ref[0] is RecordKind.PLAN_MOVES and ref[1][0] == A,
    ),
    "progress of a database": (
        keys.progress_range(A),
        lambda ref: ref[0] is RecordKind.PROGRESS and ref[1][0] == A,
    ),
    "progress of a policy": (
        keys.progress_range(A, B),
        lambda ref: ref[0] is RecordKind.PROGRESS and ref[1][:2] == (A, B),
    ),
}

near = st.sampled_from([0, 9, A, B, 16, 2**64 - 1])
near_refs: st.SearchStrategy[RecordRef] = st.one_of(
    st.tuples(
        st.sampled_from([RecordKind.NODE, RecordKind.USER, RecordKind.DATABASE, RecordKind.LIVENESS]), st.tuples(near)
    ),
    st.tuples(st.sampled_from([RecordKind.POLICY_NAME, RecordKind.QUERY]), st.tuples(near, names)),
    st.tuples(st.sampled_from([RecordKind.GRANT, RecordKind.POLICY]), st.tuples(near, near)),
    st.tuples(st.just(RecordKind.SUBSCRIPTION), st.tuples(near, near, names)),
    st.tuples(st.just(RecordKind.GROUP), st.tuples(near, near, st.integers(-9, 9), near)),
    st.tuples(st.just(RecordKind.PROGRESS), st.tuples(near, near, near, near)),
    refs,
)


@pytest.mark.parametrize("name", RANGES)
@given(ref=near_refs)
def test_range_contains_exactly_the_documented_records(name: str, ref: RecordRef) -> None:
    (start, end), belongs = RANGES[name]
    assert (start <= keys.format_key(ref) < end) == belongs(ref)


@pytest.mark.parametrize(
    "key",
    [
        b"",
        b"state/",
        b"state/cluster/",
        b"state/clusters",
        b"lead/cluster",  # only the last segment matches
        b"/etcdmeta/default/state/cluster",
        b"state/plan/" + HEX_A + b"/steps",  # of a later version
        b"state/plan/" + HEX_A + b"/moves",
        b"state/db/" + HEX_A + b"/rp/" + HEX_B + b"/stats",
        b"state/node/a",  # too short
        b"state/node/000000000000000A",  # upper case
        b"state/node/0x0000000000000a",  # forms that Python's int() accepts
        b"state/node/00000000000_000a",
        b"state/node/+00000000000000a",
        b"state/node/ 00000000000000a",
        b"state/node/-00000000000000a",
        b"state/node/0000000000000000a",  # over 64 bits
        b"state/node/",
        b"state/name/db/metrics",  # no =
        b"state/name/db/=a/b",
        b"state/name/db/=%2f",  # lower case
        b"state/name/db/=%41",  # encoded without need
        b"state/name/db/=%",
        b"state/name/db/=\xff",
    ],
)
def test_unknown_keys_have_kind_other(key: bytes) -> None:
    assert keys.parse_key(key) == (RecordKind.OTHER, ())


@given(refs, st.data())
def test_changed_key_never_parses_as_the_same_record(ref: RecordRef, data: st.DataObject) -> None:
    """Adds, removes or replaces one byte."""
    key = keys.format_key(ref)
    at = data.draw(st.integers(0, len(key)))
    byte = bytes([data.draw(st.integers(0, 255))])
    changed = data.draw(
        st.sampled_from([key[:at] + byte + key[at:], key[:at] + key[at + 1 :], key[:at] + byte + key[at + 1 :]])
    )
    found = keys.parse_key(changed)
    assert found == (RecordKind.OTHER, ()) or keys.format_key(found) == changed


@pytest.mark.parametrize("name", ["default", "prod", "a", "_", "a.b-c_D9", "x" * 63])
def test_valid_cluster_names(name: str) -> None:
    space = Keyspace(name)
    assert space.prefix == f"/etcdmeta/{name}/".encode()
    assert space.absolute(keys.CLUSTER) == space.prefix + b"state/cluster"
    assert space.relative(space.absolute(keys.node(3))) == keys.node(3)
    start, end = space.state_range
    assert start <= space.absolute(keys.node(3)) < end
    assert not start <= space.absolute(keys.secret(3)) < end


@pytest.mark.parametrize("name", ["", ".", "-a", "a/b", "a b", "é", "x" * 64, "a\n", "a\0"])
def test_invalid_cluster_names_are_refused(name: str) -> None:
    with pytest.raises(InvalidName) as caught:
        Keyspace(name)
    assert caught.value.value == name
    assert caught.value.rule
    assert caught.value.remedy
