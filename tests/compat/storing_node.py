"""The reference node of a release since 0.6.0, which makes blocks and digests of even a few rows, and has two jobs.

It imports the package and the tests of the release, so the names below must stay those of the release.
"""

import sys
from pathlib import Path

from etcdmeta.node import Job
from etcdmeta.node.repair import digest_saving
from etcdmeta.node.times import DEFAULT_TIMES
from etcdmeta.reference import main
from tests.compat.block_node import SmallFiles
from tests.rigs.wall_clock import obey_clock_error
from tests.rigs.whole_files import use_whole_files


def roll_up(_run):
    if Path("fault").exists():
        raise ValueError("no more means")


if __name__ == "__main__":
    digest_saving.MIN_SHARD_BYTES = 0
    for name in ("file_search", "quiet_window", "job_takeover"):
        object.__setattr__(DEFAULT_TIMES, name, 0.1)
    use_whole_files()
    obey_clock_error(sys.argv[sys.argv.index("--data-dir") + 1])
    main(SmallFiles, jobs=[Job("daily", "1d", lambda _: None, from_last_success=True), Job("means", 0.1, roll_up)])
