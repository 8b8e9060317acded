"""A node whose /query takes the one DELETE of ``node test``. It overwrites each selected point with a tombstone.

That is enough for the scenario, but not for a database: it misses the points that only a former owner has.
"""

import re

from tests.foreign.node import Point
from tests.foreign.selecting_node import SelectingNode, parse_series

TOMBSTONE = "deleted"
_STATEMENT = re.compile(r"DELETE FROM (\w+) WHERE host = '(\w+)' AND time >= (\d+) AND time < (\d+)")


class DeletingNode(SelectingNode):
    def delete(self, database, statement, *, dry_run):
        """Returns the answer, for JSON."""
        measurement, host, start, end = _STATEMENT.fullmatch(statement).groups()
        selection = {"measurement": [measurement], "tag.host": [host]}
        selected = [row for row in self.read(database) if self.is_selected(row, selection)]
        tombstones = [
            Point(at, *parse_series(series), field, TOMBSTONE, self.choose_version(version))
            for at, series, field, version, _ in selected
            if int(start) <= at < int(end)
        ]
        if not dry_run:
            self.write(database, *tombstones)
        return {"results": [{"series": [{"name": "would_delete" if dry_run else "deleted"}]}]}

    def choose_version(self, deleted_version):
        return deleted_version + 1

    def read(self, database, *, consistent=True):
        return without_tombstones(super().read(database, consistent=consistent))


def without_tombstones(rows):
    return [[*rest, value] for *rest, value in rows if value != TOMBSTONE]
