"""What happens to the cluster. Each lane causes one event after the other, and the lanes overlap."""

import random
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

from etcdmeta import errors
from etcdmeta.model.states import NodeState
from etcdmeta.placement.planners import plan_decommission
from etcdmeta.placement.rebalance import plan_rebalance
from tests.points_campaign.node_damage import NodeDamage
from tests.points_campaign.shard_damage import ShardDamage
from tests.points_campaign.stage import Aborted, Finding

LANES = {
    "move": 3,
    "kill": 55,
    "pause": 25,
    "lag": 12,
    "etcd": 40,
    "truncate": 200,
    "shard-file": 3,
    "gate-file": 50,
    "agent-file": 30,
}
"""The longest rest between two events, in seconds."""
TARGETED_REST = 4
READ_REST = 3


class Faults:
    """``proxies``: by node, those through which it reaches etcd. A node without any lags when its agent does."""

    def __init__(self, etcd, stage, proxies, decks):
        self.etcd, self.stage, self.proxies = etcd, stage, proxies
        self.store, self.nodes = stage.store, stage.nodes
        self._events = {
            "move": self._move,
            "kill": self._kill,
            "pause": self._pause,
            "lag": self._lag,
            "etcd": self._etcd,
            "truncate": self._truncate,
            "shard-file": ShardDamage(stage, decks["shard-file"], keepers=list(proxies)).cause,
            "gate-file": NodeDamage(stage, decks["gate-file"]).cause,
            "agent-file": NodeDamage(stage, decks["agent-file"]).cause,
            "read": self._read,
        }

    @contextmanager
    def running(self, seed, only):
        """After the block every fault is healed, or there is a finding. Plans are left as they are."""
        lanes = (dict.fromkeys(only, TARGETED_REST) or LANES) | {"read": READ_REST}
        with ThreadPoolExecutor(len(lanes)) as threads:
            try:
                for name, rest in lanes.items():
                    threads.submit(self._run_lane, name, rest, seed)
                yield
            except BaseException:
                self.stage.is_interrupted = True
                raise
            finally:
                self.stage.stopping.set()

    def find_crashes(self):
        for node, lock in self.stage.busy.items():
            if lock.acquire(blocking=False):
                is_running = node.is_running
                lock.release()
                if not is_running:
                    yield f"node {node.id} ended by itself: {node.output()[-500:]}"

    def _run_lane(self, name, rest, seed):
        dice, findings = random.Random(f"{seed} {name}"), self.stage.checker.findings
        try:
            while not self.stage.stopping.wait(dice.uniform(0, rest)):
                self._events[name](dice)
        except Aborted:
            pass
        except Finding as finding:
            findings.append(str(finding))
        except Exception:  # noqa: BLE001 - the round must not go on without this lane
            findings.append(f"the lane {name} has failed: {traceback.format_exc()}")

    def _read(self, dice):
        self.stage.checker.check_read(dice.choice(self.nodes), dice.choice((dice, None)))

    def _last(self, kind, victim, seconds):
        self.stage.count(kind, f"{victim} for {seconds:.1f} s")
        self.stage.stopping.wait(seconds)

    def _kill(self, dice):
        node = dice.choice(self.nodes)
        with self.stage.busy[node]:
            if node.is_running:  # a restart must not hide a crash
                node.kill()
                self._last("kill -9", f"node {node.id}", dice.uniform(0, 5))
                node.start(wait=False)
        with suppress(errors.Defect):  # `find_crashes` and the check of progress report it
            node.wait_until_ready()

    def _pause(self, dice):
        """Shorter or longer than the timeout of a send, and than the node's lease."""
        node = dice.choice(self.nodes)
        with self.stage.busy[node]:
            node.pause()
            self._last("SIGSTOP", f"node {node.id}", dice.uniform(1, 8))
            node.resume()

    def _lag(self, dice):
        """The nodes hear nothing from etcd, but their requests arrive, and clients and other nodes reach them."""
        nodes = dice.sample(list(self.proxies), dice.choice((1, 1, 2)))
        proxies = [proxy for node in nodes for proxy in self.proxies[node]]
        with ExitStack() as links:
            for node in nodes:
                links.enter_context(self.stage.link[node])
            for proxy in proxies:
                proxy.hold_answers()
            self._last("lagging cache", f"nodes {[node.id for node in nodes]}", dice.uniform(1, 7))
            for proxy in proxies:
                proxy.heal()

    def _etcd(self, dice):
        leader, is_killed = self.etcd.leader(60), dice.random() < 0.5
        members = [(leader + n) % 3 for n in range(dice.randint(1, 3))]
        for member in members:
            (self.etcd.kill if is_killed else self.etcd.freeze)(member)
        kind = "etcd outage" if len(members) > 1 else "etcd leader lost"
        self._last(kind, f"members {members} {'killed' if is_killed else 'frozen'}", dice.uniform(2, 7))
        for member in members:
            if is_killed:
                self.etcd.restart(member, wait=False)
            else:
                self.etcd.thaw(member)
        self.etcd.wait_until_serving()

    def _truncate(self, _dice):
        with self._as_operator():
            self.store.truncate_shard_groups(time.time_ns())
            self.stage.count("truncation", "the hot groups end now")

    def _move(self, dice):
        """Drain a node, take it back and rebalance, and so on. Some plans are aborted on their way."""
        with self._as_operator():
            snapshot = self.store.read_consistent()
            if any(plan.is_active for plan in snapshot.plans()):
                return
            if drained := [node for node in snapshot.nodes() if node.state == NodeState.DRAINING]:
                self.store.undrain_node(drained[0].id)
                kind, draft = "rebalance", plan_rebalance(self.store.read_consistent())
            else:
                kind, draft = "drain", plan_decommission(snapshot, [dice.choice(self.nodes).id])
            if draft.moves:
                plan = self.store.start_plan(self.store.propose(draft).id)
                self.stage.count(kind, f"plan {plan.id}, {plan.moves} moves")
                if dice.random() < 0.2 and not self.stage.stopping.wait(dice.uniform(0, 4)):
                    self.store.abort_plan(plan.id)
                    self.stage.count("abort", f"plan {plan.id}")

    @contextmanager
    def _as_operator(self):
        try:
            yield
        except errors.Defect:
            raise
        except errors.EtcdMetaError as error:
            self.stage.note(f"the operator's command failed: {error.message}")
