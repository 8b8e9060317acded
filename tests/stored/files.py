"""Keeps in git what it cannot keep by itself: the content of an etcd, modes of files, and empty folders."""

import json
import shutil
import time
from contextlib import closing
from itertools import groupby

from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.records.transaction import Delete, Put, Transaction
from tests.rigs.waiting import TIMEOUT

MODES = "modes.txt"
HISTORY = "etcd.jsonl"
"""Each line has the revision, the key and the value of one change, with bytes as Latin-1. The value null deletes."""


def write_json(path, value):
    path.write_text(json.dumps(value, indent=1, ensure_ascii=False) + "\n", "utf-8")


def read_json(path):
    return json.loads(path.read_bytes())


def save_history(endpoints, folder):
    """Ends all leases, and saves each revision. Records and files refer to revisions, so the last one would not do."""
    with closing(EtcdStrategy(endpoints)) as etcd, (folder / HISTORY).open("w") as file:

        def read(revision=0):
            return etcd.read(b"/", range_end=b"0", revision=revision, deadline=time.monotonic() + TIMEOUT)

        for lease in {kv.lease for kv in read().kvs if kv.lease}:
            etcd.revoke_lease(lease, deadline=time.monotonic() + TIMEOUT)
        before = set()
        for revision in range(2, read().header.revision + 1):
            records = read(revision).kvs
            keys = {kv.key for kv in records}
            changes = [(kv.key, kv.value.decode("latin-1")) for kv in records if kv.mod_revision == revision]
            for key, value in changes + [(key, None) for key in sorted(before - keys)]:
                print(json.dumps([revision, key.decode("latin-1"), value]), file=file)
            before = keys


def replay_history(folder, endpoints):
    """Gives a new etcd the same keys, values, versions and revisions."""
    changes = map(json.loads, (folder / HISTORY).read_bytes().splitlines())
    with closing(EtcdStrategy(endpoints)) as etcd:
        for revision, group in groupby(changes, key=lambda change: change[0]):
            writes = tuple(
                Delete(key.encode("latin-1")) if value is None else Put(key.encode("latin-1"), value.encode("latin-1"))
                for _, key, value in group
            )
            result = etcd.transact(Transaction((), writes), deadline=time.monotonic() + TIMEOUT)
            assert result.header.revision == revision


def save_modes(folder):
    lines = [
        f"{path.stat().st_mode & 0o777:o} {path.relative_to(folder)}{'/' if path.is_dir() else ''}\n"
        for path in sorted(folder.rglob("*"))
    ]
    (folder / MODES).write_text("".join(lines))


def copy_files(folder, target):
    """Copies a folder as it was when its modes were saved. Fails if a file is missing."""
    for line in (folder / MODES).read_text().splitlines():
        mode, name = line.split(" ", 1)
        if name.endswith("/"):
            (target / name).mkdir()
        else:
            shutil.copyfile(folder / name, target / name)
        (target / name).chmod(int(mode, 8))
    return target
