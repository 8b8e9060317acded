"""A database node that knows only the .proto files and etcdmeta/docs/languages.md. It must not import etcdmeta.

Between nodes it speaks the wire of etcdmeta/docs/wire.md, so that it can share a cluster with reference nodes. A row is
a list of time, series, field, version and value. `program.py` runs it as a process, with /write and /read for clients.

It does what every node must do. `checked_node.py` adds damage and sharing rows, and `doubting_node.py` the pulls
after a crash, a loss or a restore.
"""

import fcntl
import json
import math
import os
import re
import threading
import time
from collections import defaultdict
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib import resources
from typing import NamedTuple
from urllib.parse import parse_qsl, urlsplit

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool
from google.protobuf.message_factory import GetMessageClass
from grpc_tools import protoc

SECONDS = 30
SEND_SECONDS = 5
"""An owner is marked if it stores nothing for this time after its peers have stored the points."""
FAR_BEHIND_FACTOR = 10
READ_PATIENCE_SECONDS = 0.5
STALL_MEMORY_SECONDS = 10
MAX_EXTRA_READS = 4
PAUSE = 0.05
ALL_TIMES = range(-(2**63), 2**63)
KEPT_CLASSES = []
EXCLUSIVE = ("drop", "salvage")
"""These requests remove data, so they run alone on their shard."""


class Refusal(Exception):
    """Its text is a reason, such as STALE_ROUTE."""


FAILURES = (Refusal, OSError, HTTPException, grpc.RpcError)
STATUSES = {
    "INVALID_INPUT": 400,
    "INVALID_TIME": 400,
    "POINTS_REFUSED": 400,
    "DATABASE_NOT_FOUND": 404,
    "NOT_FOUND": 404,
}
"""All other reasons have the status 503."""


class Point(NamedTuple):
    """It has one field."""

    time: int
    measurement: str
    tags: dict
    field: str = "v"
    value: str = "1"
    version: int = 0


class Progress(NamedTuple):
    """When a node last stored points of this router, and how long its peers needed for all that it has stored."""

    at: float = 0
    peer_seconds: float = 0


@dataclass
class Send:
    """The points of one shard on their way to one owner."""

    node_id: int
    ticket: str
    progress_before: Progress
    began_at: float
    map_revision: int
    behind_since: float = math.inf
    """When a serving owner had stored the same points."""
    answer: Future = None

    @property
    def is_stored(self):
        return self.answer.done() and self.answer.exception() is None


class Write:
    """What a write remembers from one round to the next."""

    def __init__(self):
        self.deadline = time.monotonic() + SECONDS
        self.sends = {}
        self.refused_tickets = set()
        self.accepted_from = math.inf
        """The earliest time that the agent has accepted. The router's own clock may be ahead."""


def in_thread(work, *arguments):
    """Returns a future. No pool limits the threads, because a silent node would soon occupy all of them."""
    future = Future()

    def run():
        try:
            future.set_result(work(*arguments))
        except Exception as error:  # noqa: BLE001 - the future has it
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


# --- Connect


def compile_service(schemas, output):
    includes = [f"-I{schemas}", f"-I{resources.files('grpc_tools') / '_proto'}"]
    assert protoc.main(["protoc", *includes, "--include_imports", f"-o{output}", "etcdmeta/agent/v1/node.proto"]) == 0
    pool = descriptor_pool.DescriptorPool()
    for file in descriptor_pb2.FileDescriptorSet.FromString(output.read_bytes()).file:
        pool.Add(file)
        keep_classes(pool.FindFileByName(file.name).message_types_by_name.values())
    return pool.FindServiceByName("etcdmeta.agent.v1.DataNode")


def keep_classes(messages):
    """Holds the classes of these messages, as generated modules do.

    protobuf makes missing classes on demand, and does not hold them. One thread can get such a class while the garbage
    collector is clearing it in another, which ends in a segmentation fault.
    """
    for message in messages:
        KEPT_CLASSES.append(GetMessageClass(message))
        keep_classes(message.nested_types)


def connect(service, channel):
    """Returns a function that calls a method by its name."""

    def call(name, **fields):
        method = service.methods_by_name[name]
        request = GetMessageClass(method.input_type)(**fields).SerializeToString()
        kind = channel.unary_stream if method.server_streaming else channel.unary_unary
        stub = kind(f"/{service.full_name}/{name}", None, GetMessageClass(method.output_type).FromString)
        return stub(request, timeout=None if method.server_streaming else SECONDS)

    return call


# --- The shard map


class ShardMap:
    """One version of the map, made from the one before and the next update of a stream."""

    def __init__(self, before, stream):
        tables = [dict(table) for table in before.tables] if before else None
        for message in stream:
            if message.replace:
                tables = [{}, {}, {}]
            changed = message.nodes, message.policies, message.groups
            removed = (), message.removed_policies, message.removed_groups
            for table, entries, ids in zip(tables, changed, removed, strict=True):
                table.update((entry.id, entry) for entry in entries)
                for gone in ids:
                    table.pop(gone, None)
            if message.HasField("version"):
                break
        else:
            raise ConnectionError("the stream has ended")
        self.nodes, self.policies, self.groups = self.tables = tables
        self.version, self.problem, self.held = message.version, message.problem, message.held
        self.doubts = message.doubts
        self.shards = {shard.id: shard for group in self.groups.values() for shard in group.shards}

    def has(self, version):
        return self.version.epoch == version.epoch and self.version.generation >= version.generation

    def ticket(self, group, shard, node_id, *, is_consistent_read=False):
        revision = group.revision
        if is_consistent_read:
            others = [self.nodes[owner.node_id].live_revision for owner in shard.owners if owner.node_id != node_id]
            revision = max(revision, self.nodes[node_id].starts_revision, *others)
        return f"{self.version.cluster_id}.{self.version.epoch}.{node_id}.{shard.id}.{shard.token}.{revision}"

    def default_groups(self, database):
        """The database's default policy, and its groups."""
        if self.problem:
            raise Refusal("CLUSTER_RESTORED")
        policy = next((p for p in self.policies.values() if p.database == database and p.is_default), None)
        return policy, [group for group in self.groups.values() if policy and group.policy_id == policy.id]


def series_key(measurement, tags):
    def escape(text, special):
        return "".join("\\" + c if c in special else c for c in text).encode()

    pairs = sorted((escape(key, ", ="), escape(value, ", =")) for key, value in tags.items() if value)
    return escape(measurement, ", ") + b"".join(b",%s=%s" % pair for pair in pairs)


def series_hash(key):
    result = 0xCBF29CE484222325
    for byte in key:
        result = (result ^ byte) * 0x100000001B3 % 2**64
    return result


class Node:
    def __init__(self, service, agent, host, folder, *, shard_files="UNKNOWN", handler=None):
        self.folder, self.map, self.running = folder, None, []
        self.lock, self.disk, self.stopped = threading.Condition(), threading.Lock(), threading.Event()
        self.progress, self.stalled_at = defaultdict(Progress), {}
        self.extra_reads = threading.Semaphore(MAX_EXTRA_READS)
        self.channel = grpc.insecure_channel(agent)
        self.call = connect(service, self.channel)
        folder.mkdir(exist_ok=True)
        self.directory = os.open(folder, os.O_RDONLY)
        fcntl.flock(self.directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if not (folder / "floor").exists():
            floor = self.call("CreateFloor", host=host, shard_files=shard_files)
            self.store_floor({name: getattr(floor, name) for name in floor.DESCRIPTOR.fields_by_name})
        self.floor = json.loads((folder / "floor").read_text())
        self.id = self.floor["node_id"]
        self.prepare()
        address, _, port = host.rpartition(":")
        self.server = ThreadingHTTPServer((address, int(port)), handler or PeerHandler)
        self.server.node, self.server.daemon_threads = self, False
        self.threads = ThreadPoolExecutor(3)
        self.loops = [self.threads.submit(self.repeat, self.watch_map)]
        with self.lock:
            self.lock.wait_for(lambda: self.map)
        self.loops.append(self.threads.submit(self.repeat, self.watch_tasks))
        self.loops.append(self.threads.submit(self.server.serve_forever, PAUSE))

    def prepare(self):
        """The folder is locked, and no request or task has begun."""

    def close(self):
        if not self.stopped.is_set():
            self.stopped.set()
            self.server.shutdown()
            self.server.server_close()
            self.channel.close()
            self.threads.shutdown()
            self.finish()
            os.close(self.directory)
            for loop in self.loops:
                loop.result()

    def finish(self):
        """The folder is still locked, and all requests and tasks have ended."""

    def repeat(self, watch):
        while not self.stopped.is_set():
            with suppress(*FAILURES, ValueError):  # gRPC raises the last one on a closed channel
                watch()
            self.stopped.wait(PAUSE)

    def watch_map(self, **declared):
        stream = self.call("WatchShardMap", **declared)
        while True:
            self.take_map(ShardMap(self.map, stream))

    def take_map(self, new):
        with self.lock:
            self.map = new
            self.lock.notify_all()

    def call_and_wait(self, name, **fields):
        version = self.call(name, **fields)
        with self.lock:
            if not self.lock.wait_for(lambda: self.map.has(version), SECONDS):
                raise TimeoutError(f"the map lacks the result of {name}")
        return version

    # --- The router

    def now(self):
        return time.time_ns()

    def write(self, database, *points):
        write = Write()
        while points := self.write_round(used := self.map, database, points, write):
            if time.monotonic() > write.deadline:
                raise Refusal("NOT_ACKNOWLEDGED")
            with self.lock:
                self.lock.wait_for(lambda: self.map is not used, PAUSE)

    def write_round(self, used, database, points, write):
        """Returns the points that are not acknowledged yet."""
        (policy, groups), by_shard = used.default_groups(database), {}
        kept_from = self.now() - policy.duration if policy and policy.duration else -math.inf
        for point in sorted(points, key=lambda point: point.time):
            group = next((g for g in groups if g.start <= point.time < g.write_end), None)
            if group is None or point.time < min(kept_from, write.accepted_from):
                self.call_and_wait("CreateGroup", database=database, time=point.time)
                write.accepted_from = min(write.accepted_from, point.time)
                return points
            index = series_hash(series_key(point.measurement, point.tags)) % len(group.shards)
            by_shard.setdefault((group.id, index), []).append(point)
        remaining = []
        for (group_id, index), its_points in by_shard.items():
            group = used.groups[group_id]
            if not self.write_shard(used, group, group.shards[index], its_points, write):
                remaining += its_points
        return remaining

    def write_shard(self, used, group, shard, points, write):
        """Whether the points are acknowledged."""
        rows = tuple((p.time, series_key(p.measurement, p.tags).decode(), p.field, p.version, p.value) for p in points)
        owners, needed = self.write_set(shard), max(1, shard.min_copies)
        sends = {owner.node_id: self.begin_send(used, group, shard, owner, rows, write) for owner in owners}
        self.await_sends(sends, [owner.node_id for owner in owners if owner.serves], needed, write.deadline)
        if any(map(self.may_be_lost, sends.values())):
            return False
        stored = {node_id for node_id, send in sends.items() if send.is_stored}
        serving = [owner.node_id for owner in owners if owner.serves and owner.node_id in stored]
        failed = [(owner, self.find_fault(sends[owner.node_id])) for owner in owners if owner.node_id not in stored]
        for _, reason in failed:
            if reason in ("CLUSTER_RESTORED", "POINTS_REFUSED"):
                raise Refusal(reason)
        for owner, reason in failed:
            ticket = sends[owner.node_id].ticket
            with suppress(grpc.RpcError):
                if reason == "STALE_ROUTE" and ticket not in write.refused_tickets:
                    self.call_and_wait("CurrentVersion")
                    write.refused_tickets.add(ticket)
                elif reason and len(serving) >= needed:
                    self.mark(shard, owner, serving[0])
        return len(serving) >= needed and not failed

    def begin_send(self, used, group, shard, owner, rows, write):
        """A send of an earlier round counts if it has the same token, and has not failed."""
        # The first serving owner gets the points again if the write set has changed.
        first = next((each for each in self.write_set(shard) if each.serves), None)
        witnessed = tuple(each.node_id for each in self.write_set(shard)) if owner == first else ()
        key = used.version.epoch, shard.id, shard.token, owner.node_id, rows, witnessed
        send = write.sends.get(key)
        if send is None or (send.answer.done() and not send.is_stored) or self.may_be_lost(send):
            ticket = used.ticket(group, shard, owner.node_id)
            send = write.sends[key] = Send(
                owner.node_id, ticket, self.progress[owner.node_id], time.monotonic(), used.version.revision
            )
            send.answer = in_thread(self.run_send, send, used, group, shard, owner, rows)
        return send

    def may_be_lost(self, send):
        return self.map.nodes[send.node_id].crash_revision >= send.map_revision

    def run_send(self, send, *arguments):
        self.send(*arguments)
        with self.lock:
            now = time.monotonic()
            peer_seconds = min(send.behind_since, now) - send.began_at
            self.progress[send.node_id] = Progress(now, self.progress[send.node_id].peer_seconds + peer_seconds)

    def await_sends(self, sends, serving_ids, needed, deadline):
        while time.monotonic() < deadline:
            if sum(sends[node_id].is_stored for node_id in serving_ids) >= needed:
                for send in sends.values():
                    send.behind_since = min(send.behind_since, time.monotonic())
            awaited = [send.answer for send in sends.values() if not (send.answer.done() or self.is_overdue(send))]
            if not awaited:
                return
            wait(awaited, PAUSE, FIRST_COMPLETED)

    def is_overdue(self, send):
        """Whether the owner is silent, or far behind its peers. It is neither while all of them are slow."""
        now, progress = time.monotonic(), self.progress[send.node_id]
        lag = now - send.behind_since
        is_silent = now - progress.at >= SEND_SECONDS
        is_far_behind = lag > FAR_BEHIND_FACTOR * (progress.peer_seconds - send.progress_before.peer_seconds)
        return lag >= SEND_SECONDS and (is_silent or is_far_behind)

    def find_fault(self, send):
        """Why the owner cannot store the points. Empty if it may still do so."""
        if not send.answer.done():
            return "it is silent" if self.is_overdue(send) else ""
        try:
            send.answer.result()
        except FAILURES as error:
            return str(error) or "it has failed"
        return ""

    def send(self, used, group, shard, owner, rows):
        ask(used.nodes[owner.node_id].host, "write", used.ticket(group, shard, owner.node_id), json.dumps(rows))

    def write_set(self, shard):
        return [owner for owner in shard.owners if owner.takes_writes]

    def mark(self, shard, owner, stored_on):
        mark = {"shard_id": shard.id, "attempt": owner.attempt, "stored_on": stored_on}
        self.call_and_wait("MarkOwner", node_id=owner.node_id, marks=[mark], reason="missed writes")

    def read(self, database, *, consistent=True, times=ALL_TIMES):
        """The rows in a range of time. Unless it is ``consistent``, the read needs no etcd, and may miss rows."""
        if consistent:
            self.call_and_wait("CurrentVersion")
        return self.read_database(self.map, database, consistent=consistent, times=times)

    def read_database(self, used, database, *, consistent=True, times=ALL_TIMES):
        policy, groups = used.default_groups(database)
        if policy is None:
            raise Refusal("DATABASE_NOT_FOUND")
        if self.is_incomplete(policy, times):
            raise Refusal("SHARD_UNAVAILABLE")
        shards = [(group, shard) for group in groups if overlaps(group, times) for shard in group.shards]
        rows = (row for group, shard in shards for row in self.read_shard(used, group, shard, consistent=consistent))
        return keep_newest(row for row in rows if row[0] in times)

    def is_incomplete(self, policy, times):
        return policy.incomplete and (not policy.gaps or any(overlaps(gap, times) for gap in policy.gaps))

    def read_shard(self, used, group, shard, *, consistent=True):
        def rank(owner):
            has_stalled = time.monotonic() - self.stalled_at.get(owner.node_id, -math.inf) < STALL_MEMORY_SECONDS
            return has_stalled, owner.damaged, used.nodes[owner.node_id].down

        def read_from(node_id):
            ticket = used.ticket(group, shard, node_id, is_consistent_read=consistent)
            return decode_pages(ask(used.nodes[node_id].host, "read", ticket))

        spare = [owner.node_id for owner in sorted(shard.owners, key=rank) if owner.serves]
        asked = {}
        while spare or asked:
            is_extra = bool(asked)
            if spare and (not is_extra or self.extra_reads.acquire(blocking=False)):
                node_id = spare.pop(0)
                asked[node_id] = in_thread(read_from, node_id)
                if is_extra:
                    asked[node_id].add_done_callback(lambda _: self.extra_reads.release())
            wait(asked.values(), READ_PATIENCE_SECONDS, FIRST_COMPLETED)
            if (rows := self.take_first_answer(asked)) is not None:
                return [row for row in rows if not any(each.start <= row[0] < each.end for each in group.left_out)]
        raise Refusal("SHARD_UNAVAILABLE")

    def take_first_answer(self, asked):
        """None if no owner has sent its rows yet. Removes the owners that have failed."""
        overtaken = []
        for node_id, answer in list(asked.items()):
            if not answer.done():
                overtaken.append(node_id)
                continue
            del asked[node_id]
            with suppress(*FAILURES):
                rows = answer.result()
                self.stalled_at.update(dict.fromkeys(overtaken, time.monotonic()))
                return rows
        return None

    # --- The gate

    @contextmanager
    def gate(self, use, ticket):
        if not re.fullmatch(r"[0-9]{1,20}(\.[0-9]{1,20}){5}", ticket):
            raise Refusal("INVALID_INPUT")
        cluster_id, epoch, node_id, shard_id, token, revision = map(int, ticket.split("."))
        request, deadline = (use, shard_id, epoch, token), time.monotonic() + SECONDS
        is_awaited = self.choose_awaited(request)
        while True:
            if time.monotonic() > deadline:
                raise Refusal("WAIT_TIMED_OUT")
            with self.lock:
                version, floor = self.map.version, self.floor
                if self.map.problem:
                    raise Refusal("CLUSTER_RESTORED")
                if not cluster_id == floor["cluster_id"] == version.cluster_id or node_id != floor["node_id"]:
                    raise Refusal("STALE_ROUTE")
                if epoch == floor["epoch"] == version.epoch:
                    if version.revision >= revision and version.generation >= floor["generation"]:
                        self.check_owner(use, shard_id, token)
                        self.check_doubt(use, shard_id, token, revision)
                        if use in ("export", *EXCLUSIVE):
                            self.store_floor(floor | {"generation": version.generation})
                        if not any(must_wait(request, other) for other in filter(is_awaited, self.running)):
                            self.running.append(request)
                            break
                    self.lock.wait(1)
                    continue
            self.settle_epoch(floor, epoch)
        try:
            yield shard_id
        finally:
            with self.lock:
                self.running = [other for other in self.running if other is not request]
                self.lock.notify_all()

    def settle_epoch(self, floor, epoch):
        current = self.call_and_wait("CurrentVersion")
        with self.lock:
            if self.floor is floor and floor["epoch"] != current.epoch:
                self.store_floor(floor | {"epoch": current.epoch, "generation": current.generation})
        if epoch != current.epoch:
            raise Refusal("STALE_ROUTE")

    def check_owner(self, use, shard_id, token):
        shard = self.map.shards.get(shard_id)
        owner = shard and next((owner for owner in shard.owners if owner.node_id == self.id), None)
        conditions = {
            "write": owner and owner.takes_writes and token >= shard.token,
            "read": owner and owner.serves,
            "export": (owner and owner.serves) or (token == 0 and self.map.held),
            "drop": not owner,
        }
        if not conditions[use]:
            raise Refusal("STALE_ROUTE")

    def check_doubt(self, use, shard_id, token, revision):
        """This node knows none."""

    def choose_awaited(self, _request):
        """Returns a test for the running requests that can hold up this one."""
        return lambda _other: True

    def store_floor(self, floor):
        self.replace_file("floor", floor)
        self.floor = floor

    # --- Tasks

    def watch_tasks(self):
        cancelled = {}
        with self.open_tasks() as stream, ThreadPoolExecutor(8) as threads:
            try:
                for task in stream:
                    if task.HasField("cancel"):
                        cancelled.get(task.id, threading.Event()).set()
                    elif task.id:
                        cancelled[task.id] = threading.Event()
                        threads.submit(self.run_task, stream, task, cancelled)
            finally:
                for event in list(cancelled.values()):
                    event.set()

    @contextmanager
    def open_tasks(self, **declared):
        yield self.call("WatchTasks", floor=self.floor, grace_seconds=0, **declared)

    def run_task(self, stream, task, cancelled):
        try:
            result = {"succeeded": True, **self.do_task(task, cancelled[task.id])}
        except FAILURES as error:
            result = {"error": str(error)}
        del cancelled[task.id]
        try:
            self.call("FinishTask", task_id=task.id, **result)
        except grpc.RpcError:
            stream.cancel()

    def do_task(self, task, cancelled):
        """Returns the fields of its result."""
        match task.WhichOneof("kind"):
            case "copy":
                self.copy(task, cancelled)
            case "drop":
                with self.gate("drop", task.drop.ticket) as shard_id:
                    self.drop(shard_id)
            case "list_shards":
                return {"shard_ids": self.shards()}
            case _:
                raise Refusal("UNKNOWN_TASK")
        return {}

    def copy(self, task, cancelled):
        body = self.fetch(task.copy)
        with suppress(grpc.RpcError):
            self.call("ReportProgress", task_id=task.id, bytes_done=len(body))
        if cancelled.is_set():
            raise Refusal("COPY_CANCELLED")
        self.merge(task.copy.shard_id, decode_pages(body))

    def fetch(self, copy):
        return ask(copy.source_host, "export", copy.ticket)

    # --- Storage: one JSON file for each shard

    def shards(self):
        return [int(path.stem) for path in self.folder.glob("*.shard")]

    def rows(self, shard_id):
        path = self.folder / f"{shard_id}.shard"
        return json.loads(path.read_text()) if path.exists() else []

    def merge(self, shard_id, rows):
        with self.disk:
            self.replace_file(f"{shard_id}.shard", keep_newest(self.rows(shard_id) + rows))

    def drop(self, shard_id):
        (self.folder / f"{shard_id}.shard").unlink(missing_ok=True)

    def replace_file(self, name, value):
        self.replace_text(name, json.dumps(value))

    def replace_text(self, name, text):
        with (new := self.folder / f"{name}.new").open("w") as file:
            print(text, file=file, flush=True)
            os.fsync(file.fileno())
        new.replace(self.folder / name)
        os.fsync(self.directory)


def overlaps(span, times):
    return span.start < times.stop and times.start < span.end


def must_wait(request, other):
    (use, shard_id, epoch, token), (other_use, other_shard, other_epoch, other_token) = request, other
    is_older_write = other_use == "write" and (other_token < token or other_epoch != epoch)
    return shard_id == other_shard and (
        use in EXCLUSIVE or other_use in EXCLUSIVE or (use == "export" and is_older_write)
    )


def keep_newest(rows):
    """For each key the row with the greatest version and value, in the order of the keys."""
    newest = {}
    for at, series, field, version, value in sorted(map(tuple, rows)):
        newest[at, series, field] = [at, series, field, version, value]
    return list(newest.values())


# --- HTTP between nodes


def ask(host, use, ticket, body=None):
    with closing(HTTPConnection(host, timeout=SECONDS)) as connection:
        connection.request("POST" if body else "GET", f"/shard/{use}?ticket={ticket}", body)
        response = connection.getresponse()
        if response.status not in (200, 204):
            raise Refusal(response.getheader("X-Reason"))
        return response.read()


def decode_pages(body):
    """Each page follows its length, and an empty one marks the end."""
    rows = []
    while body != bytes(8):
        end = 8 + int.from_bytes(body[:8])
        if len(body) < end:
            raise ConnectionError("the answer is cut off")
        rows, body = rows + json.loads(body[8:end]), body[end:]
    return rows


def parse_range(query):
    return int(query.get("start", -(2**63))), int(query.get("end", 2**63))


class PeerHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.extra_headers = {}
        url, body = urlsplit(self.path), self.rfile.read(int(self.headers.get("Content-Length", 0)))
        try:
            answer, reason = self.answer(url.path, dict(parse_qsl(url.query)), body), ""
        except FAILURES as error:
            answer, reason = b"", str(error) if isinstance(error, Refusal) else "UNAVAILABLE"
        with suppress(ConnectionError):
            success = 200 if answer or self.command == "GET" else 204
            self.send_response_only(STATUSES.get(reason, 503) if reason else success)
            self.send_header("X-Reason", reason)
            for name, value in self.extra_headers.items():
                self.send_header(name, value)
            self.send_header("Content-Length", str(len(answer)))
            self.end_headers()
            self.wfile.write(answer)

    def do_POST(self):
        self.do_GET()

    def answer(self, path, query, body):
        node, use = self.server.node, path.removeprefix("/shard/")
        if use not in ("write", "read", "export"):
            raise Refusal("NOT_FOUND")
        with node.gate(use, query.get("ticket", "")) as shard_id:
            if use == "write":
                node.merge(shard_id, json.loads(body))
                return b""
            start, end = parse_range(query)
            page = json.dumps([[at, *rest] for at, *rest in node.rows(shard_id) if start <= at < end]).encode()
            return len(page).to_bytes(8) + page + bytes(8)
