"""`RestoringOperator`: the commands around a restore. Like the command line, each opens a store of its own."""

import time
from contextlib import closing
from pathlib import Path

from etcdmeta import MetaStore, errors
from etcdmeta.admin import prepare_file_release, prepare_release
from etcdmeta.agent.datadir import CACHE_FILE
from etcdmeta.backup.create import make_backup
from etcdmeta.backup.file import parse_backup
from etcdmeta.backup.recover import plan_recovery, recover_cluster
from etcdmeta.backup.restore import restore_backup
from etcdmeta.backup.sources import RecoverySource, SavedState, read_source
from etcdmeta.cache.diff import list_records
from etcdmeta.model.durations import SECOND
from etcdmeta.model.files_after_restore_rules import kept_files
from etcdmeta.records import keys
from etcdmeta.records.transaction import KeyValue
from tests.points_campaign.moves import as_operator
from tests.points_campaign.stage import Finding
from tests.simulation.world.disk import Disk
from tests.simulation.world.etcd import EtcdClient
from tests.simulation.world.scheduler import scheduler

_ACTOR = "operator"
_FOLDER = Path("admin")
_PATIENCE_SECONDS = 300.0


class RestoringOperator:
    """It repeats a command that the other faults make fail."""

    def __init__(self, stage, cluster):
        self._stage, self._cluster, self._checker = stage, cluster, stage.checker
        scheduler.fiber.process.machine.disk = Disk(_FOLDER)

    def _insist(self, name, command, is_done=lambda: False):
        """``is_done``: whether a try that has failed has had its effect all the same."""
        deadline = time.monotonic() + _PATIENCE_SECONDS
        self._stage.note(f"the operator runs: {name}")
        while True:
            try:
                with closing(MetaStore(EtcdClient(self._cluster.etcd), actor=_ACTOR)) as store:
                    return command(store)
            except errors.Defect:
                raise
            except errors.EtcdMetaError as error:
                self._stage.note(f"the operator's command failed: {error.message}")
                if time.monotonic() > deadline:
                    raise Finding(f"{name} keeps failing: {error.message}") from None
            time.sleep(1)
            if is_done():
                return None

    def back_up(self):
        return parse_backup(self._insist("backup", lambda store: make_backup(store, now=time.time_ns())))

    def set_read_only(self, is_on):
        self._insist(f"cluster read-only {'on' if is_on else 'off'}", lambda store: store.set_read_only(is_on))

    # --- The ways to a new epoch

    def _begin_epoch(self, name, command):
        def find_epoch():
            return (cluster := self._cluster.snapshot.cluster) and cluster.epoch

        before = find_epoch()
        self._insist(name, command, is_done=lambda: find_epoch() not in (None, before))
        self._stage.count("restore", f"{name} has begun generation {self._cluster.snapshot.generation}")
        self._checker.figures["restores"] += 1
        self._stage.store.close()
        self._stage.store = MetaStore(EtcdClient(self._cluster.etcd), actor=_ACTOR)

    def accept_restore(self):
        self._begin_epoch("cluster accept-restore", MetaStore.accept_restore)

    def restore(self, backup, is_move=False):
        def restore(store):
            known = [source.state.snapshot for source in self._ask_agents()]
            options = {"source": "last.backup", "actor": _ACTOR, "now": time.time_ns(), "known": known}
            restore_backup(store.strategy, store.keyspace, backup, is_move=is_move, **options)

        self._begin_epoch("restore", restore)

    def recover(self, with_cache_files):
        """Returns the recovered state. If etcd has all that the sources have, it accepts that, and returns None."""
        chosen = None

        def recover(store):
            nonlocal chosen
            sources = self._ask_agents()
            if with_cache_files or not sources:
                stopped = [node for node in self._stage.nodes if not node.is_ready]
                sources += [read_source(node.data_dir / CACHE_FILE, store.cluster_name) for node in stopped]
            plan = plan_recovery(store.strategy, store.keyspace, sources)
            if plan.refusal is not None:
                self._stage.note(f"the recovery is refused: {plan.refusal.message}")
                chosen = None
                if self._cluster.snapshot.cluster and self._cluster.snapshot.generation_record:
                    return store.accept_restore()
                newest = max(sources, key=lambda source: source.generation)
                plan = plan_recovery(store.strategy, store.keyspace, sources, choose=newest.name)
            chosen = self._run_recovery(store, plan)
            return None

        self._begin_epoch("cluster recover", recover)
        return chosen

    def take_back(self, incident_file):
        """It does nothing if etcd has all changes of that file."""
        source = read_source(incident_file, self._stage.store.cluster_name)

        def plan(store):
            return plan_recovery(store.strategy, store.keyspace, [*self._ask_agents(), source], choose=source.name)

        self.set_read_only(True)
        name = f"cluster recover --choose {incident_file}"
        if self._insist(f"{name} --dry-run", plan).refusal is None:
            self._begin_epoch(name, lambda store: self._run_recovery(store, plan(store)))
        else:
            self.set_read_only(False)

    def _run_recovery(self, store, plan):
        if plan.chosen:
            self._stage.note(f"the operator recovers generation {plan.chosen.generation} from {plan.chosen.name}")
        recover_cluster(store.strategy, store.keyspace, plan, save_to=_FOLDER, actor=_ACTOR, now=time.time_ns())
        return plan.chosen.state

    def _ask_agents(self):
        """What `ask_agents` would get at their ports."""
        sources = []
        for node in self._stage.nodes:
            if node.is_ready and not node.process.is_paused:
                snapshot = _find_last_good(node)
                if state := SavedState.of_records(_list_records(snapshot), is_complete=False):
                    sources.append(RecoverySource(node.name, state, state.generation, node.id))
        return sources

    # --- Afterwards

    def delete_group(self, group):
        self._checker.give_up([shard.id for shard in group.shards])
        shards = " and ".join(f"shard {shard.id}" for shard in group.shards)
        self._insist(f"group delete, for {shards}", lambda store: store.delete_shard_group(group.id))

    def prune_groups(self):
        """Until then, the owners of a deleted group keep its files."""
        with as_operator(self._stage):
            self._stage.store.prune_shard_groups(time.time_ns() + SECOND)

    def release(self):
        """Ends the hold, and gives up what is gone or unlisted."""
        if self._cluster.snapshot.cluster.read_only:
            self.set_read_only(False)
        if self._cluster.snapshot.is_held:
            self._insist("cluster release", lambda store: prepare_release(store).run())
        snapshot = self._cluster.snapshot
        for group in dict.fromkeys(map(snapshot.group_of_shard, self._checker.list_gone())):
            self.delete_group(group)
        if any(kept_files(self._cluster.snapshot).values()):
            self._checker.give_up(self._checker.list_unlisted())
            self._insist("cluster release-files", lambda store: prepare_file_release(store).run())


def _find_last_good(node):
    """It takes no lock, which a process that is killed meanwhile would keep for good."""
    cache = node.program.store._cache
    return cache._follower.restores.last_good or cache._snapshot


def _list_records(snapshot):
    commits = snapshot.generation_record.version if snapshot.generation_record else 0
    return [
        KeyValue(key, value, created, modified, commits if key == keys.GENERATION else 1)
        for key, value, modified, created in list_records(snapshot)
    ]
