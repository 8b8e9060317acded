"""Today's reference node, with Parquet files, shares a cluster with that of a release. ``scripts/compat`` runs this."""

import ast
import shlex
import subprocess
import sys

import pytest

from etcdmeta import MetaStore, admin
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.model.durations import HOUR
from etcdmeta.node.data.rows import Row, compute_checksum
from etcdmeta.reference.schema import TIME_CHECK
from tests.compat.counting_node import count_stored_rows, counting_program
from tests.compat.going_back import convert_for
from tests.compat.mixed_nodes import MixedNodes, make_lines, open_sqlite, read_parquet
from tests.compat.upgrade import Upgrade
from tests.compat.versions import REFERENCE_PROGRAM, ROOT, SECONDS, V0_2, V0_3, V0_4, V0_5, V0_6
from tests.compat.whole_file_node import whole_file_program
from tests.docs.pages import read_blocks
from tests.sizes import soak


@pytest.mark.parametrize("release", [V0_2, V0_3])
def test_reference_nodes_side_by_side(release, old, new):
    """Each step builds on the points of the earlier ones. Earlier releases have no reference node."""
    with (
        reference_nodes(2, new.directory) as nodes,
        MetaStore.open(new.endpoints, cluster=new.cluster, timeout=SECONDS) as store,
    ):
        steps = Steps(release, old, new, store, nodes)
        steps.start_both()
        steps.write_and_read_through_both()
        steps.select_and_aggregate(status=501)  # Only the release has one of the shards.
        steps.copy_both_ways()
        steps.select_and_aggregate(status=200)
        steps.catch_up_both_ways()
        steps.verify()
        steps.upgrade_and_go_back()
        steps.finish_the_moves()
        steps.select_and_aggregate(status=501)  # The leftover files of today's node must not answer.
        if release != V0_2:
            steps.go_back_from_parquet()


@pytest.mark.parametrize("release", [V0_4, soak(V0_5), V0_6])
def test_nodes_with_parquet_and_deletions_side_by_side(release, old, new):
    """Each version opens the other's Parquet shards, tombstones, backups of points and sizes."""
    with (
        reference_nodes(2, new.directory) as nodes,
        MetaStore.open(new.endpoints, cluster=new.cluster, timeout=SECONDS) as store,
    ):
        steps = ParquetSteps(release, old, new, store, nodes)
        steps.start_both()
        steps.write_and_read_through_both()
        steps.select_and_aggregate(status=200)
        steps.cluster.check_grouped_aggregates()
        # Only the release has one of the shards.
        steps.cluster.check_new_aggregates(steps.newer, status=501 if release == V0_4 else 200)
        steps.delete_through_both()
        steps.copy_both_ways()
        steps.cluster.check_new_aggregates(steps.newer, status=200)
        steps.exchange_versions()
        if steps.has_whole_files:
            steps.exchange_files_with_gaps()
        steps.restore_each_others_backups()
        steps.compare_sizes()


@pytest.mark.parametrize("release", [V0_6])
def test_upgraded_nodes_use_what_the_release_has_stored(old, new):
    """Version 2 of Parquet shards, and version 1 of saved digests, of the records of jobs, and of ``versions.json``."""
    with (
        reference_nodes(2, new.directory) as nodes,
        MetaStore.open(new.endpoints, cluster=new.cluster, timeout=SECONDS) as store,
    ):
        upgrade = Upgrade(old, new, store, nodes)
        upgrade.start_the_release()
        upgrade.store_blocks_and_digests()
        upgrade.store_runs_and_a_pause()
        upgrade.store_a_version_that_is_ahead()
        upgrade.stop_the_release()
        upgrade.check_indexes()
        upgrade.start_todays_nodes()
        upgrade.check_digests()
        upgrade.check_points()
        upgrade.check_versions()
        upgrade.check_jobs()


class Steps:
    """The node ``older`` begins with the version ``old``, and ``newer`` with ``new``."""

    has_parquet = False

    def __init__(self, release, old, new, store, nodes):
        self.release = release
        self.old, self.new, self.store, self.nodes = old, new, store, nodes
        self.older, self.newer = nodes
        self.has_checksums = release != V0_2
        """A release without them also has no digests, and cannot share rows."""
        self.cluster = MixedNodes(store, "mixed", nodes)
        self.first_shards = {}
        """For each node, the id of the shard that it owns first."""

    def launch(self, node, version):
        options = "--endpoints", version.endpoints[0], "--cluster", version.cluster, "--ttl", "60", "--grace", "3600"
        version.start_node(node, *options, program=self.choose_program(version))

    def choose_program(self, version):
        return counting_program(version) if self.has_checksums else REFERENCE_PROGRAM

    def restart(self, node, version):
        identity = node.id
        self.launch(node, version)
        node.wait_until_ready()
        assert node.id == identity

    def count_marks(self):
        return len(self.store.history(commands=["mark missed writes"]))

    def start_both(self):
        self.launch(self.older, self.old)
        self.launch(self.newer, self.new)
        for node in self.nodes:
            node.wait_until_ready()
        self.store.wait_for(lambda snapshot: all(snapshot.is_live(node.id) for node in self.nodes))
        _, listed = self.new.run("db create mixed --replicas 1", "node list")
        assert len({node["version"] for node in listed.json["items"]}) == 2

    def write_and_read_through_both(self):
        """Each node owns one shard, so half of every write and read crosses the wire. The ranges overlap."""
        self.cluster.write(self.older, make_lines(range(1800), "first"))
        self.cluster.write(self.newer, make_lines(range(1500, 3300), "second"))
        self.cluster.write(self.older, make_lines(range(3200, 3400), "third"))
        self.cluster.check_reads()
        for node in self.nodes:
            (self.first_shards[node],) = (shard.id for shard in self.cluster.shards() if shard.owner(node.id))
        assert min(map(len, self.cluster.read_files().values())) > 5000, "more than one page of the release"

    def select_and_aggregate(self, status):
        """The release may not know these requests. That must not count as a fault of its copies."""
        before = self.cluster.shards()
        self.cluster.check_selections(self.newer)
        self.cluster.check_lists(self.newer)
        assert self.cluster.aggregate(self.newer) == status
        assert [shard.owners for shard in self.cluster.shards()] == [shard.owners for shard in before]

    def copy_both_ways(self):
        for source, target in (self.nodes, reversed(self.nodes)):
            self.new.run(f"shard copy {self.first_shards[source]} --from n{source.id} --to n{target.id}")
        self.cluster.check_files()
        self.check_which_rows_are_checked()
        if self.has_checksums and not self.has_parquet:
            with open_sqlite(self.older, self.first_shards[self.newer]) as file:
                assert not file.execute("SELECT time FROM points WHERE checksum IS NULL").fetchall()

    def check_which_rows_are_checked(self):
        """A copy proves nothing about rows without a checksum. Nor does it spoil equal rows that were checked."""
        for first_owner, expected in ((self.older, self.has_checksums), (self.newer, True)):
            rows = read_parquet(self.newer, self.first_shards[first_owner])
            assert {row["checked"] for row in rows if row["time"] < 3000} == {expected}

    def catch_up_both_ways(self):
        absences = (self.newer, self.new, self.older), (self.older, self.old, self.newer)
        for number, (absent, version, present) in enumerate(absences):
            absent.stop()
            marks = self.count_marks()
            missed = make_lines(range(3350, 3450 + 50 * number), f"missed {number}")
            self.cluster.write(present, missed)
            assert self.count_marks() > marks
            assert all(len(shard.serving_owners()) == 1 for shard in self.cluster.shards())
            self.restart(absent, version)
            self.cluster.check_files()
            if self.has_checksums:
                assert len(missed) < count_stored_rows(absent) < 2000, "of more than 13,000 rows"
        self.check_which_rows_are_checked()

    def verify(self):
        """With a node that cannot share, the new one compares through its reads, and nothing counts as verified."""
        shard_id = self.first_shards[self.newer]
        with open_sqlite(self.older, shard_id) as file, file:
            lacking = {self.older.id: file.execute("DELETE FROM points WHERE time < 100 AND field = 'count'").rowcount}
            if self.has_checksums:
                self.add_row(file)
                lacking[self.newer.id] = 1
        result = admin.verify_shards(self.store, [shard_id], timeout=SECONDS)
        assert {each.node_id: each.sent_rows for each in result.differences} == lacking
        assert list(result.problems) == ([] if self.has_checksums else [shard_id])
        self.cluster.check_files()

    def add_row(self, file):
        row = Row(9000, "rare", "v", 1, "1")
        checked = row._replace(checksum=compute_checksum(row))
        file.execute("INSERT INTO points VALUES (?, ?, ?, ?, ?, ?, ?)", (*checked, row.time % TIME_CHECK))
        self.cluster.expect({row.time: f"rare v=1 {row.time}"})

    def upgrade_and_go_back(self):
        """The other node keeps running, so each time it has a wrong idea of what its peer understands."""
        marks = self.count_marks()
        self.restart(self.older, self.new)
        self.newer.pause()  # so that all points come from the files of the release
        self.cluster.check_reads([self.older])
        self.cluster.check_selections(self.older)
        assert self.cluster.aggregate(self.older) == 200
        self.newer.resume()
        self.write_through_both("upgraded")
        assert not list(self.older.shards.rglob("*.parquet"))

        self.older.stop()
        if not self.has_checksums:
            [go_back] = [b.text for b in read_blocks(ROOT / "etcdmeta/docs/changes.md") if "DROP COLUMN" in b.text]
            command = go_back.replace("python", shlex.quote(sys.executable), 1)
            subprocess.run(["bash", "-ec", command], cwd=self.older.folder, check=True)
        self.restart(self.older, self.old)
        self.write_through_both("back")
        assert self.count_marks() == marks

    def write_through_both(self, note):
        """Twice, because a node learns the form of the wire from the first answer."""
        for number, node in enumerate(2 * [self.newer, self.older]):
            self.cluster.write(node, make_lines(range(10 * number, 10 * number + 15), f"{note} {number}"))
        self.cluster.check_files()

    def finish_the_moves(self):
        for node, shard_id in self.first_shards.items():
            self.store.remove_owner(shard_id, node.id)
        self.cluster.check_reads()

    def go_back_from_parquet(self):
        """The node has the only copy of one shard, and leftover files of the other."""
        self.newer.stop()
        before = self.cluster.read_files()
        self.new.python("-m", "etcdmeta.reference.to_sqlite", self.newer.folder)
        assert not list(self.newer.shards.rglob("*.parquet"))
        assert self.cluster.read_files() == before
        self.restart(self.newer, self.old)
        self.cluster.write(self.newer, make_lines(range(3490, 3520), "converted"))
        self.cluster.check_reads()
        assert admin.verify_shards(self.store, list(self.first_shards.values()), timeout=SECONDS).is_complete


class ParquetSteps(Steps):
    """For a release that has Parquet shards and deletions."""

    has_parquet = True

    @property
    def has_whole_files(self):
        return self.release not in (V0_4, V0_5)

    def choose_program(self, version):
        return whole_file_program(version) if self.has_whole_files else super().choose_program(version)

    def copy_both_ways(self):
        """A node that refused the other's files would copy the rows, so equal rows alone prove little."""
        super().copy_both_ways()
        for node in self.nodes:
            assert ("in whole files" in node.output()) == self.has_whole_files

    def delete_through_both(self):
        """Each deletion reaches both shards, so each version stores a tombstone that the other has made."""
        self.backups_before = {node: self.cluster.back_up(node) for node in self.nodes}
        self.cluster.delete(self.older, range(100, 200))
        self.cluster.delete(self.newer, range(1700, 1750))
        self.cluster.check_reads()

    def exchange_versions(self):
        """Each node misses a deletion, and returns with the other's version. So one is upgraded, and one goes back."""
        absences = (self.newer, self.old, self.older), (self.older, self.new, self.newer)
        for number, (absent, version, present) in enumerate(absences):
            absent.stop()
            if version is self.old:
                convert_for(self.release, absent)
            self.cluster.delete(present, range(500 + 10 * number, 505 + 10 * number))
            self.restart(absent, version)
            self.cluster.check_files()
        self.older, self.newer = self.newer, self.older
        self.write_through_both("exchanged")
        self.select_and_aggregate(status=200)
        assert admin.verify_shards(self.store, list(self.first_shards.values()), timeout=SECONDS).is_complete

    def exchange_files_with_gaps(self):
        """Each node misses a write whose points are hours apart. The release knows no gaps in the times of a file."""
        absences = (self.older, self.old, self.newer), (self.newer, self.new, self.older)
        for number, (absent, version, present) in enumerate(absences, 1):
            absent.stop()
            times = [*range(4000, 4020), *range(number * 5 * HOUR, number * 5 * HOUR + 20)]
            self.cluster.write(present, make_lines(times, f"late {number}"))
            self.restart(absent, version)
            self.cluster.check_files()
        result = admin.verify_shards(self.store, list(self.first_shards.values()), timeout=SECONDS)
        assert result.is_complete
        assert not result.differences

    def restore_each_others_backups(self):
        for source, target in (self.nodes, reversed(self.nodes)):
            refusal = self.cluster.restore(target, self.backups_before[source])
            assert (refusal.status, "the deletion with the version" in refusal.text) == (400, True), refusal
            database = self.store.create_database(f"from{source.id}", replicas=1).name
            assert self.cluster.restore(target, self.cluster.back_up(source), database).status == 204
            self.cluster.check_reads([target], database)
        self.cluster.check_reads()

    def compare_sizes(self):
        """The nodes are stopped, so that both versions see the same reports."""
        self.store.wait_for(lambda snapshot: all(snapshot.copy_sizes(node.id) for node in self.nodes), SECONDS)
        for node in self.nodes:
            node.stop()
        script = f"""if 1:
            from etcdmeta import MetaStore
            with MetaStore.open({self.new.endpoints}, cluster={self.new.cluster!r}) as store:
                print([store.snapshot().copy_sizes(node_id) for node_id in (1, 2)])"""
        snapshot = self.store.read_consistent()
        assert ast.literal_eval(self.old.python("-c", script)) == [snapshot.copy_sizes(node_id) for node_id in (1, 2)]
