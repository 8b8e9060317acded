"""The fields that etcd 3.6 added to a member's status. The bytes follow etcd's rpc.proto, as Debian has no 3.6."""

import pytest

from etcdmeta.consensus.etcd.client import decode_status
from etcdmeta.consensus.etcd.messages import rpc


@pytest.mark.parametrize(
    ("encoded", "quota", "downgrade_to"),
    [
        pytest.param(b"", None, None, id="etcd 3.5"),
        pytest.param(b"\x60\x80\x80\x80\x80\x20\x6a\x00", 8 << 30, None, id="quota"),
        pytest.param(b"\x60" + b"\xff" * 9 + b"\x01", None, None, id="quota disabled"),
        pytest.param(b"\x6a\x09\x08\x01\x12\x05" + b"3.5.0", None, "3.5.0", id="downgrade"),
    ],
)
def test_quota_and_downgrade(encoded: bytes, quota: int | None, downgrade_to: str | None) -> None:
    status = decode_status("a:1", rpc.StatusResponse.FromString(encoded))
    assert (status.quota, status.downgrade_to) == (quota, downgrade_to)
