"""The reference node of today or of a release since 0.3.0, which also prints how many rows its default storage gets.

A catch-up stores each row that it is sent.
"""

import inspect
import re
from pathlib import Path

from etcdmeta.reference import main

COUNTING_PROGRAM = ("-P", __file__)
"""Python's arguments, for any version."""
DefaultStorage = inspect.signature(main).parameters["storage"].default


class CountingStorage(DefaultStorage):
    def merge(self, shard_id, rows):
        super().merge(shard_id, rows)
        print(f"stored {len(rows)} rows", flush=True)


def counting_program(version):
    """Returns Python's arguments. Only a module can be forked, but a release would import its own module."""
    return ("-m", __name__) if version.path == Path(__file__).parents[2] else COUNTING_PROGRAM


def count_stored_rows(node):
    """Since the last start of that node."""
    return sum(map(int, re.findall(r"stored (\d+) rows", node.output())))


if __name__ == "__main__":
    main(CountingStorage)
