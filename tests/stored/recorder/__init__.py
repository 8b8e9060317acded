"""Lets the installed etcdmeta store data in every format. ``scripts/record-release`` runs this."""

import platform

platform.node = lambda: "example"  # The ledger would have the name of the machine.
