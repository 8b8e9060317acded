"""Random lists of series, and what their answers may be. It uses no code of the nodes."""

import re
from typing import NamedTuple

from etcdmeta.model.durations import DAY
from tests.points_campaign.questions import Selection, parse_point

GROUP_DURATION = DAY
_NAMES_OF_POINT = {
    "": lambda point: [f"{point.series} {point.field}"],
    "measurements": lambda point: [point.measurement],
    "tags": lambda point: re.findall(r",(\w+)=", point.series),
    "tag.host": lambda point: [point.host],
    "fields": lambda point: [point.field],
}
"""By the value of ``only``."""


class Listing(NamedTuple):
    selection: Selection = Selection()
    only: str = ""

    def find_required(self, lines):
        """Returns the names that the list must have if these points exist."""
        return self._find_names(self.selection, lines)

    def find_allowed(self, lines):
        """A list may also name what the shards of its range have at other times."""
        start, end = self.selection.start, self.selection.end
        whole_groups = self.selection._replace(start=start - start % GROUP_DURATION, end=end + -end % GROUP_DURATION)
        return self._find_names(whole_groups, lines)

    def _find_names(self, selection, lines):
        return {name for line in selection.filter(lines) for name in _NAMES_OF_POINT[self.only](parse_point(line))}


def split_by_group(selection, lines):
    """Yields the selection for the times of each group in which it selects one of the lines."""
    for number in sorted({parse_point(line).time // GROUP_DURATION for line in selection.filter(lines)}):
        yield selection._replace(start=number * GROUP_DURATION, end=(number + 1) * GROUP_DURATION)


def draw_listing(selection, dice):
    """Most lists have whole series, because another series with the same tag or field would hide a wrong one."""
    if dice.random() < 0.5:
        return Listing(selection)
    return Listing(selection, dice.choice(list(_NAMES_OF_POINT)))
