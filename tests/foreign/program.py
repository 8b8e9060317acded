"""The node of `checked_node.py` as a process, for ``etcdmeta node test``: ``python -m tests.foreign.program --help``.

It understands only lines with one field. ``--mistake`` switches on one of `MISTAKES`.
``@FILE`` reads options from a file, so that they can change from one start to the next.
"""

import argparse
import json
import threading
import time
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from tests.foreign.checked_node import CheckedNode, load
from tests.foreign.deleting_node import DeletingNode
from tests.foreign.doubting_node import DoubtingNode
from tests.foreign.listing_node import ListingNode
from tests.foreign.mistakes import MISTAKES
from tests.foreign.node import Node, PeerHandler, Point, compile_service, parse_range
from tests.foreign.selecting_node import SelectingNode, parse_series

SCHEMAS = Path(__file__).parents[2] / "schemas"
OTHER_PARAMETERS = ("db", "consistent", "function", "start", "end")
"""They are not part of a selection."""


class OneFileNode(CheckedNode):
    """Keeps all shards in one file, so ``node test`` cannot damage one of them. It never drops one."""

    def shards(self):
        return list(map(int, load(self.folder / "all", {})))

    def check_file(self, shard_id):
        return load(self.folder / "all", {}).get(str(shard_id), []), ""

    def write_rows(self, shard_id, rows):
        self.replace_file("all", load(self.folder / "all", {}) | {str(shard_id): rows})


class AgreeingNode(DeletingNode):
    """Answers each statement with success and does nothing, as a stub for InfluxDB's clients does."""

    def delete(self, database, statement, *, dry_run):
        return {"results": [{"statement_id": 0}]}


KINDS = {
    "checked": CheckedNode,
    "unchecked": Node,
    "doubting": DoubtingNode,
    "one-file": OneFileNode,
    "selecting": SelectingNode,
    "deleting": DeletingNode,
    "listing": ListingNode,
    "agreeing": AgreeingNode,
}


class ClientHandler(PeerHandler):
    def answer(self, path, query, body):
        node = self.server.node
        if path == "/write":
            version = time.time_ns()
            points = [parse_line(line, version + n) for n, line in enumerate(body.decode().splitlines())]
            node.write(query["db"].encode(), *points)
            return b""
        if path == "/read":
            consistent = query.get("consistent") != "false"
            rows = node.read(query["db"].encode(), consistent=consistent)
            if not consistent:
                self.extra_headers["X-May-Be-Incomplete"] = "true"
            if isinstance(node, SelectingNode):
                self.extra_headers["X-Selects"] = "true"
                selection = parse_selection(self.path)
                rows = [row for row in rows if node.is_selected(row, selection)]
            return "".join(f"{series} {field}={value} {at}\n" for at, series, field, _, value in rows).encode()
        if path == "/query" and isinstance(node, DeletingNode):
            return json.dumps(node.delete(query["db"].encode(), query["q"], dry_run="dry_run" in query)).encode()
        if path == "/shard/list-series" and isinstance(node, ListingNode):
            # The header also promises columns, but the nodes of this test send each other none.
            self.extra_headers["X-Keeps"] = "rows"
            return node.list_series(query["ticket"], json.loads(body), *parse_range(query))
        if path == "/aggregate" and isinstance(node, ListingNode):
            selection = parse_selection(self.path)
            rows = node.find_edge(query["db"].encode(), query["function"], selection, *parse_range(query))
            return json.dumps(rows).encode()
        return super().answer(path, query, body)


def parse_selection(url):
    parameters = parse_qs(urlsplit(url).query, keep_blank_values=True)
    return {name: values for name, values in parameters.items() if name not in OTHER_PARAMETERS}


def parse_line(line, version):
    series, field, at = line.rsplit(" ", 2)
    measurement, tags = parse_series(series)
    return Point(int(at), measurement, tags, *field.split("="), version)


def main():
    parser = argparse.ArgumentParser(description=__doc__, fromfile_prefix_chars="@")
    parser.add_argument("host")
    parser.add_argument("folder", type=Path)
    parser.add_argument("agent")
    parser.add_argument("--mistake", choices=MISTAKES)
    parser.add_argument("--kind", choices=KINDS, default="checked")
    options = parser.parse_args()
    kind = MISTAKES[options.mistake].node if options.mistake else KINDS[options.kind]
    service = compile_service(SCHEMAS, options.folder / "descriptors")
    kind(service, options.agent, options.host, options.folder, handler=ClientHandler)
    threading.Event().wait()


if __name__ == "__main__":
    main()
