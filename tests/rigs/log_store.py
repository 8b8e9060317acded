"""A database with one file of lines for each shard. It has a gate, and no rule of its own."""

import shutil
from dataclasses import replace

from etcdmeta.copies.copying import Copying, ShardTransfer
from tests.replication.database import Database, Point
from tests.rigs.gates import open_gate_when_free
from tests.rigs.parts import SHORT_TIMES

TIMES = replace(SHORT_TIMES, first_retry=0.02, raise_start_count=0.02, file_search=3600)


class LogNode(ShardTransfer):
    """Like most engines, it creates a missing file with the next write, and takes one for an empty shard."""

    can_share = False
    """With True, it has a `share` that only raises an error."""

    def __init__(self, rig, node_id, store):
        self.id, self.store = node_id, store
        self.folder = rig.folder / f"disk-{node_id}"
        self.folder.mkdir()
        self.gate = self._copying = None
        self.during_export = lambda shard_id: None
        self._rig = rig
        rig.resources.callback(self.stop)

    def open_gate(self, **options):
        self.stop()
        options = {"shard_exists": self.exists, **options}
        self.gate = open_gate_when_free(self.store, self.id, self.folder / "gate", **options)

    def start(self, **times):
        self._copying = Copying(self.store, self.id, self, gate=self.gate, grace=0, times=replace(TIMES, **times))
        self._copying.start()

    def stop(self):
        if self._copying:
            self._copying.stop()
        if self.gate:
            self.gate.close()

    def take_image(self):
        self.stop()
        return shutil.copytree(self.folder, self.folder.with_suffix(".image"))

    def put_back(self, image):
        self.stop()
        shutil.rmtree(self.folder)
        image.rename(self.folder)

    def unmount(self):
        """Leaves an empty mount point."""
        self.folder.rename(self.folder.with_suffix(".away"))
        self.folder.mkdir()

    def mount(self):
        self.folder.rmdir()  # This fails if anything was written to the mount point.
        self.folder.with_suffix(".away").rename(self.folder)

    # --- The engine

    def file(self, shard_id):
        return self.folder / f"{shard_id}.log"

    def exists(self, shard_id):
        return self.file(shard_id).exists()

    @property
    def points(self):
        return {int(file.stem): self._load(int(file.stem)) for file in self.folder.glob("*.log")}

    def _load(self, shard_id):
        lines = self.file(shard_id).read_text().splitlines() if self.exists(shard_id) else []
        return {Point(int(time), measurement) for time, measurement in map(str.split, lines)}

    def _append(self, shard_id, points):
        if points:
            with self.file(shard_id).open("a") as file:
                file.write("".join(f"{point.time} {point.measurement}\n" for point in points))

    # --- What routers and `Copying` call

    def receive(self, ticket, points):
        with self.gate.admit(ticket) as shard_id:
            self._append(shard_id, points)

    def read(self, ticket):
        with self.gate.read(ticket) as shard_id:
            return self._load(shard_id)

    async def export(self, ticket):
        async with self.gate.export(ticket) as shard_id:
            self.during_export(shard_id)
            return self._load(shard_id)

    async def copy(self, job):
        self._append(job.shard.id, await self._rig.nodes[job.source.node_id].export(job.ticket))
        self._rig.after_export()

    async def drop(self, shard_id):
        self.file(shard_id).unlink(missing_ok=True)

    async def shards(self):
        return [int(file.stem) for file in self.folder.glob("*.log")]


class LogStore(Database):
    def attach(self, record, store=None):
        node = self.nodes[record.id] = self.hosts[record.host] = LogNode(self, record.id, store or self.open())
        node.open_gate()
        return node
