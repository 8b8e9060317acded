"""Adds "After a crash" of etcdmeta/docs/languages.md to `node.py`. It must not import etcdmeta."""

import secrets
import time
from contextlib import contextmanager

from tests.foreign.checked_node import load
from tests.foreign.node import Node, Refusal

SURE_PULL, OPEN_PULL = 2**63 - 1, 2**63 - 2
NOTE_SPAN = 600 * 10**9


class DoubtingNode(Node):
    """`close` is a crash, and `stop` an orderly stop."""

    is_orderly = False

    def __init__(self, service, agent, host, folder, **options):
        self.saved = load(folder / "start", {"noted_from": time.time_ns()})
        self.start_id, self.stopped_id = 1 + secrets.randbelow(2**64 - 1), self.saved.get("stopped_id", 0)
        self.notes = dict(load(folder / "notes", []))
        """By shard, a time before which all its writes have begun."""
        super().__init__(service, agent, host, folder, **options)

    def prepare(self):
        self.save(stopped_id=0)

    def stop(self):
        self.is_orderly = True
        self.close()

    def finish(self):
        if self.is_orderly:
            self.save(stopped_id=self.start_id)

    def save(self, **changes):
        with self.lock:
            self.replace_file("start", self.saved | changes)
            self.saved |= changes

    def describe_start(self):
        return {"id": self.start_id, "stopped_id": self.stopped_id, "complete_until": self.saved.get("complete_until")}

    def watch_map(self):
        super().watch_map(start=self.describe_start())

    def take_map(self, new):
        super().take_map(new)
        if new.doubts.complete_until not in (0, self.saved.get("complete_until")):
            self.save(complete_until=new.doubts.complete_until)

    def open_tasks(self, **declared):
        return super().open_tasks(start=self.describe_start(), **declared)

    # --- The gate

    @contextmanager
    def gate(self, use, ticket):
        with super().gate(use, ticket) as shard_id:
            if use == "write":
                self.note(shard_id)
            yield shard_id

    def check_owner(self, use, shard_id, token):
        sources = self.map.shards[shard_id].pull_sources if shard_id in self.map.shards else ()
        if not (use == "export" and token == OPEN_PULL and self.id in sources):
            super().check_owner(use, shard_id, token)

    def check_doubt(self, use, shard_id, token, revision):
        doubts, is_export = self.map.doubts, use == "export"
        if use not in ("read", "export") or (is_export and (token == OPEN_PULL or (token == 0 and self.map.held))):
            return
        needs_more = is_export and (token == SURE_PULL or revision < doubts.reported_revision)
        if shard_id in doubts.must_pull or (shard_id in doubts.may_serve and needs_more):
            raise Refusal("SHARD_UNAVAILABLE")

    def choose_awaited(self, request):
        """A pull waits for no write that arrives after it."""
        use, _, _, token = request
        if use != "export" or token not in (SURE_PULL, OPEN_PULL):
            return super().choose_awaited(request)
        with self.lock:
            earlier = list(self.running)
        return lambda other: other[0] != "write" or any(other is each for each in earlier)

    # --- Notes of writes

    def note(self, shard_id):
        with self.lock:
            if (now := time.time_ns()) >= self.notes.get(shard_id, 0):
                notes = self.notes | {shard_id: now + NOTE_SPAN}
                self.replace_file("notes", list(notes.items()))
                self.notes = notes

    def copy(self, task, cancelled):
        self.note(task.copy.shard_id)
        super().copy(task, cancelled)
        self.note(task.copy.shard_id)

    def do_task(self, task, cancelled):
        if not task.HasField("list_written"):
            return super().do_task(task, cancelled)
        if task.list_written.since < self.saved["noted_from"]:
            raise Refusal("NOTES_ARE_TOO_YOUNG")
        with self.lock:
            running = [shard_id for use, shard_id, *_ in self.running if use == "write"]
            return {"shard_ids": running + [i for i, until in self.notes.items() if until >= task.list_written.since]}
