"""Adds the optional parts of etcdmeta/docs/languages.md to `node.py`. It must not import etcdmeta.

A shard's file has one line for each row, and then one with their number. Each line begins with its checksum.
"""

import json
import threading
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

from tests.foreign.node import PAUSE, Node, Refusal, ask, decode_pages, keep_newest

ROWS_AT_ONCE = 2000


class CheckedNode(Node):
    verify_every_seconds = None

    def __init__(self, service, agent, host, folder, **options):
        self.stored = set(load(folder / "stored", []))
        """The shards that must have a file."""
        self.damaged = dict(load(folder / "damaged", []))
        """The reasons by shard. It changes under `lock`."""
        self.unreported = {}
        super().__init__(service, agent, host, folder, **options)

    # --- Report damage

    def add_damage(self, shard_id, reason):
        with self.lock:
            if shard_id not in self.damaged:
                self.damaged[shard_id] = self.unreported[shard_id] = reason
                self.replace_file("damaged", list(self.damaged.items()))
                self.lock.notify_all()

    def end_damage(self, shard_id):
        with self.lock:
            self.unreported.pop(shard_id, None)
            if self.damaged.pop(shard_id, None):
                self.replace_file("damaged", list(self.damaged.items()))

    @contextmanager
    def open_tasks(self):
        with self.lock:
            damaged, self.unreported = encode_damage(self.damaged), {}
        declared = {"can_salvage": True, "can_share": True, "verify_every_seconds": self.verify_every_seconds}
        has_ended = threading.Event()
        with (
            super().open_tasks(damaged=damaged, can_measure=True, **declared) as stream,
            ThreadPoolExecutor(1) as thread,
        ):
            next(stream)  # from its first message on, the agent takes reports
            thread.submit(self.keep_reporting, stream, has_ended)
            try:
                yield stream
            finally:
                has_ended.set()

    def keep_reporting(self, stream, has_ended):
        try:
            while not has_ended.wait(PAUSE):
                with self.lock:
                    damaged, self.unreported = encode_damage(self.unreported), {}
                if damaged:
                    self.call("ReportDamage", damaged=damaged)
        finally:
            stream.cancel()  # after a failure, the next stream lists all damage

    # --- The gate

    @contextmanager
    def gate(self, use, ticket):
        with super().gate(use, ticket) as shard_id:
            yield shard_id
            *_, token, _revision = ticket.split(".")
            with self.lock:
                self.check_damage(use, shard_id, int(token))

    def find_owners(self, shard_id):
        owners = self.map.shards[shard_id].owners if shard_id in self.map.shards else ()
        return owners, next((owner for owner in owners if owner.node_id == self.id), None)

    def check_owner(self, use, shard_id, token):
        _, own = self.find_owners(shard_id)
        if use == "salvage":
            if own and own.takes_writes and not own.damage_accepted:
                raise Refusal("STALE_ROUTE")
            return
        super().check_owner(use, shard_id, token)
        self.check_damage(use, shard_id, token)

    def check_damage(self, use, shard_id, token):
        if use in ("drop", "salvage") or (use == "export" and token == 0 and self.map.held):
            return
        owners, own = self.find_owners(shard_id)
        serves = own is not None and own.serves
        if shard_id in self.damaged or (serves and own.damaged):
            has_intact_copy = any(other.serves and not other.damaged for other in owners if other is not own)
            if use != "write" or not serves or has_intact_copy:
                raise Refusal("SHARD_DAMAGED")

    # --- Tasks

    def do_task(self, task, cancelled):
        if task.HasField("share"):
            return {"differences": self.share(task, cancelled)}
        if task.HasField("salvage"):
            with self.gate("salvage", task.salvage.ticket) as shard_id:
                self.salvage(shard_id)
            return {}
        if task.HasField("measure_shards"):
            shard_ids = self.shards()
            return {"shard_ids": shard_ids, "shard_bytes": [self.measure(shard_id) for shard_id in shard_ids]}
        return super().do_task(task, cancelled)

    def copy(self, task, cancelled):
        super().copy(task, cancelled)
        self.require_intact(task.copy.shard_id)

    def share(self, task, cancelled):
        rows = self.rows(task.share.shard_id)
        differences = []
        for owner in task.share.compare_with:
            lacking = find_lacking(rows, owner)
            if lacking:
                time.sleep(PAUSE)  # these rows may have been on their way
                lacking = find_lacking(lacking, owner)
            for first in range(0, len(lacking), ROWS_AT_ONCE):
                if cancelled.is_set():
                    raise Refusal("SHARE_CANCELLED")
                self.send_rows(task.share, lacking[first : first + ROWS_AT_ONCE])
            differences.append({"node_id": owner.node_id, "sent_rows": len(lacking)})
        self.call("ReportProgress", task_id=task.id, rows_done=len(rows))
        self.require_intact(task.share.shard_id)
        return differences

    def send_rows(self, share, rows):
        for owner in share.send_to:
            ask(owner.host, "write", owner.ticket, json.dumps(rows))

    def require_intact(self, shard_id):
        if shard_id in self.damaged:
            raise Refusal("SHARD_DAMAGED")

    # --- Storage

    def rows(self, shard_id):
        """Never returns a part of them."""
        with self.disk:
            rows, problem = self.check_file(shard_id)
            if problem:
                self.add_damage(shard_id, problem)
                raise Refusal("SHARD_DAMAGED")
        return rows

    def merge(self, shard_id, rows):
        """A damaged file keeps its valid rows and takes the new ones. The shard still counts as damaged."""
        with self.disk:
            valid, problem = self.check_file(shard_id)
            if problem and shard_id not in self.damaged:
                self.add_damage(shard_id, problem)
                raise Refusal("SHARD_DAMAGED")
            self.write_rows(shard_id, keep_newest(valid + rows))

    def salvage(self, shard_id):
        with self.disk:
            valid, _ = self.check_file(shard_id)
            self.write_rows(shard_id, valid)
            self.end_damage(shard_id)

    def drop(self, shard_id):
        with self.disk:
            self.store_ids(self.stored - {shard_id})
            super().drop(shard_id)
            self.end_damage(shard_id)

    def measure(self, shard_id):
        try:
            return (self.folder / f"{shard_id}.shard").stat().st_size
        except OSError:
            return -1

    def check_file(self, shard_id):
        """The valid rows, and what is wrong with the file."""
        try:
            lines = (self.folder / f"{shard_id}.shard").read_bytes().splitlines()
        except FileNotFoundError:
            return [], "its file is missing" if shard_id in self.stored else ""
        values = [self.decode_line(line) for line in lines]
        rows = [value for value in values if isinstance(value, list)]
        return rows, "" if values == [*rows, len(rows)] else "its file has changed"

    def decode_line(self, line):
        """None if it is damaged."""
        checksum, _, text = line.partition(b" ")
        return json.loads(text) if checksum == b"%08x" % zlib.crc32(text) else None

    def write_rows(self, shard_id, rows):
        texts = map(json.dumps, [*rows, len(rows)])
        self.replace_text(f"{shard_id}.shard", "\n".join(f"{zlib.crc32(text.encode()):08x} {text}" for text in texts))
        self.store_ids(self.stored | {shard_id})

    def store_ids(self, stored):
        if stored != self.stored:
            self.replace_file("stored", sorted(stored))
            self.stored = stored


def load(path, default):
    with suppress(FileNotFoundError):
        return json.loads(path.read_text())
    return default


def encode_damage(reasons):
    return [{"shard_id": shard_id, "reason": reason} for shard_id, reason in reasons.items()]


def find_lacking(rows, owner):
    """The rows that would change the owner's copy."""
    theirs = decode_pages(ask(owner.host, "read", owner.ticket))
    gained = set(map(tuple, keep_newest(theirs + rows))) - set(map(tuple, theirs))
    return sorted(map(list, gained))
