"""A reference node that saves its digests without pauses, so that a week is prepared in a third of the time."""

from unittest.mock import patch

from etcdmeta.node.repair import digest_saving
from etcdmeta.reference import main

PROGRAM = ("-m", "tests.benchmarks.old_shards.hasty_node")


async def _skip_rest(*_: object) -> None:
    pass


if __name__ == "__main__":
    with patch.object(digest_saving, "rest_after_step", _skip_rest):
        main()
