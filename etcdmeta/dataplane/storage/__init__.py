"""The calls of a blocking engine, with their turns and the watch for hangs, and the checks of its disk."""
