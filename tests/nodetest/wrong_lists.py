"""Reference nodes whose storage has a wrong `list_series`: ``python -m tests.nodetest.wrong_lists NAME OPTIONS``."""

import sys
from collections import defaultdict

import pyarrow as pa

from etcdmeta.reference import main
from tests.rigs.memory_storage import MemoryStorage


class KeepsDeletedSeries(MemoryStorage):
    """`erase_rows` does not update its index."""

    def __init__(self, folder):
        super().__init__(folder)
        self.index = defaultdict(frozenset)

    def merge(self, shard_id, rows):
        super().merge(shard_id, rows)
        self.index[shard_id] |= {row.key for row in rows}

    def list_series(self, query):
        return to_table(self.index[query.shard_id])


class LacksNewSeries(MemoryStorage):
    """It keeps the first list of each shard for good."""

    def __init__(self, folder):
        super().__init__(folder)
        self.lists = {}

    def list_series(self, query):
        return self.lists.setdefault(query.shard_id, to_table(list(self.rows[query.shard_id])))


def to_table(keys):
    return pa.table({"series": [key.series for key in keys], "field": [key.field for key in keys]})


STORAGES = {"keeps-deleted-series": KeepsDeletedSeries, "lacks-new-series": LacksNewSeries}

if __name__ == "__main__":
    main(STORAGES[sys.argv.pop(1)])
