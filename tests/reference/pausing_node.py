"""Runs the command of a reference node, with tiny files. As a source, it stops after a few while `HOLD` exists.

It then creates `PAUSED`. Both are files in its working directory.
"""

import asyncio
import sys
from collections import Counter
from pathlib import Path

from etcdmeta.node.storage.whole_files import LocalFiles
from etcdmeta.node.times import DEFAULT_TIMES
from etcdmeta.reference import main
from etcdmeta.reference.parquet import ParquetStorage
from tests.points_campaign.node import wrap
from tests.rigs.whole_files import use_whole_files

LAUNCHER = [sys.executable, "-m", "tests.reference.pausing_node"]
HOLD, PAUSED = "hold", "paused"
_FILES_BEFORE_PAUSE = 3
_steps = Counter()


class SmallFiles(ParquetStorage):
    file_bytes = 20_000


async def continue_export(original, files, shard_id, export):
    _steps[export] += 1
    while _steps[export] > _FILES_BEFORE_PAUSE and Path(HOLD).exists():
        Path(PAUSED).touch()
        await asyncio.sleep(0.05)
    return await original(files, shard_id, export)


if __name__ == "__main__":
    del sys.argv[1 : sys.argv.index("etcdmeta.reference") + 1]
    use_whole_files()
    object.__setattr__(DEFAULT_TIMES, "file_search", 0.5)
    wrap(LocalFiles, "continue_export", continue_export)
    main(SmallFiles)
