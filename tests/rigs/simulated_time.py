"""An event loop on a simulated clock, for code that waits for timers, and not for threads or sockets."""

import asyncio


class Clock:
    def __init__(self):
        self.now = 0.0

    def monotonic(self):
        return self.now


class TickingClock(Clock):
    """Each reading is later than the last, so that equal timers fire in the order in which they were set."""

    def monotonic(self):
        self.now += 1e-6
        return self.now


class SimulatedLoop(asyncio.SelectorEventLoop):
    """Its time jumps to the next timer, so nothing depends on the speed of the machine."""

    def __init__(self, clock):
        super().__init__()
        self.time = clock.monotonic

        def jump(seconds):
            assert seconds is not None, "all tasks wait forever"
            clock.now += seconds
            return []

        self._selector.select = jump
