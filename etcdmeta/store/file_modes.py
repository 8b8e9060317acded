"""Which modes are safe for secrets and data directories.

The groups of this process are trusted. With ``fsGroup``, Kubernetes adds a group to the processes of a pod, and gives
it access to all files of the pod's volumes, again at each start.
"""

from __future__ import annotations

import os
import stat

KUBERNETES_REMEDY = "in Kubernetes, set defaultMode: 0440 and an fsGroup"


def is_own_group(status: os.stat_result) -> bool:
    """Whether this process is a member of the file's group."""
    return status.st_gid in {os.getegid(), *os.getgroups()}


def access_of_strangers(status: os.stat_result) -> int:
    """What users outside this process's groups may do with a file, as bits of `stat.S_IRWXO`."""
    return (status.st_mode | (0 if is_own_group(status) else status.st_mode >> 3)) & stat.S_IRWXO
