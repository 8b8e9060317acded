"""`PreparedChange`: commands with what an operator must know before they run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from etcdmeta.admin.hints import names_cluster
from etcdmeta.admin.operator import Operator
from etcdmeta.commands.base import Command
from etcdmeta.store import MetaStore, Outcome


@dataclass(frozen=True, slots=True)
class PreparedChange:
    """A change that was worked out but not made. Show `review`, then `run` it.

    ``together``: how many commands share one transaction. ``is_partial``: it does only a part of what was asked, as
    the warnings say.
    """

    store: MetaStore = field(repr=False)
    commands: Sequence[Command]
    question: str = ""
    warnings: Sequence[str] = ()
    together: int = 1
    is_partial: bool = False

    def review(self) -> tuple[str, list[str]]:
        """Return a sentence about what is given up, "" if nothing is, and warnings."""
        return self.question, list(self.warnings)

    @names_cluster
    def run(self, *, timeout: float | None = None) -> list[Outcome]:
        """Execute the commands, in their order."""
        left, commands, size = Operator(self.store, timeout).seconds_left, self.commands, self.together
        parts = (commands[first : first + size] for first in range(0, len(commands), size))
        return [outcome for part in parts for outcome in self.store.execute_all(part, timeout=left())]
