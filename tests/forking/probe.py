"""Prints what its process has got, and exits with the code that it reads from its standard input."""

import json
import os
import random
import sys

seen = {
    "arguments": sys.argv[1:],
    "folder": os.getcwd(),
    "variables": [os.environ.get(name) for name in ("COLOUR", "PATH")],
    "parent": os.getppid(),
    "has_own_session": os.getsid(0) == os.getpid(),
    "open_files": sorted(os.listdir("/proc/self/fd")),
    "is_buffered": not sys.stdout.write_through,
}
print(json.dumps({"seen": seen, "is_fork": "etcdmeta" in sys.modules, "random": random.random()}), flush=True)
print("waiting", file=sys.stderr)
sys.exit(int(input()))
