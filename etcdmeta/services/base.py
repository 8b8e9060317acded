"""The interface of cluster services.

A service consists of short, repeated passes. `etcdmeta.services.runner` calls them on the process that holds the
service's leader lock.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from etcdmeta.errors import Fenced
from etcdmeta.model.jobs import JobRuns
from etcdmeta.services.clock import agreed_time
from etcdmeta.store import Fence, MetaStore
from etcdmeta.store.operations import Clock


class ServiceNote(NamedTuple):
    """Something that an operator should look at.

    ``text`` is a sentence with the command to type. ``things`` is the number of objects that it is about.
    ``is_outdated`` is asked every few seconds. If it returns True, the next pass begins early and replaces the note.
    """

    text: str
    things: int = 1
    is_outdated: Callable[[], bool] | None = None


class PassInterrupted(Exception):
    """A pass has ended early on request, so it has neither succeeded nor failed. The process stays the leader."""


@dataclass(frozen=True, slots=True)
class PassContext:
    """What one pass of a service works with.

    - ``store``: its snapshot was proven to be current after this process became the leader.
    - ``name``: the name of the service.
    - ``find_fence``: returns the fence for commits, or None if this process may no longer be the leader.
    - ``stopping``: set when the pass should end soon.
    - ``node_id``: the node of this process, 0 for none.
    - ``notes``: the pass adds its notes for the operator here. They are shown until the next pass has ended.
    """

    store: MetaStore
    name: str
    find_fence: Callable[[], Fence | None]
    stopping: threading.Event
    clock: Clock
    node_id: int
    notes: list[ServiceNote] = field(default_factory=list)

    def require_fence(self) -> Fence:
        """The fence that every commit of the pass must use. Raises `Fenced` if this process may no longer lead."""
        return require_leader(self.name, self.find_fence())

    def waits_for_release(self) -> bool:
        """Whether the cluster is held after a restore. If so, adds a note, and the next pass follows the release."""
        is_held = self.store.latest().is_held
        if is_held:
            text = f"{self.name} waits, because the cluster is held after a restore; see `etcdmeta cluster files`"
            self.notes.append(ServiceNote(text, is_outdated=lambda: not self.store.latest().is_held))
        return is_held

    def now(self) -> int:
        """The time in nanoseconds, according to several clocks. Raises `TooStale`: see `etcdmeta.services.clock`."""
        return agreed_time(self.store, self.clock.now(), self.node_id)


class ClusterService(ABC):
    """A routine job for the whole cluster.

    ``interval`` is the time between two passes in seconds. It is 0 if one pass lasts until the leadership is lost.
    """

    name: str
    interval: float
    is_job = False
    """Whether it runs a builder's function: see `etcdmeta.services.jobs`."""

    @abstractmethod
    def run(self, context: PassContext) -> str:
        """Make one pass, and return what it did as text, empty if nothing.

        Errors of `etcdmeta.errors` end the pass. The runner reports them and tries again later.
        """

    def find_wait(self, context: PassContext) -> float:  # noqa: ARG002 - some overrides use it
        """Seconds until the leader asks again. With 0, it makes a pass. Raises `Fenced` to resign.

        The snapshot need not be current yet. The runner asks again when it is.
        """
        return 0.0

    def end_leadership(self) -> None:
        """Is called before the leader lock is released, also if it was lost, or never held."""
        return

    def should_stand_back(self) -> bool:
        """Whether other processes should get the first chance if there is no leader. Any thread may call this."""
        return False

    def find_runs(self) -> JobRuns | None:
        """What the leader of a job knows about its runs in the whole cluster. Any thread may call this."""
        return None

    def is_paused(self) -> bool:
        """Whether an operator has paused it. Any thread may call this."""
        return False

    def find_obstacle(self) -> str:
        """Why this process must not lead now. Empty if it may. Any thread may call this."""
        return ""

    def is_overdue(self) -> bool:
        """Whether the current pass takes so long that it may hang. Any thread may call this."""
        return False

    def describe_progress(self) -> str:
        """What the current pass has done so far. Only services with long passes need this. Any thread may call it."""
        return ""

    def interrupt(self) -> None:
        """End the current pass soon. ``context.stopping`` is already set, which suffices for services that check it.

        Any thread may call this.
        """
        return


def require_leader(service: str, fence: Fence | None) -> Fence:
    """Return the fence of the service's leader lock. Raises `Fenced` if there is none."""
    if fence is None:
        raise Fenced(
            f"this process is no longer the leader of the service {service}",
            rule="only the leader runs a service",
            remedy="nothing needs to be done: the new leader continues",
        )
    return fence
