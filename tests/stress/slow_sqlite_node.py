"""The reference node on SQLite, which prints how many rows it stores.

In a node that parses, SQLite waits for the interpreter lock before each statement. Whether it loses that race depends
on the machine. So the first node always waits, for a fifth of Python's switch interval.
"""

import sqlite3
import sys
import time

from etcdmeta.reference import main
from etcdmeta.reference.storage import Storage


def connect_slowly(*arguments, connect=sqlite3.connect, **options):
    connection = connect(*arguments, **options)
    connection.set_trace_callback(lambda _: time.sleep(0.001))
    return connection


class CountingStorage(Storage):
    def merge(self, shard_id, rows):
        super().merge(shard_id, rows)
        print(f"stored {len(rows)} rows", flush=True)


if __name__ == "__main__":
    if "db-1" in sys.argv:
        sqlite3.connect = connect_slowly
    main(CountingStorage)
