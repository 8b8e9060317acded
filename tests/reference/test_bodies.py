"""A client may pause in the middle of a body, unless others need its room."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from etcdmeta.errors import Unavailable
from etcdmeta.reference.bodies import MAX_ARRIVING_BYTES, BodyReceiver


def receive_with_a_pause(receiver):
    read = AsyncMock(side_effect=[b"m v=", TimeoutError, b"1", b""])
    return asyncio.run(receiver.receive(SimpleNamespace(headers={}, content=SimpleNamespace(read=read))))


def test_a_client_may_pause():
    assert receive_with_a_pause(BodyReceiver()) == b"m v=1"


def test_a_client_that_pauses_is_refused_when_room_is_short():
    receiver = BodyReceiver()
    receiver.count(MAX_ARRIVING_BYTES // 2)
    with pytest.raises(Unavailable, match="stalled"):
        receive_with_a_pause(receiver)
