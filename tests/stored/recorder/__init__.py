"""Lets the installed etcdmeta store data in every format. ``scripts/record-release`` runs this."""

import os
import platform

# The ledger would have the names of the user and the machine, and the records the size of its disk.
os.environ |= {"LOGNAME": "operator", "ETCDMETA_DISK_REPORT": "off", "ETCDMETA_OUTPUT": "json"}
platform.node = lambda: "example"
