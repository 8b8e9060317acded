"""Why a copy has failed, so that plans and screens name the node that is at fault."""

from __future__ import annotations

from etcdmeta.copies.copy_requests import RequestedCopy
from etcdmeta.replication.marks import format_reason, shorten_reason


class SourceFailed(Exception):
    """For `ShardTransfer.copy` to raise if the source has answered with an error, or has stopped sending.

    Plans then keep the target, and the screens name the source. The text is shown, so it must not contain secrets.
    """


def describe_source_failure(error: BaseException) -> str:
    """The reason for a text that names the source already."""
    return shorten_reason(str(error)) if isinstance(error, SourceFailed) and str(error) else format_reason(error)


def describe_failure(copy: RequestedCopy, error: BaseException) -> str:
    """The reason in the record of the owner."""
    if isinstance(error, SourceFailed):
        return shorten_reason(f"its source, node {copy.source}, failed: {str(error) or 'no reason given'}")
    return format_reason(error)
