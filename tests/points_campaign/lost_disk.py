"""The lane ``lost-disk``: the folder with the shards of a running node goes away, and an empty one takes its place."""

import shutil
import time

from etcdmeta.model.entities import StorageProblemKind
from tests.points_campaign.clients import NodeClient
from tests.points_campaign.stage import Finding, end_process
from tests.points_campaign.starts import WAY_OUT, can_others_serve, require_etcd_was_away, try_to_start

_LONGEST_CALL_SECONDS = 2.0
"""Unlike an unmount, a rename does not wait for the calls of the storage that are running. They may leave a file."""


class LostDisk:
    """One event. The checker follows the disk, so it still expects all points in each copy that counts as serving."""

    def __init__(self, stage, node, dice):
        self._stage, self._node, self._dice = stage, node, dice
        self._away = node.shards.with_name("away")
        self._name = f"node {node.id}"

    @classmethod
    def cause(cls, stage, ending, dice):
        """``ending``: `mount_again`, `restart_and_mount` or `restart_and_replace`."""
        node = dice.choice(stage.nodes)
        with stage.storage, stage.disk[node], stage.holding(node):
            if stage.stopping.is_set():
                return
            event = cls(stage, node, dice)
            with stage.availability.fault("lost disk"):
                event._run_without_disk()
                ending(event)
                stage.wait_until(lambda: not event._is_reported(), f"node {node.id} still reports a missing disk")

    def _run_without_disk(self):
        stage = self._stage
        self._unmount()
        stage.count("lost disk", self._name)
        time.sleep(_LONGEST_CALL_SECONDS)
        left_by_calls = self._list_mount_point()
        if left_by_calls:
            stage.count("files left by a call during which the disk went", f"{self._name}: {sorted(left_by_calls)}")

        def is_noticed():
            if written := sorted(self._list_mount_point() - left_by_calls):
                raise Finding(f"{self._name} has written into its empty mount point: {written}")
            return self._is_reported()

        stage.checker.check_read(NodeClient(self._node))
        stage.stopping.wait(self._dice.uniform(0, 8))
        stage.wait_until(is_noticed, f"{self._name} does not report its missing disk")
        self._require_no_gate_file()

    # --- The endings

    def mount_again(self):
        with self._stage.checker.files_lock:
            self._mount()
        self._stage.count("disk mounted under the running node", self._name)

    def restart_and_mount(self):
        self._restart(may_give_up=False)

    def restart_and_replace(self):
        self._restart(may_give_up=True)

    def _restart(self, *, may_give_up):
        stage = self._stage
        end_process(self._node, self._dice)
        # Only the end of the start shows which of the two folders the checker must read.
        with stage.checker.files_lock:
            stage.wait_until(lambda: self._start(may_give_up), f"{self._name} cannot reach etcd to start")
            if self._away.exists():
                stage.checker.folders[self._node.id] = self._node.shards
                shutil.rmtree(self._away)

    def _start(self, may_give_up):
        """False if etcd was away. The node must refuse the empty folder, and then its advice must work."""
        stage, node = self._stage, self._node
        is_empty = not (node.shards / "gate").exists()  # an earlier try may have got further
        owned = self._list_owned_shards()
        if try_to_start(node):
            if is_empty and (kept := owned & self._list_owned_shards()):
                raise Finding(f"{self._name} has started on an empty folder, and owns the shards {sorted(kept)}")
            return True
        if WAY_OUT in node.output():
            self._require_no_gate_file()
            stage.count("start refused on an empty folder", self._name)
            if self._follow_advice(may_give_up):
                return True
        require_etcd_was_away(node)
        return False

    def _follow_advice(self, may_give_up):
        stage, node = self._stage, self._node
        if may_give_up and can_others_serve(stage.store.read_consistent(), node):
            kind, has_started = f"disk replaced, with {WAY_OUT} lost", try_to_start(node, WAY_OUT, "lost")
        else:
            self._mount()
            kind, has_started = "disk mounted before a start", try_to_start(node)
        if has_started:
            stage.count(kind, self._name)
        return has_started

    # --- The folders

    def _unmount(self):
        node, checker = self._node, self._stage.checker
        with checker.files_lock:
            node.shards.rename(self._away)
            node.shards.mkdir(exist_ok=True)
            checker.folders[node.id] = self._away

    def _mount(self):
        """The caller holds the checker's ``files_lock``."""
        node = self._node
        shutil.rmtree(node.shards)
        self._away.rename(node.shards)
        self._stage.checker.folders[node.id] = node.shards

    def _list_mount_point(self):
        return {str(path.relative_to(self._node.shards)) for path in self._node.shards.rglob("*")}

    def _require_no_gate_file(self):
        """With that file, the next start would take the empty folder for the node's disk."""
        if (self._node.shards / "gate").exists():
            raise Finding(f"{self._name} has written its gate's file into its empty mount point")

    # --- The metadata

    def _is_reported(self):
        snapshot = self._stage.store.read_consistent()
        return snapshot.storage_problem(self._node.id, StorageProblemKind.MISSING) is not None

    def _list_owned_shards(self):
        return {shard.id for _, shard, _ in self._stage.store.latest().shards_of(self._node.id)}
