"""Finds the first or the last value of each group of rows."""

from __future__ import annotations

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import TRUE, renumber_names
from etcdmeta.node.data.queries import Edge
from etcdmeta.reference.typed_values import TypedValues


def pick_values(
    edge: Edge, *, times: pa.Array, values: pa.Array, group_rows: pa.ListArray, group_times: pa.Array
) -> pa.Array:
    """For each group, the value that it has at its item of ``group_times``. A dictionary stays a dictionary.

    ``group_rows`` has the indexes into ``times`` and ``values`` for each group. Their order does not matter.
    """
    rows, groups = group_rows.flatten(), pc.list_parent_indices(group_rows)
    is_at_edge = pc.equal(times.take(rows), group_times.take(groups))
    candidates, groups = values.take(rows.filter(is_at_edge)), groups.filter(is_at_edge)
    if len(candidates) == len(group_rows):
        return candidates
    ranked = pa.record_batch({"group": groups, "rank": _rank_tied_values(edge, candidates)})
    order = pc.sort_indices(ranked, [("group", "ascending"), ("rank", "ascending")])
    begins_group = pa.concat_arrays([pa.repeat(TRUE, 1), pc.not_equal(groups[1:], groups[:-1])])
    return candidates.take(order.filter(begins_group))


def _rank_tied_values(edge: Edge, values: pa.Array) -> pa.Array:
    """The least rank wins. As in InfluxDB, that is the greatest value, except that the first boolean is false.

    Strings win over numbers, and these over booleans. Between equal values such as 1 and 1.0, the spelling decides.
    """
    encoded = renumber_names(values.dictionary_encode())
    typed = TypedValues.parse(encoded.dictionary)
    directions = dict.fromkeys(typed._fields, "descending")
    if edge == "first":
        directions["booleans"] = "ascending"
    order = pc.sort_indices(pa.record_batch(typed._asdict()), list(directions.items()))
    return pc.sort_indices(order).take(encoded.indices)
