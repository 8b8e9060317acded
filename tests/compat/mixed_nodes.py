"""Writes to reference nodes of different versions, and checks that they agree on the points."""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing
from operator import itemgetter
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

import pyarrow.parquet as pq

from etcdmeta.demo.writer import ask_node
from tests.agent.http_client import ask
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


def open_sqlite(node, shard_id):
    return closing(sqlite3.connect(f"file:{node.shards}/{shard_id}.sqlite?mode=rw", SECONDS, uri=True))


def read_parquet(node, shard_id):
    """The row that wins for each key, as a dictionary. The node must not be storing rows."""
    files = node.shards.glob(f"{shard_id}/*.parquet")
    rows = [row for file in files for row in pq.ParquetFile(file).read().to_pylist()]
    rows.sort(key=itemgetter("version", "value", "checked"))
    return list({(row["time"], row["series"], row["field"]): row for row in rows}.values())


def _read_rows(node, shard_id):
    if (node.shards / str(shard_id)).is_dir():
        return set(map(itemgetter("time", "series", "field", "version", "value"), read_parquet(node, shard_id)))
    with open_sqlite(node, shard_id) as file:
        return set(file.execute("SELECT time, series, field, received, value FROM points"))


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
        self.expect(lines)

    def expect(self, lines):
        self._lines |= lines

    def shards(self):
        """Those of the group that has the lines."""
        [group] = [group for group in self._store.read_consistent().policy(self._database).groups() if group.start <= 0]
        return group.shards

    def delete(self, node, times):
        statement = f"DELETE WHERE time >= {times.start} AND time < {times.stop}"
        answer = ask_node(node.host, f"/query?{urlencode({'db': self._database, 'q': statement})}", "", timeout=SECONDS)
        assert answer.status == 200, answer
        for time in times:
            del self._lines[time]

    def back_up(self, node):
        url = f"http://{node.host}/read?db={self._database}&format=arrow"
        with build_opener(ProxyHandler({})).open(url, timeout=SECONDS) as answer:
            return answer.read()

    def restore(self, node, backup, database=None):
        port = int(node.host.rpartition(":")[2])
        return ask(port, "POST /write", body=backup, db=database or self._database, format="arrow")

    def check_reads(self, nodes=None, database=None):
        """Each node returns every point once, with its latest value."""
        for node in nodes or self._nodes:
            answer = ask_node(node.host, f"/read?db={database or self._database}", timeout=SECONDS)
            assert answer.status == 200, answer
            assert answer.text.splitlines() == [line for _, line in sorted(self._lines.items())]

    def check_selections(self, node):
        """``node`` runs today's code."""
        lines = sorted(self._lines.items())
        keys = [_SERIES[2].format(number) for number in range(10)]
        for parameters, prefixes in (
            ({"measurement": "plain"}, "plain,"),
            ({"tag.città": "Zürich1"}, "température,città=Zürich1,"),
            ({"series": keys}, tuple(f"{key} " for key in keys)),
        ):
            expected = [line for _, line in lines if line.startswith(prefixes)]
            assert self._get(node, "/read", parameters).text.splitlines() == expected != []
        one_field = [f"plain,host=h1 count={at}i {at}" for at, line in lines if line.startswith("plain,host=h1 ")]
        assert self._get(node, "/read", {"tag.host": "h1", "field": "count"}).text.splitlines() == one_field

    def aggregate(self, node):
        """Returns the status. An answer must cover every line."""
        answer = self._get(node, "/aggregate", {"field": "count", "function": ["count", "sum"]})
        if answer.is_success:
            values = [time for time, line in self._lines.items() if ",count=" in line]
            assert json.loads(answer.text) == [{"count": len(values), "sum": sum(values)}]
        return answer.status

    def check_lists(self, node):
        """``node`` runs today's code."""
        for path, parameters, names in (
            ("/measurements", {"field": "count"}, ["plain", r'quotes"and\slash', "température", "with space,comma"]),
            ("/tags", {"measurement": "température"}, ["città", "国"]),
            ("/tag-values", {"tag": "k e=y"}, sorted(f"v,a l={number}" for number in range(37))),
            ("/fields", {"tag.host": "h1"}, ["a b,c=", "count", "größe", "note"]),
        ):
            assert json.loads(self._get(node, path, parameters).text) == names

    def check_grouped_aggregates(self):
        """Each version combines the summaries of the other, to the same bytes."""
        parameters = {"field": "count", "every": "1u", "by": "host"}
        first, second = (self._get(node, "/aggregate", parameters) for node in self._nodes)
        assert (first.status, first.text) == (200, second.text)

    def check_new_aggregates(self, node, status):
        """Asks today's code for those that release 0.4.0 does not know."""
        times = [time for time, line in self._lines.items() if ",count=" in line]
        for parameters, row in (
            ({"function": "first"}, {"first": min(times), "first_time": min(times)}),
            ({"function": "last"}, {"last": max(times), "last_time": max(times)}),
            ({"function": "count", "by": ["x", "y"]}, {"tag.x": None, "tag.y": None, "count": len(times)}),
        ):
            answer = self._get(node, "/aggregate", {"field": "count"} | parameters)
            assert answer.status == status, answer
            if answer.is_success:
                assert json.loads(answer.text) == [row]
            else:
                assert "if the owners run release 0.4.0" in answer.text

    def _get(self, node, path, parameters):
        return ask_node(node.host, f"{path}?db={self._database}&{urlencode(parameters, doseq=True)}", timeout=SECONDS)

    def read_files(self):
        """The rows of each owner, with their versions, by the ids of the shard and the node."""
        copies = [(shard.id, node) for shard in self.shards() for node in self._nodes if shard.owner(node.id)]
        return {(shard_id, node.id): _read_rows(node, shard_id) for shard_id, node in copies}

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
