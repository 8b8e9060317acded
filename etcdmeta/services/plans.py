"""The service ``plans``: carries out running plans, and finishes aborted ones."""

from __future__ import annotations

import threading

from etcdmeta.model.names import pluralize
from etcdmeta.services.applier import PlanApplier
from etcdmeta.services.base import ClusterService, PassContext


class PlanService(ClusterService):
    """It has a single pass, which lasts until the leadership is lost."""

    name = "plans"
    interval = 0.0

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._applier: PlanApplier | None = None

    def run(self, context: PassContext) -> str:
        applier = PlanApplier(context.store, context.find_fence, clock=context.clock)
        with self._lock:
            self._applier = applier
            if context.stopping.is_set():
                return ""
        try:
            applier.run()
        finally:
            with self._lock:
                self._applier = None
        return _describe_steps(applier)

    def describe_progress(self) -> str:
        with self._lock:
            return "" if self._applier is None else _describe_steps(self._applier)

    def interrupt(self) -> None:
        with self._lock:
            if self._applier is not None:
                self._applier.stop()


def _describe_steps(applier: PlanApplier) -> str:
    return f"{pluralize(applier.steps, 'step')} of plans" if applier.steps else ""
