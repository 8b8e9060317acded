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
    """A change that was worked out but not made. Show `review`, then `run` it."""

    store: MetaStore = field(repr=False)
    commands: Sequence[Command]
    question: str = ""
    warnings: Sequence[str] = ()

    def review(self) -> tuple[str, list[str]]:
        """Return a sentence about what is given up, "" if nothing is, and warnings."""
        return self.question, list(self.warnings)

    @names_cluster
    def run(self, *, timeout: float | None = None) -> list[Outcome]:
        """Execute the commands, one after the other."""
        left = Operator(self.store, timeout).seconds_left
        return [self.store.execute(command, timeout=left()) for command in self.commands]
