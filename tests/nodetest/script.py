"""``python -m tests.nodetest.script FILE …`` does what ``python FILE …`` does, but `tests.forking` can start it."""

import runpy
import sys

if __name__ == "__main__":
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
