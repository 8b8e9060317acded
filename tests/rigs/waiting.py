"""How long the rigs wait, and a wait for what no snapshot shows."""

import time

TIMEOUT = 60.0


def wait_until(condition, describe=lambda: "the condition has not come true"):
    """``describe`` returns the message of a failure."""
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, describe()
        time.sleep(0.01)
