"""The nodes whose clocks differ from those of the others, as items and as words."""

from __future__ import annotations

from collections.abc import Sequence

from etcdmeta.model.clocks import ClockOffset
from etcdmeta.model.durations import SECOND
from etcdmeta.model.health import format_seconds
from etcdmeta.model.names import MAX_NAMED, list_some
from etcdmeta.report.items import Id, Item


class ClockOffsetItem(Item):
    """A node whose clock differs from those of the other nodes.

    - ``offsetSeconds``: how far it is ahead; negative if it is behind.
    - ``corrected``: the node uses the time of the others. If not, too few clocks agree to tell which one is wrong.
    """

    node_id: Id
    offset_seconds: float
    corrected: bool


def make_clock_items(offsets: Sequence[ClockOffset]) -> list[ClockOffsetItem]:
    return [
        ClockOffsetItem(
            node_id=each.node_id, offset_seconds=round(each.offset / SECOND, 3), corrected=each.is_corrected
        )
        for each in offsets
    ]


def describe_clocks(clocks: Sequence[ClockOffset]) -> list[str]:
    """A warning for each clock. Many share one, which names the worst first."""
    if len(clocks) <= MAX_NAMED:
        return list(map(describe_clock, clocks))
    worst_first = sorted(clocks, key=lambda clock: -abs(clock.offset))
    names = list_some([f"n{clock.node_id}" for clock in worst_first])
    fact = f"the clocks of {names} differ by up to {format_seconds(abs(worst_first[0].offset) / SECOND)}"
    return [f"{fact}: synchronise them; `etcdmeta health -o json` lists them all"]


def describe_clock(clock: ClockOffset) -> str:
    """``the clock of n2 is 24 h ahead, so n2 uses the time of the other nodes: synchronise it``."""
    name, direction = f"n{clock.node_id}", "ahead" if clock.offset > 0 else "behind"
    fact = f"the clock of {name} is {format_seconds(abs(clock.offset) / SECOND)} {direction}"
    if clock.is_corrected:
        return f"{fact}, so {name} uses the time of the other nodes: synchronise it"
    if clock.ahead_of:
        fact += f" of {list_some([f'n{node_id}' for node_id in clock.ahead_of])}"
    return f"{fact}: synchronise them"
