"""Searches all files of a shard for deleted values. It uses no code of the storages.

Unlike a count, it also sees overwritten rows, SQLite's free space, and files that are unlisted or were set aside.
"""

import re
from contextlib import suppress

import pyarrow as pa
import pyarrow.parquet as pq

from etcdmeta.demo.shard_files import UNREADABLE

FIRST_VALUE = 770_000_000_000
"""The values that may be deleted count up from here. No other text in a file looks like one of them."""
_VALUE = re.compile(rb"(77[0-9]{10})i")


def list_files(folder, shard_id):
    tops = [*folder.glob(str(shard_id)), *folder.glob(f"{shard_id}.*")]
    return [path for top in tops for path in (top, *top.rglob("*")) if path.is_file()]


def find_values(path):
    """Those from `FIRST_VALUE` on. In a file that is not Parquet or is damaged, it searches only the plain bytes."""
    texts = []
    with suppress(*UNREADABLE):
        content = path.read_bytes()
        texts.append(content)
        table = pq.ParquetFile(pa.BufferReader(content)).read(["value"], use_threads=False)
        texts.append(str(table.to_pydict()).encode())
    return {int(digits) for text in texts for digits in _VALUE.findall(text)}
