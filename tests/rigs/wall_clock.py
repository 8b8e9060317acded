"""Makes the wall clock of one process wrong, without touching that of the machine."""

import sys
import time
from pathlib import Path

from etcdmeta import reference

PROGRAM = ("-m", __name__)
"""For `reference_nodes`: a reference node whose clock obeys `set_clock_error`."""


def set_clock_error(data_dir, nanoseconds):
    """From now on, the clock of the node with this folder is ahead by so much. The node need not run yet."""
    file = _error_file(data_dir)
    draft = file.with_name(f"{file.name}.new")
    draft.write_text(f"{nanoseconds:d}")
    draft.replace(file)


def obey_clock_error(data_dir):
    """For the node's process. The monotonic clocks stay as they are, as in a real jump.

    So does `time.time`. gRPC computes deadlines with it, and compares them with the clock of the C library.
    """
    file, right_time = _error_file(data_dir), time.time_ns

    def wrong_time():
        return right_time() + (int(file.read_text()) if file.exists() else 0)

    time.time_ns = wrong_time


def _error_file(data_dir):
    """It is beside the node's folder, which a test may delete."""
    return Path(data_dir).absolute().with_suffix(".clock")


def run():
    obey_clock_error(sys.argv[sys.argv.index("--data-dir") + 1])
    reference.main()


if __name__ == "__main__":
    run()
