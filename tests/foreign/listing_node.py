"""A node that lists the series of a shard, and finds first and last values. Both are optional."""

import zlib

from tests.foreign.deleting_node import DeletingNode, without_tombstones


class ListingNode(DeletingNode):
    def list_series(self, ticket, body, start, end):
        """Returns the pages of the answer. It leaves it to the asker to reduce the series to names."""
        selection = to_parameters(body)
        with self.admit_list(ticket) as shard_id:
            rows = [row for row in self.listed_rows(shard_id, start, end) if self.is_selected(row, selection)]
        return encode_list(rows)

    def admit_list(self, ticket):
        return self.gate("read", ticket)

    def listed_rows(self, shard_id, start, end):
        return within(without_tombstones(self.rows(shard_id)), start, end)

    def find_edge(self, database, edge, selection, start, end):
        """Returns the answer, for JSON."""
        rows = within(self.search(database, edge, selection), start, end)
        if not rows:
            return []
        at, *_, value = min(rows) if edge == "first" else max(rows)
        return [{edge: int(value.removesuffix("i")), f"{edge}_time": at}]

    def search(self, database, edge, selection):
        return [row for row in self.read(database) if self.is_selected(row, selection)]


def within(rows, start, end):
    return [[at, *rest] for at, *rest in rows if start <= at < end]


def to_parameters(body):
    """Turns a selection of the wire into one of /read."""
    parameters = {f"tag.{name}": values for name, values in body.get("tags", {}).items()}
    if "measurement" in body:
        parameters["measurement"] = [body["measurement"]]
    if "series" in body:
        parameters["series"] = body["series"]
    if "fields" in body:
        parameters["field"] = body["fields"]
    return parameters


def encode_list(rows):
    import pyarrow as pa  # At the top, it would slow each start of every foreign node.

    schema = pa.schema({"series": pa.string(), "field": pa.string()})
    table = pa.Table.from_pylist([{"series": series, "field": field} for _, series, field, *_ in rows], schema)
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, schema) as writer:
        writer.write_table(table)
    stream = sink.getvalue().to_pybytes()
    page = b"A" + stream + zlib.crc32(stream).to_bytes(4)
    return len(page).to_bytes(8) + page + bytes(8)
