"""The times of nodes in tests."""

from contextlib import contextmanager

from etcdmeta.node.times import NodeTimes
from tests.rigs.waiting import TIMEOUT


def patient_times(**changes):
    """With these, a busy machine causes no mark and no hang, and no report of a problem."""
    long_waits = dict.fromkeys(("hang", "disk_hang", "lasting_problem", "failing_writes"), 4 * TIMEOUT)
    return NodeTimes(**{"send_timeout": TIMEOUT} | long_waits | changes)


@contextmanager
def without_patience(times):
    """During the block, each running call of a storage hangs, on the nodes that have this object from `patient_times`.

    A test that holds a call could otherwise only choose a limit that a call on a busy machine may exceed as well.
    """
    hang = times.hang
    object.__setattr__(times, "hang", 0)
    try:
        yield
    finally:
        object.__setattr__(times, "hang", hang)


def quick_size_times():
    """With these, a node reports each change of its sizes at once."""
    waits = ("measure", "idle_measure", "sizes_at_rest", "size_period", "first_retry", "longest_retry")
    return patient_times(**dict.fromkeys(waits, 0.03))
