"""Today's nodes take the places of those of each release. `tests.stored.recorder.points` wrote their files.

A node that cannot read an index, its digests, its versions or its markers works without them. So right answers alone
prove little.
"""

import logging
import re
import time
from contextlib import ExitStack, contextmanager
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

import pytest

from etcdmeta import MetaStore, admin
from etcdmeta.agent import AgentConfig
from etcdmeta.embedded.ports import PortLease
from etcdmeta.model.durations import DAY, HOUR, MINUTE, SECOND
from etcdmeta.model.times import MAX_TIME, format_time
from etcdmeta.node import DatabaseNode, Job, Selection, ShardQuery
from etcdmeta.node.issued_versions import IssuedVersions
from etcdmeta.node.storage.catalog import ShardCatalog
from etcdmeta.reference.front import make_routes
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.replication.expired_shards import ExpiredShards
from etcdmeta.replication.gate_damage import KnownDamage
from tests.rigs.times import patient_times
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.stored.files import copy_files, read_json
from tests.stored.recorded import FOLDER, older_ones_long, readdress_agent, run_command, since, start_etcd
from tests.stored.shard_files import WINDOWS, find_indexed_blocks

GRACE = 22 * HOUR
"""The recorded grace period has run for 20 hours, of a day."""
INTERVAL = DAY
"""It differs from that of the release, and so shows that today's leader has stored the runs of the job."""
JOB_HISTORY = ("pausedAt", "reason", "failuresInARow", "error", "failedNodeId", "unendedRuns")


def copy_release(release, target):
    folder = copy_files(FOLDER / release / "points", target)
    return folder, read_json(folder / "expected.json")


class Upgraded:
    """Two nodes of today in this process, on the folders of a release."""

    def __init__(self, folder, expected, endpoint, store):
        self.folder, self.endpoint, self.store = folder, endpoint, store
        self.shard_ids, self.points = expected["shards"], expected["points"]
        self.hosts = []
        self.job_runs = []

    @contextmanager
    def running(self):
        with ExitStack() as stack:
            lease = PortLease("127.0.0.1", 2)
            stack.callback(lease.release)
            self.hosts = [f"127.0.0.1:{port}" for port in lease.ports]
            for node_id, host in enumerate(self.hosts, 1):
                assert stack.enter_context(self._make_node(self.folder / f"db-{node_id}", host)).node_id == node_id
            yield

    def _make_node(self, folder, host):
        readdress_agent(folder / "agent", self.endpoint)
        return DatabaseNode(
            AgentConfig(folder / "agent", host, "127.0.0.1:0", endpoints=(self.endpoint,), ttl=TIMEOUT),
            ParquetStorage(folder / "shards"),
            routes=make_routes,
            grace=GRACE / SECOND,
            default_services=False,
            verify_every=None,
            jobs=[Job("means", INTERVAL / SECOND, self.job_runs.append)] if (self.folder / "job.json").exists() else [],
            times=patient_times(job_takeover=0),  # A run that must not happen would then show at once.
        )

    def ask(self, path, body=None, *, node=0, **parameters):
        url = f"http://{self.hosts[node]}{path}?{urlencode(parameters)}"
        with build_opener(ProxyHandler({})).open(url, body, TIMEOUT) as response:
            return response.read().decode()

    def read(self, database, **options):
        return self.ask("/read", db=database, **options).splitlines()

    def wait_until_healthy(self):
        def find_unhealthy():
            shards = [shard for group in self.store.read_consistent().groups() for shard in group.shards]
            return [shard for shard in shards if len(shard.intact_owners()) < len(shard.owners)]

        wait_until(lambda: not find_unhealthy(), find_unhealthy)

    def check_points(self):
        for node in (0, 1):
            assert {database: self.read(database, node=node) for database in self.points} == self.points
        selected = [line for line in self.points["replicated"] if line.startswith("cpu,host=h1 ")]
        assert self.read("replicated", **{"tag.host": "h1"}) == selected
        result = admin.verify_shards(self.store, [self.shard_ids["replicated"]], timeout=TIMEOUT)
        assert (result.is_complete, result.differences) == (True, [])

    def write_more(self):
        line = "cpu,host=new load=1 50"
        for database in ("sqlite", "replicated"):
            self.ask("/write", line.encode(), db=database)
            expected = sorted([*self.points[database], line], key=lambda each: int(each.split()[-1]))
            assert self.read(database) == expected

    def check_backup_and_tombstones(self):
        """The backup is from before a deletion. Its rows are erased, so only the tombstones keep them out."""
        backup = (self.folder / "points.arrows").read_bytes()
        self.store.create_database("restored", replicas=1)
        self.ask("/write", backup, db="restored", format="arrow")
        assert self.read("restored") == read_json(self.folder / "points.arrows.json")
        with pytest.raises(HTTPError) as refusal:
            self.ask("/write", backup, db="replicated", format="arrow")
        with refusal.value as response:
            assert (response.status, response.headers["X-Rows-Left-Out"]) == (400, "4")

    def check_leftovers(self, *, has_saved_period):
        """Without the note of its ownership, the node would discard the files of a shard that was once dropped."""
        self.store.wait_for(lambda snapshot: snapshot.leftovers(1).grace == GRACE, TIMEOUT)
        leftovers = self.store.latest().leftovers(1)
        (batch,) = (batch for batch in leftovers.batches if self.shard_ids["moved"] in batch.shards)
        assert leftovers.discarded == ()
        assert (batch.delete_at <= time.time_ns() + 2 * HOUR) == has_saved_period

    def check_job(self):
        def describe_job():
            (job,) = run_command(self.endpoint, self.folder, "job list")["items"]
            return job

        wait_until(lambda: describe_job()["intervalNs"] == INTERVAL)
        then, now = read_json(self.folder / "job.json"), describe_job()
        assert [now[key] for key in JOB_HISTORY] == [then[key] for key in JOB_HISTORY]
        # A leader whose clock is behind that of the recording replaces this time by its own.
        assert now["lastSuccess"] == then["lastSuccess"] or format_time(time.time_ns()) < then["lastSuccess"]
        assert self.job_runs == []


@pytest.mark.parametrize("release", older_ones_long(since("0.2")))
def test_todays_nodes_continue(release, tmp_path, etcd_binaries, caplog):
    """The second node has missed a write. Since 0.3.0, the first was in the middle of a salvage."""
    caplog.set_level(logging.INFO, "etcdmeta.node")
    folder, expected = copy_release(release, tmp_path)
    with start_etcd(folder, etcd_binaries) as endpoint, MetaStore.open(endpoint, timeout=TIMEOUT) as store:
        nodes = Upgraded(folder, expected, endpoint, store)
        with nodes.running():
            nodes.wait_until_healthy()
            nodes.check_points()
            if release in since("0.6"):
                # Today's nodes make no digests for so small a shard. So each skipped window has those of the release.
                assert f"comparing 2 of the {WINDOWS} windows of shard {nodes.shard_ids['replicated']}" in caplog.text
                nodes.check_job()
            if release in since("0.4"):
                nodes.check_leftovers(has_saved_period=release in since("0.7"))
                nodes.check_backup_and_tombstones()
            nodes.write_more()
        snapshot = store.read_consistent()
        assert snapshot.cluster.restore_notice is None
        if release in since("0.6"):
            path = folder / "db-1/agent/versions.json"
            issued = {int(key): int(version) for key, version in read_json(path)["databases"].items()}
            (problem,) = IssuedVersions(store, path, now=lambda: 0).find_problems()
            assert set(problem.database_ids) == issued.keys()
            assert 0 < problem.until - max(issued.values()) <= MINUTE


@pytest.mark.parametrize("release", since("0.3"))
def test_markers(release, tmp_path):
    folder, expected = copy_release(release, tmp_path)
    shards, shard_ids = folder / "db-1/shards", expected["shards"]
    catalog = ShardCatalog(ParquetStorage(shards), on_damage=None)
    assert catalog.recorded.list_ids() >= {shard_ids["sqlite"], shard_ids["replicated"]}
    damage = KnownDamage(shards / "gate").find(shard_ids["salvaged"])
    assert damage.is_partial
    assert "checksum" in damage.reason
    if release in since("0.4"):
        assert catalog.set_aside.list_ids() == {shard_ids["salvaged"]}
    if release in since("0.7"):
        assert ExpiredShards(shards / "gate").list_ids() == {shard_ids["expired"]}


@pytest.mark.parametrize("release", since("0.6"))
def test_indexes_name_the_series_of_blocks(release, tmp_path):
    """The files of the blocks are replaced by zeros, so only their indexes can."""
    folder, expected = copy_release(release, tmp_path)
    shards, shard_id = folder / "db-1/shards", expected["shards"]["replicated"]
    (block,) = find_indexed_blocks(shards, shard_id)
    for number in block:
        (file,) = shards.glob(f"{shard_id}/{number:08d}-*.parquet")
        file.write_bytes(bytes(file.stat().st_size))
    query = ShardQuery(request=b"", start=0, end=MAX_TIME, selection=Selection(), rows=None, shard_id=shard_id)
    listed = ParquetStorage(shards).list_series(query).read_all()
    assert set(listed["series"].to_pylist()) == {
        re.split(r"(?<!\\) ", line)[0] for line in expected["points"]["replicated"]
    }
