"""Decoding watches of agents, parsing their addresses, and converting their errors."""

from __future__ import annotations

import math
from typing import Any

import grpc
import pytest

from etcdmeta import errors
from etcdmeta.consensus.agent import parse_agents
from etcdmeta.consensus.agent.errors import call_error
from etcdmeta.consensus.agent.messages import WatchDecoder, cluster_name_in, encode_advise_request, is_state_range
from etcdmeta.consensus.base import Ambiguous, Compacted, FutureRevision
from etcdmeta.records import keys
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.transaction import AgentWatchResponse, Compare, Delete, DeleteRange, Put, Read, Transaction
from etcdmeta.rpc.errors import DETAILS_KEY, error_to_status
from etcdmeta.rpc.pb import agent_pb2 as pb


def revision(number: int, *keys: bytes, joined: bool = False) -> pb.Revision:
    events = [pb.Event(kv=pb.Record(key=key, mod_revision=number)) for key in keys]
    return pb.Revision(revision=number, joined=joined, events=events)


def decode(decoder: WatchDecoder, **fields: Any) -> list[tuple[int, list[bytes], bool, bool]]:
    """Decodes one message. Returns the header's revision, keys, ``joined`` and ``created`` of each response."""
    freshness = fields.pop("freshness", pb.Freshness(age=1.5, live=True))
    answers = list(decoder.decode(pb.WatchResponse(freshness=freshness, **fields)))
    assert all(isinstance(answer, AgentWatchResponse) for answer in answers)
    return [(a.header.revision, [e.kv.key for e in a.events], a.joined, a.created) for a in answers]


def test_consecutive_revisions_are_one_response_and_a_joined_one_is_separate() -> None:
    decoder = WatchDecoder(4)
    assert decode(decoder, opened=True, revision=9) == [(4, [], False, True)]
    revisions = [revision(5, b"a"), revision(6, b"b", b"c"), revision(8, b"d", joined=True), revision(9, b"e")]
    assert decode(decoder, revisions=revisions, revision=9) == [
        (6, [b"a", b"b", b"c"], False, False),
        (8, [b"d"], True, False),
        (9, [b"e"], False, False),
    ]
    assert decode(decoder, revision=9) == [(9, [], False, False)]


def test_newer_revision_without_events_is_a_joined_response() -> None:
    decoder = WatchDecoder(4)
    assert decode(decoder, revision=7) == [(7, [], True, False)], "nothing changed up to this revision"
    assert decode(decoder, revision=5) == [(7, [], False, False)], "an older revision of another agent does not go back"
    assert decode(decoder, revisions=[revision(8, b"a")], revision=10) == [
        (8, [b"a"], False, False),
        (10, [], True, False),
    ]


def test_created_response_does_not_skip_following_events() -> None:
    decoder = WatchDecoder(4)
    assert decode(decoder, opened=True, revision=9, revisions=[revision(5, b"a")]) == [
        (4, [], False, True),
        (5, [b"a"], False, False),
    ]
    assert decode(decoder, revisions=[revision(6, b"b")], revision=6) == [(6, [b"b"], False, False)]


def test_responses_contain_the_age_of_the_agents_snapshot() -> None:
    for freshness, expected in (
        (pb.Freshness(age=1.5, live=True), (1.5, True)),
        (pb.Freshness(age=0.0), (0.0, False)),
        (pb.Freshness(), (None, False)),
    ):
        message = pb.WatchResponse(opened=True, revisions=[revision(5, b"a")], freshness=freshness)
        assert {(answer.age, answer.live) for answer in WatchDecoder(4).decode(message)} == {expected}


@pytest.mark.parametrize(
    ("freshness", "for_store", "for_agent"),
    [
        (pb.Freshness(), math.inf, 0.0),
        (pb.Freshness(outage_age=0.0), 0.0, 0.0),
        (pb.Freshness(outage_age=7.0), 7.0, 0.0),
        (pb.Freshness(live=True), math.inf, math.inf),
    ],
)
def test_a_source_without_etcd_confirms_an_outage_only_for_another_agent(
    freshness: pb.Freshness, for_store: float, for_agent: float
) -> None:
    message = pb.WatchResponse(freshness=freshness)
    assert [answer.outage_age for answer in WatchDecoder(4).decode(message)] == [for_store]
    assert [answer.outage_age for answer in WatchDecoder(4, for_agent=True).decode(message)] == [for_agent]


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("agent://h1:8188,h2:8189", ["h1:8188", "h2:8189"]),
        ("agent://h1,h2", ["h1:8188", "h2:8188"]),
        ("agents://h1,h2:1", ["https://h1:8188", "https://h2:1"]),
        ("agent://h1,agents://h2", ["h1:8188", "https://h2:8188"]),
        (["h1:1", "https://h2:2"], ["h1:1", "https://h2:2"]),
        ("agent://[::1],[::2]:7/", ["[::1]:8188", "[::2]:7"]),
        ("agent://h1:1,h1:1", ["h1:1"]),
        ("agent://h1,h2,", ["h1:8188", "h2:8188"]),
    ],
)
def test_valid_agents(given: str | list[str], expected: list[str]) -> None:
    assert [str(endpoint) for endpoint in parse_agents(given)] == expected
    assert all(endpoint.tls for endpoint in parse_agents(given, secure=True))


@pytest.mark.parametrize("text", ["", "agent://", "agent://,", "ftp://h1", "agent://h 1", "agent://h1:", "h1:99999"])
def test_invalid_agents(text: str) -> None:
    with pytest.raises(errors.InvalidAddress) as caught:
        parse_agents(text)
    assert caught.value.value == text
    assert "8188" in (caught.value.remedy or "")


def test_cluster_and_range_are_recognised_from_keys() -> None:
    keyspace = Keyspace("prod.eu-1")
    assert cluster_name_in(keyspace.absolute(b"ledger/x")) == "prod.eu-1"
    assert cluster_name_in(b"other/x") == ""
    assert is_state_range(*keyspace.state_range)
    start, end = keyspace.state_range
    assert not is_state_range(start, end + b"x")
    assert not is_state_range(start + b"live/", start + b"live0")


def test_only_puts_of_one_ephemeral_key_can_be_encoded() -> None:
    absolute = Keyspace("prod").absolute
    live, record = absolute(b"state/live/1"), absolute(b"state/node/1")
    request = encode_advise_request(Transaction((Compare.absent(live),), (Put(live, b"x", 7),), (Read(live),)))
    assert request.cluster == "prod"
    assert request.writes[0].kv.lease == 7
    group = absolute(keys.group(1, 2, 0, 3))
    assert (
        encode_advise_request(Transaction((Compare.mod_revision(group, 5),), (Put(live, b""),))).compares[0].key
        == group
    )
    for txn in (
        Transaction((), (Put(group, b""),)),
        Transaction((), (Put(live, b""),), (Read(group),)),
        Transaction((), (Put(record, b""),)),
        Transaction((), (Put(live, b""), Put(live + b"0", b""))),
        Transaction((), (Delete(live),)),
        Transaction((), (Put(live, b""),), (Read(record),)),
        Transaction((), (DeleteRange(live, live + b"0"),)),
        Transaction((Compare.empty_range(live, live + b"0"),), ()),
    ):
        with pytest.raises(errors.Defect):
            encode_advise_request(txn)


class RpcError(grpc.RpcError):
    def __init__(self, code: grpc.StatusCode, details: str = "", trailer: bytes | None = None) -> None:
        self.code = lambda: code
        self.details = lambda: details
        self.trailing_metadata = lambda: () if trailer is None else ((DETAILS_KEY, trailer),)


def to_rpc_error(error: errors.EtcdMetaError) -> RpcError:
    return RpcError(grpc.StatusCode.UNKNOWN, error.message, error_to_status(error).SerializeToString())


@pytest.mark.parametrize("repeatable", [True, False])
def test_error_of_an_agent_is_raised_unchanged(repeatable: bool) -> None:
    for error in (
        errors.DatabaseNotFound("gone", value="db"),
        errors.Unavailable("etcd is away"),
        errors.TooManyRequests("enough", value=64),
        errors.OutcomeUnknown("unknown", operation_id="id"),
        errors.Defect("broken"),
    ):
        exception = call_error(to_rpc_error(error), "h:1", repeatable=repeatable)
        assert (type(exception), exception.message, exception.value) == (type(error), error.message, error.value)
    exception = call_error(to_rpc_error(errors.StoreClosed("closed")), "h:1", repeatable=repeatable)
    assert type(exception) is errors.Unavailable, "the agent's store is closed, not the caller's"


def test_error_without_details_of_an_agent() -> None:
    code = grpc.StatusCode
    for failure in (
        RpcError(code.UNAVAILABLE, "Socket closed"),
        RpcError(code.DEADLINE_EXCEEDED),
        RpcError(code.CANCELLED),
        RpcError(code.INTERNAL, "RST_STREAM"),
        RpcError(code.UNKNOWN, "x", b"\xff garbage"),
    ):
        assert isinstance(call_error(failure, "h:1", repeatable=False), Ambiguous)
        unavailable = call_error(failure, "h:1", repeatable=True)
        assert type(unavailable) is errors.Unavailable
        assert "h:1" in unavailable.message
    refused = RpcError(code.UNAVAILABLE, "failed to connect to all addresses; last error: x: Connection refused")
    assert type(call_error(refused, "h:1", repeatable=False)) is errors.Unavailable, "nothing was sent"


@pytest.mark.parametrize("repeatable", [True, False])
@pytest.mark.parametrize(
    ("code", "details", "kind"),
    [
        ("UNIMPLEMENTED", "Method not found!", errors.UnsupportedVersion),
        ("UNAVAILABLE", "Trying to connect an http1.x server", errors.UnsupportedVersion),
        ("RESOURCE_EXHAUSTED", "Received message larger than max (9 vs. 8)", errors.MessageTooLarge),
        ("PERMISSION_DENIED", "", errors.PermissionDenied),
        ("UNAUTHENTICATED", "", errors.Unauthenticated),
    ],
)
def test_refusals_by_grpc_are_definite(repeatable: bool, code: str, details: str, kind: type) -> None:
    exception = call_error(RpcError(grpc.StatusCode[code], details), "h:1", repeatable=repeatable)
    assert type(exception) is kind
    assert "h:1" in exception.message


def test_exceptions_of_a_strategy_are_decoded() -> None:
    from google.rpc import error_details_pb2, status_pb2

    for reason, metadata, kind in (
        ("COMPACTED", {"compactRevision": "17"}, Compacted),
        ("COMPACTED", {}, Compacted),
        ("FUTURE_REVISION", {}, FutureRevision),
        ("AMBIGUOUS", {}, errors.Unavailable),
    ):
        status = status_pb2.Status(code=11, message="out of range")
        status.details.add().Pack(error_details_pb2.ErrorInfo(reason=reason, domain="etcdmeta", metadata=metadata))
        failure = RpcError(grpc.StatusCode.OUT_OF_RANGE, "", status.SerializeToString())
        exception = call_error(failure, "h:1", repeatable=True)
        assert type(exception) is kind
        assert type(call_error(failure, "h:1", repeatable=False)) is (Ambiguous if reason == "AMBIGUOUS" else kind)
        if isinstance(exception, Compacted):
            assert exception.compact_revision == int(metadata.get("compactRevision", 0))


@pytest.mark.parametrize(
    ("details", "words"),
    [
        ("failed to connect to all addresses; last error: x: Socket closed", "--cert"),
        ("failed to connect to all addresses; last error: x: Connection refused", "running"),
        ("last error: UNKNOWN: x: connection attempt timed out before receiving SETTINGS frame", "is it paused"),
    ],
)
def test_failed_handshake_has_a_remedy(details: str, words: str) -> None:
    assert words in str(call_error(RpcError(grpc.StatusCode.UNAVAILABLE, details), "h:1", repeatable=True))
