"""The faults. Each begins on a healthy cluster under writes, and does what the manual tells an operator to do."""

import os
import shutil
from typing import NamedTuple

from etcdmeta.model.start_counts import find_start_count
from tests.doubt.images import take_image
from tests.rigs.waiting import TIMEOUT, wait_until

PAGE_BYTES = 4096


class Victim(NamedTuple):
    shard_id: int
    node: object
    """One of the shard's owners."""

    @property
    def file(self):
        return self.node.shards / f"{self.shard_id}.db"


class Faults:
    """Without ``rng``, each fault takes the first of its variants, which is the one that CI needs."""

    def __init__(self, cluster, clients, rng=None):
        self._cluster, self._clients, self._rng = cluster, clients, rng

    def _choose(self, *choices):
        return self._rng.choice(choices) if self._rng else choices[0]

    def _choose_victim(self):
        shard = self._choose(*self._cluster.shards())
        victim = Victim(shard.id, self._choose(*self._cluster.owners(shard.id)))
        print(f"  shard {shard.id} on {victim.node}")
        return victim

    def _find_owner(self, victim, node=None):
        return self._cluster.store.read_consistent().shard(victim.shard_id).owner((node or victim.node).id)

    def _find_other_node(self, victim):
        (other,) = set(self._cluster.nodes) - set(self._cluster.owners(victim.shard_id))
        return other

    def _let_it_miss_writes(self, victim):
        wait_until(lambda: not self._find_owner(victim).serves)
        self._clients.wait_for_more()

    def kill(self):
        victim = self._choose_victim()
        killed = self._choose([victim.node], [victim.node], self._cluster.nodes)
        for node in killed:
            node.kill()
        if killed == [victim.node] and self._choose(True, False):
            self._let_it_miss_writes(victim)
        for node in killed:
            node.launch()
        for node in killed:
            node.wait_until_ready()

    def wiped_folder(self):
        node = self._choose_victim().node
        self._choose(node.stop, node.kill)()
        shutil.rmtree(node.shards)
        refusals = node.log.read_text().count("GateFileLost")
        node.launch()
        node.process.wait(TIMEOUT)
        assert node.log.read_text().count("GateFileLost") > refusals
        node.start("lost")

    def older_image(self):
        """The image is from a moment when the node served, so only the node itself can know that it is behind."""
        victim = self._choose_victim()
        node, image = victim.node, self._cluster.folder / "image"
        with self._clients.paused():
            node.stop()
            shutil.copytree(node.shards, image)
            count = find_start_count(self._cluster.store.read_consistent(), node.id)
            node.start()
        wait_until(lambda: find_start_count(self._cluster.store.read_consistent(), node.id) > count)
        self._clients.wait_for_more()
        with self._clients.paused():
            self._choose(node.stop, node.kill)()
            assert self._find_owner(victim).serves
            shutil.rmtree(node.shards)
            image.rename(node.shards)
            assert self._clients.sort_by_shard()[victim.shard_id] - node.read_files(victim.shard_id)
            node.start()

    def recent_image(self):
        """It is from any moment under writes, and the clients keep searching while the node returns."""
        node = self._choose_victim().node
        put_back = take_image(node.process.pid, node.shards.parent)
        self._clients.wait_for_more()
        self._choose(node.kill, node.stop)()
        put_back()
        node.start()
        self._clients.wait_for_more()
        wait_until(lambda: self._clients.has_all_rows(node))

    def corrupt_file(self):
        victim = self._choose_victim()
        if self._choose(True, False):
            self.damage(victim.file)
            return
        with self._clients.paused():
            self._choose(victim.node.stop, victim.node.kill)()
            self.damage(victim.file)
            victim.node.start()

    def damage(self, file):
        """SQLite has no checksums, so this leaves out single changed bytes."""
        length = file.stat().st_size
        offset = self._rng.randrange(length) if self._rng else length // 2
        page = offset // PAGE_BYTES * PAGE_BYTES
        kind = self._choose("zeros", "garbage", "cut", "cut at a page", "deleted")
        print(f"  {kind} at byte {offset} of {length}")
        if kind == "deleted":
            file.unlink()
        elif kind.startswith("cut"):
            os.truncate(file, offset if kind == "cut" else page)
        else:
            with file.open("r+b") as opened:
                opened.seek(page)
                opened.write(bytes(PAGE_BYTES) if kind == "zeros" else self._rng.randbytes(PAGE_BYTES))

    def source_dies_during_a_copy(self):
        victim = self._choose_victim()
        source, target, shard_id = victim.node, self._find_other_node(victim), victim.shard_id
        source.shards.with_name(f"hold-{shard_id}").touch()
        self._cluster.do(f"shard copy {shard_id} --from {source.id} --to {target.id}")
        held = source.shards.with_name(f"held-{shard_id}")
        wait_until(held.exists)
        source.kill()
        held.unlink()
        self._let_it_miss_writes(victim)
        source.start()
        wait_until(lambda: self._find_owner(victim).serves)
        # If the source is marked before the copy fails, the target turns to the other owner by itself.
        wait_until(lambda: self._find_owner(victim, target).status != "copying")
        if not self._find_owner(victim, target).serves:
            self._cluster.do(f"shard copy {shard_id} --from {source.id} --to {target.id} --wait")
        self._cluster.do(f"shard remove-owner {shard_id} {source.id} --yes")

    def restore_of_etcd_and_recovery(self):
        """The nodes bring back what the snapshot lacks, which includes a whole shard group."""
        self._restore(self._clients.add_week, f"cluster recover --yes --save-to {self._cluster.folder}")

    def restore_of_etcd_that_is_accepted(self):
        """A new shard group would be given up, so there is none."""
        self._restore(lambda: None, "cluster accept-restore --yes")

    def _restore(self, change_more, remedy):
        """The snapshot names an owner that has since given the shard away, and lacks its newer entries."""
        cluster, victim = self._cluster, self._choose_victim()
        snapshot = cluster.folder / "etcd.snapshot"
        cluster.etcd.snapshot(snapshot)
        cluster.do(
            f"shard copy {victim.shard_id} --from {victim.node.id} --to {self._find_other_node(victim).id} --wait"
        )
        cluster.do(f"shard remove-owner {victim.shard_id} {victim.node.id} --yes")
        change_more()
        self._clients.wait_for_more()
        cluster.store.close()
        cluster.etcd.restore(snapshot)
        snapshot.unlink()
        wait_until(lambda: "was restored" in " ".join(cluster.run("health").text.split()))
        cluster.do(remedy)
        cluster.open_store()
        self._clients.wait_for_more()
        cluster.do("cluster release --yes")


FAULTS = (
    Faults.kill,
    Faults.wiped_folder,
    Faults.older_image,
    Faults.recent_image,
    Faults.corrupt_file,
    Faults.source_dies_during_a_copy,
    Faults.restore_of_etcd_and_recovery,
    Faults.restore_of_etcd_that_is_accepted,
)
