"""Removes the secrets of subscriptions from the responses for a client that may only read."""

from __future__ import annotations

import re
from collections.abc import Iterator

from google.protobuf.message import DecodeError

from etcdmeta.model.names import mask_destination
from etcdmeta.records.pb import records_pb2
from etcdmeta.rpc.pb import agent_pb2 as pb

_Response = pb.FetchResponse | pb.WatchResponse | pb.ReadResponse
_RESPONSES_WITH_RECORDS: dict[str, type[_Response]] = {
    "Fetch": pb.FetchResponse,
    "Watch": pb.WatchResponse,
    "Read": pb.ReadResponse,
}
_SUBSCRIPTION_KEY = re.compile(rb"/state/db/\w+/rp/\w+/sub/")
_UNREADABLE = b"\xff"


def hide_secrets(method: str, response: bytes) -> bytes | None:
    """Returns a serialized response with the destinations as the screens show them. None if it has no secrets.

    All clients share the encoded changes and snapshots, so this decodes only the few messages with a subscription.
    """
    if method not in _RESPONSES_WITH_RECORDS or not _SUBSCRIPTION_KEY.search(response):
        return None
    message, has_secrets = _RESPONSES_WITH_RECORDS[method].FromString(response), False
    for record in _list_records(message):
        if _SUBSCRIPTION_KEY.search(record.key) and (hidden := _hide_in_value(record.value)) is not None:
            record.value, has_secrets = hidden, True
    return message.SerializeToString() if has_secrets else None


def _list_records(message: _Response) -> Iterator[pb.Record]:
    if isinstance(message, pb.ReadResponse):
        yield from message.kvs
    else:
        yield from message.records
        yield from (event.kv for revision in message.revisions for event in revision.events)


def _hide_in_value(value: bytes) -> bytes | None:
    try:
        subscription = records_pb2.Subscription.FromString(value)
    except DecodeError:  # It may still have the secret. The client quarantines the record, as the agent has.
        return _UNREADABLE
    shown = [mask_destination(url) for url in subscription.destinations]
    if shown == list(subscription.destinations):
        return None
    subscription.destinations[:] = shown
    return subscription.SerializeToString()
