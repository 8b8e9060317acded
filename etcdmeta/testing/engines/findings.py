"""What a check can find. A check catches those that a rule allows, and any other one fails the test."""

from __future__ import annotations


class Finding(Exception):
    """Says in one sentence what the engine has done. ``details`` is shown below it, such as a traceback."""

    def __init__(self, sentence: str, details: str = "") -> None:
        super().__init__(sentence, details)
        self.sentence = sentence
        self.details = details


class Raised(Finding):
    """A method has raised an error."""


class RaisedDamage(Raised):
    """The error is `ShardDamaged`."""


class RaisedRefusal(Raised):
    """The error is `PointsRefused`."""


class Died(Finding):
    """The engine's process has ended during a call."""

    signal_number: int | None = None


class SetupProblem(Finding):
    """The author's test cannot run, so it says nothing about the engine."""
