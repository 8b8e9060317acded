"""Today's reference node, which saves the digests of even a few rows at once, and offers their files."""

from etcdmeta.node.repair import digest_saving
from etcdmeta.node.times import DEFAULT_TIMES
from etcdmeta.reference import main
from tests.rigs.whole_files import use_whole_files

if __name__ == "__main__":
    digest_saving.MIN_SHARD_BYTES = 0
    object.__setattr__(DEFAULT_TIMES, "quiet_window", 0.1)
    use_whole_files()
    main()
