"""Prints the fingerprints that whichever etcdmeta is installed computes for commands, as a JSON list.

Each argument is a command as agents receive it, in hex. The fingerprint is null if the command or a field is unknown.
"""

import json
import sys

from etcdmeta.errors import InvalidInput, UnknownCommand

try:
    from etcdmeta.rpc.commands import command_from_wire, pb
except ModuleNotFoundError:  # the first release
    from etcdmeta.wire.commands import from_wire as command_from_wire
    from etcdmeta.wire.commands import pb


def fingerprint(wire):
    try:
        return command_from_wire(pb.Command.FromString(bytes.fromhex(wire))).fingerprint().hex()
    except (InvalidInput, UnknownCommand):
        return None


print(json.dumps([fingerprint(wire) for wire in sys.argv[1:]]))
