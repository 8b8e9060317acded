"""The reference node, which also prints how many rows it stores. A catch-up stores each row that it is sent."""

from etcdmeta.reference import main
from etcdmeta.reference.storage import Storage


class CountingStorage(Storage):
    def merge(self, shard_id, rows):
        super().merge(shard_id, rows)
        print(f"stored {len(rows)} rows", flush=True)


if __name__ == "__main__":
    main(CountingStorage)
