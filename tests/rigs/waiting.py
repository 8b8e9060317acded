"""How long the rigs wait, and a wait for what no snapshot shows."""

import time

TIMEOUT = 60.0


def wait_until(condition, describe=lambda: "the condition has not come true"):
    """``describe`` returns the message of a failure."""
    deadline = time.monotonic() + TIMEOUT
    cpu_before = time.thread_time()
    while not condition():
        assert time.monotonic() < deadline, describe()
        # A condition that reads files or runs a command would otherwise take the CPU from the work that it waits for.
        time.sleep(min(0.01 + 10 * (time.thread_time() - cpu_before), 0.25))
        cpu_before = time.thread_time()
