"""Today's reference node, which makes blocks of even a few rows at once."""

from etcdmeta.node.times import DEFAULT_TIMES
from etcdmeta.reference import main
from etcdmeta.reference.parquet import ParquetStorage


class SmallFiles(ParquetStorage):
    file_bytes = 20_000


if __name__ == "__main__":
    object.__setattr__(DEFAULT_TIMES, "file_search", 0.1)
    main(SmallFiles)
