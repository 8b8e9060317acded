"""The imports of a node save the searches for cycles, and leave the collector as the program has set it."""

import subprocess
import sys

import pytest

PROGRAM = """
import gc
from etcdmeta.garbage import paused_collection

{setting}
gc.collect()
searches = []
gc.callbacks.append(lambda phase, _: searches.append(phase))
with paused_collection():
    objects = [[] for _ in range(10_000)]
    during = len(searches)
print(during, gc.isenabled(), gc.get_freeze_count() > 1000)
"""


@pytest.mark.parametrize(
    ("setting", "printed"), [("", "0 True False"), ("gc.disable()", "0 False False"), ("gc.freeze()", "0 True True")]
)
def test_the_pause_ends_with_the_block(setting, printed):
    command = [sys.executable, "-c", PROGRAM.format(setting=setting)]
    assert subprocess.check_output(command, text=True, timeout=60).strip() == printed
