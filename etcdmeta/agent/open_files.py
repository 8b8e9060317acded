"""Divides the process's limit of open files, so that clients cannot use up those of the storage and of etcd.

In a database node, the parts below add up to 11/16 of the limit. The rest remains for the storage, for etcd, and for
requests to other nodes. While a write passes the agent's HTTP port, it takes one file of that rest for its connection
to the database, and a large one may take another for its body. With those, the sum is 15/16.
"""

from __future__ import annotations

import resource

NODE_PORT_PART = 3 / 8
PAUSED_READS_PART = 1 / 16
"""For connections to other nodes whose rows no client is fetching."""
HTTP_PORT_PART = 1 / 8
"""The agent's connections to the database may take as many files again."""
GRPC_PORT_PART = 1 / 2
GRPC_PORT_PART_IN_NODE = 1 / 8

_FILES_WITHOUT_LIMIT = 2**20
"""Linux allows no more by default."""


def count_files(part: float) -> int:
    """How many files that part of the current limit is."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return max(1, int(part * (_FILES_WITHOUT_LIMIT if soft == resource.RLIM_INFINITY else soft)))
