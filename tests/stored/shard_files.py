"""Reads a node's files as schemas/formats.md describes them, so that a fault of a reader cannot hide itself."""

import re

WINDOWS = 2048


def read_digests(shards, shard_id):
    """Returns the digest and the fingerprint of each window that has a digest, by its index."""
    file, zeros, found = shards / "gate.digests", 32 * "0", {}
    for line in file.read_text().split("\n")[1:-1] if file.exists() else ():
        _, shard, *_, first, joined = line.split(" ")
        digests, _, fingerprints = joined.partition(":")
        for index, start in enumerate(range(0, len(digests), len(zeros)), int(first)):
            part = slice(start, start + len(zeros))
            if int(shard) == shard_id:
                found[index] = digests[part], fingerprints[part].replace(zeros, "")
    return {index: (digest, fingerprint) for index, (digest, fingerprint) in found.items() if digest != zeros}


def find_indexed_blocks(shards, shard_id):
    """Returns the numbers of the files of each block that has an index."""
    lines = re.findall(r"^block \S+index (.+)", (shards / str(shard_id) / "files.list").read_text(), re.MULTILINE)
    return [list(map(int, line.split())) for line in lines]
