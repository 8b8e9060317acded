"""Holds the lock of a data directory until its input ends: ``python -m tests.agent.directory_process PATH``."""

import sys

from etcdmeta.agent.datadir import DataDirectory

if __name__ == "__main__":
    with DataDirectory(sys.argv[1]):
        print("held", flush=True)
        sys.stdin.read()
