"""Writes to reference nodes of different versions, and checks that they agree on the points."""

from __future__ import annotations

import sqlite3
from contextlib import closing

from etcdmeta.demo.writer import ask_node
from tests.compat.versions import SECONDS
from tests.store.worlds import wait_until

_SERIES = (
    "plain,host=h{}",
    "température,città=Zürich{},国=🌡",
    r"with\ space\,comma,k\ e\=y=v\,a\ l\={}",
    r'quotes"and\slash,path=C:\dir"{}',
)


def make_lines(times, note):
    """One line for each time, in the form in which a node returns it. The time decides the series."""
    return {
        time: f"{_SERIES[time % len(_SERIES)].format(time % 37)} "
        rf'a\ b\,c\==1.5,count={time}i,größe=true,note="{note}: \"é\" \\ 🌡, x=y{chr(9)}" {time}'
        for time in times
    }


class MixedNodes:
    """The nodes of a database, and the lines that they have acknowledged."""

    def __init__(self, store, database, nodes):
        self._store = store
        self._database = database
        self._nodes = nodes
        self._lines = {}

    def write(self, node, lines):
        """Repeats a write that has timed out, as a client would."""

        def is_acknowledged():
            answer = ask_node(node.host, f"/write?db={self._database}", "\n".join(lines.values()), timeout=SECONDS)
            assert answer.status in (204, 503), answer
            return answer.status == 204

        wait_until(is_acknowledged, f"node {node.id} acknowledges the write", SECONDS)
        self._lines |= lines

    def shards(self):
        """Those of the group that has the lines."""
        [group] = [group for group in self._store.read_consistent().policy(self._database).groups() if group.start <= 0]
        return group.shards

    def check_reads(self, nodes=None):
        """Each node returns every point once, with its latest value."""
        for node in nodes or self._nodes:
            answer = ask_node(node.host, f"/read?db={self._database}", timeout=SECONDS)
            assert answer.status == 200, answer
            assert answer.text.splitlines() == [line for _, line in sorted(self._lines.items())]

    def read_files(self):
        """The rows of each owner, with their versions, by the ids of the shard and the node."""
        folders, rows = {node.id: node.shards for node in self._nodes}, {}
        for shard in self.shards():
            for owner in shard.owners:
                with closing(sqlite3.connect(folders[owner.node_id] / f"{shard.id}.sqlite", SECONDS)) as file:
                    query = "SELECT time, series, field, received, value FROM points"
                    rows[shard.id, owner.node_id] = set(file.execute(query))
        return rows

    def check_files(self):
        """Waits until all nodes serve all shards. Then their files and their answers must be equal."""
        wait_until(
            lambda: all(len(shard.serving_owners()) == len(self._nodes) for shard in self.shards()),
            "all copies have ended",
            SECONDS,
        )
        files = self.read_files()
        for (shard_id, node_id), rows in files.items():
            assert rows == files[shard_id, self._nodes[0].id], f"shard {shard_id} on node {node_id}"
        self.check_reads()
