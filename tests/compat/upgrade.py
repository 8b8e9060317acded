"""Two nodes of a release store blocks, digests, runs of jobs and versions. Today's nodes then take their places.

A node that cannot read an index, its digests or its versions works without them. So right answers alone prove little.
"""

import re
import shutil
from dataclasses import replace
from datetime import datetime, timedelta

from etcdmeta import admin
from etcdmeta.model.durations import HOUR, MINUTE, SECOND
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node import Selection, ShardQuery
from etcdmeta.reference.parquet import ParquetStorage
from tests.compat.mixed_nodes import MixedNodes, make_lines
from tests.compat.upgraded_node import INTERVAL
from tests.compat.versions import ROOT, SECONDS
from tests.rigs.wall_clock import set_clock_error
from tests.store.worlds import wait_until

STORING_PROGRAM = ("-P", str(ROOT / "tests/compat/storing_node.py"))
UPGRADED_PROGRAM = ("-m", "tests.compat.upgraded_node")
WINDOWS = 2048
MISSED_AT = 2 * 3600 * 10**9 + 1
"""The time of the point that one node misses. Its window has a digest before that."""
JOB_HISTORY = ("state", "pausedAt", "reason", "lastSuccess", "failuresInARow", "error", "failedNodeId", "unendedRuns")


def read_digests(node):
    """Returns the digest and the fingerprint of each window that has a digest, by its index. There is one shard.

    This follows "Saved digests" in schemas/README.md, so that a fault of today's reader cannot hide itself.
    """
    file, zeros, found = node.shards / "gate.digests", 32 * "0", {}
    for line in file.read_text().split("\n")[1:-1] if file.exists() else ():
        *_, first, joined = line.split(" ")
        digests, _, fingerprints = joined.partition(":")
        for index, start in enumerate(range(0, len(digests), len(zeros)), int(first)):
            part = slice(start, start + len(zeros))
            found[index] = digests[part], fingerprints[part].replace(zeros, "")
    return {index: (digest, fingerprint) for index, (digest, fingerprint) in found.items() if digest != zeros}


def find_indexed_blocks(folder):
    """Returns the numbers of the files of each block that has an index, in the folder of a shard."""
    lines = re.findall(r"^block \S+index (.+)", (folder / "files.list").read_text(), re.MULTILINE)
    return [list(map(int, line.split())) for line in lines]


def list_pairs(shards, shard_id):
    """Returns the series and fields that today's storage finds in a folder of shards."""
    query = ShardQuery(request=b"", start=0, end=MAX_TIME, selection=Selection(), rows=None, shard_id=shard_id)
    return {(row["series"], row["field"]) for row in ParquetStorage(shards).list_series(query).read_all().to_pylist()}


def list_jobs(version):
    return {item["name"]: item for item in version.run("job list")[0].json["items"]}


def wait_for_job(version, name, condition, description):
    def is_reached():
        item = list_jobs(version).get(name)
        return item is not None and condition(item)

    wait_until(is_reached, f"the job {name} {description}", SECONDS)


class Upgrade:
    """Both nodes own the only shard. ``returning`` misses the last write of the release, which ``staying`` takes."""

    def __init__(self, old, new, store, nodes):
        self.old, self.new, self.store, self.nodes = old, new, store, nodes
        self.staying, self.returning = nodes
        self.cluster = MixedNodes(store, "mixed", nodes)

    def start(self, version, program, nodes):
        options = "--endpoints", version.endpoints[0], "--cluster", version.cluster, "--ttl", "60"
        for node in nodes:
            version.start_node(node, *options, "--verify-every", "never", program=program)
        for node in nodes:
            node.wait_until_ready()
        self.store.wait_for(lambda snapshot: all(snapshot.is_live(node.id) for node in nodes), SECONDS)

    # --- The release

    def start_the_release(self):
        self.start(self.old, STORING_PROGRAM, self.nodes)
        self.old.run("db create mixed --replicas 2")

    def store_blocks_and_digests(self):
        for first in range(0, 700, 100):
            self.cluster.write(self.staying, make_lines(range(first, first + 100), "old"))
        # The windows after the last row would have no saved digests.
        (group,) = self.store.read_consistent().groups()
        self.cluster.write(self.staying, make_lines([MISSED_AT - 1, group.end - 1], "old"))
        (self.shard_id,) = (shard.id for shard in group.shards)
        self.cluster.delete(self.staying, range(50, 60))

        def has_block(node):
            return any(len(files) > 1 for files in find_indexed_blocks(node.shards / str(self.shard_id)))

        def has_digests(node):
            return len(read_digests(node)) == WINDOWS

        def is_fingerprint_saved():
            """A verification saves that of a window with a deletion, unless its files are merged meanwhile."""
            assert admin.verify_shards(self.store, timeout=SECONDS).is_complete
            return any(fingerprint for _, fingerprint in read_digests(self.staying).values())

        wait_until(lambda: all(map(has_block, self.nodes)), "both copies have a block of several files", SECONDS)
        wait_until(lambda: all(map(has_digests, self.nodes)), "all windows have digests", SECONDS)
        wait_until(is_fingerprint_saved, "a digest has a fingerprint", SECONDS)

    def store_runs_and_a_pause(self):
        for name in ("daily", "means"):
            wait_for_job(self.old, name, lambda job: job["lastSuccess"], "has succeeded")
        (self.old.directory / "fault").touch()
        # With so short an interval, the list would show the failure only after 10 s. A pause stores it at once.
        wait_until(lambda: any("no more means" in node.output() for node in self.nodes), "the job fails", SECONDS)
        self.old.run("job pause means --reason 'it fails'")
        wait_for_job(self.old, "means", lambda job: job["failuresInARow"] and not job["running"], "has obeyed")

    def store_a_version_that_is_ahead(self):
        """This write also outdates a saved digest. A node that still used it would never send the point."""
        self.returning.stop()
        set_clock_error(self.staying.folder, HOUR)
        self.cluster.write(self.staying, make_lines([MISSED_AT], "missed"))

    def stop_the_release(self):
        self.staying.stop()
        self.digests = read_digests(self.staying)
        self.jobs = list_jobs(self.old)
        self.old.run("backup old.backup")
        self.rows = self.cluster.read_files()[self.shard_id, self.staying.id]

    # --- Today

    def check_indexes(self):
        """In a copy of the shard, the files of the blocks are zeros. So only their indexes can name their series."""
        shards = shutil.copytree(self.staying.shards, self.new.directory / "without-rows")
        folder = shards / str(self.shard_id)
        blocks = find_indexed_blocks(folder)
        assert blocks
        for number in (number for block in blocks for number in block):
            (file,) = folder.glob(f"{number:08d}-*.parquet")
            file.write_bytes(bytes(file.stat().st_size))
        assert list_pairs(shards, self.shard_id) == {(series, field) for _, series, field, *_ in self.rows}

    def start_todays_nodes(self):
        for node in (self.staying, self.returning):
            self.start(self.new, UPGRADED_PROGRAM, [node])
        wait_until(lambda: len(self.cluster.shards()[0].serving_owners()) == 2, "the node has caught up", SECONDS)

    def check_digests(self):
        """Today's nodes make none for so small a shard. So each window that the catch-up skips has the release's."""
        assert set(re.findall(r"comparing (.+) windows", self.returning.output())) == {f"1 of the {WINDOWS}"}
        assert read_digests(self.staying) == self.digests

    def check_points(self):
        self.cluster.check_reads()
        for node in self.nodes:
            self.cluster.check_selections(node)
            self.cluster.check_lists(node)
            assert self.cluster.aggregate(node) == 200
        result = admin.verify_shards(self.store, timeout=SECONDS)
        assert (result.is_complete, result.differences) == (True, [])

    def check_versions(self):
        """The node's clock is right again. Only its file says that new points cannot overwrite the release's yet."""

        def find_reports(snapshot):
            return [each for each in snapshot.liveness(self.staying.id).problems if each.kind == "versions-ahead"]

        wait_until(lambda: find_reports(self.store.latest()), "the node reports that versions are ahead", SECONDS)
        snapshot = self.store.latest()
        (report,) = find_reports(snapshot)
        assert report.database_ids == (snapshot.database("mixed").id,)
        assert 0 < report.until - max(version for *_, version, _ in self.rows) <= MINUTE

    def check_jobs(self):
        for name in self.jobs:
            wait_for_job(self.new, name, lambda job: job["intervalNs"] == INTERVAL, "has a leader of today")
        now = list_jobs(self.new)
        assert [now["means"][key] for key in JOB_HISTORY] == [self.jobs["means"][key] for key in JOB_HISTORY]
        last_success = self.jobs["daily"]["lastSuccess"]
        assert now["daily"]["lastSuccess"] == last_success
        pause = datetime.fromisoformat(now["daily"]["nextRun"]) - datetime.fromisoformat(last_success)
        assert pause == timedelta(seconds=INTERVAL // SECOND)

        restored = replace(self.new, cluster=f"{self.new.cluster}-restored")
        restored.run("restore old.backup --yes")
        paused = list_jobs(restored)["means"]
        assert (paused["pausedAt"], paused["reason"]) == (self.jobs["means"]["pausedAt"], "it fails")

        assert self.list_runs() == []
        self.new.run("job resume means")
        wait_until(self.list_runs, "a job runs", SECONDS)
        assert self.list_runs() == ["means"]

    def list_runs(self):
        return [name for node in self.nodes for name in re.findall(r"the job (\w+) runs$", node.output(), re.MULTILINE)]
