"""`FailingRowRequests`: what ``check_write`` and deletions mean for the search for lasting failures."""

from __future__ import annotations

from etcdmeta import errors
from etcdmeta.dataplane.traffic.failing_requests import FailingRequests
from etcdmeta.node.asking.versions import MAX_LEAD
from etcdmeta.node.asking.write_check import comes_from_check

_DELIBERATE_REFUSALS = (errors.Refused, errors.LimitReached)


class FailingRowRequests(FailingRequests):
    """Leaves out the refusals that only a node with rows has."""

    def _counts(self, cause: BaseException) -> bool:
        if isinstance(cause, _DELIBERATE_REFUSALS) and comes_from_check(cause):
            return False
        if isinstance(cause, errors.ConcurrentDeletion) and isinstance(cause.value, int):
            # The next try of a write that has only overlapped a deletion succeeds.
            return cause.value > self._get_store().internal.clock.now() + MAX_LEAD
        return super()._counts(cause)

    def _describe(self, cause: BaseException) -> str:
        if comes_from_check(cause):
            return f"check_write has raised {type(cause).__name__}"
        return super()._describe(cause)
