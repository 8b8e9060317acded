"""What happens to the cluster. Each lane causes one event after the other, and the lanes overlap."""

import itertools
import random
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

from etcdmeta import errors
from etcdmeta.demo.census import read_logs
from etcdmeta.demo.shard_files import find_shard_paths
from tests.points_campaign.deletions import Deletions
from tests.points_campaign.disks import Disk, DiskFault
from tests.points_campaign.jumping_clock import JumpingClock
from tests.points_campaign.lost_disk import LostDisk
from tests.points_campaign.moves import move_shards
from tests.points_campaign.node_damage import NodeDamage
from tests.points_campaign.questions import draw_count, draw_selection
from tests.points_campaign.shard_damage import ShardDamage
from tests.points_campaign.stage import Aborted, Finding
from tests.points_campaign.stalled_reader import StalledReader
from tests.points_campaign.truncation import Truncation

LANES = {
    "move": 3,
    "kill": 55,
    "pause": 25,
    "lag": 12,
    "etcd": 40,
    "etcd-member": 60,
    "overload": 70,
    "slow-disk": 50,
    "hanging-disk": 50,
    "truncate": 200,
    "delete": 3,
    "shard-file": 3,
    "tombstone-file": 40,
    "gate-file": 50,
    "agent-file": 30,
    "lost-disk": 80,
    "foreign-block": 50,
    "stalled-reader": 50,
    "clock": 80,
}
"""The longest rest between two events, in seconds."""
_DELETING_LANES = 3
"""Deletions must meet each other in a shard, and one that is stuck must not keep the others from a fault."""
TARGETED_REST = 4
READ_REST = 8
"""For the reads, the selections and the counts of each client.

Each has a lane of its own, so that a stuck read does not hide the others.
"""


class Faults:
    """``proxies``: by node, those through which it reaches etcd. A node without any lags when its agent does.

    ``router_proxies``: the same for the threaded router. ``clients``: those of the nodes, and then that router.
    ``logs``: the `LaneLogs`.
    """

    def __init__(self, etcd, stage, decks, *, proxies, router_proxies, clients, overload, logs):
        self.etcd, self.stage, self.proxies, self.router_proxies = etcd, stage, proxies, router_proxies
        self.nodes = stage.nodes
        self._overload = overload
        self._members = threading.Lock()
        """Whoever kills or freezes members of etcd holds it."""
        damage_shards = partial(ShardDamage, stage, keepers=list(proxies))
        endings = (LostDisk.restart_and_replace, LostDisk.mount_again, LostDisk.restart_and_mount)
        *node_clients, _router = clients
        self._events = {
            "move": partial(move_shards, stage),
            "kill": self._kill,
            "pause": self._pause,
            "lag": self._lag,
            "etcd": self._etcd,
            "etcd-member": _in_turns(self._freeze_follower, self._freeze_leader),
            "overload": self._burst,
            "slow-disk": _in_turns(self._slow_all_disks, self._slow_one_disk),
            "hanging-disk": _in_turns(self._hang_disk, self._hang_shard),
            "truncate": Truncation(stage, clients, logs.overwritten).cause,
            "delete": Deletions(stage, clients, logs.deletions).cause,
            "shard-file": damage_shards(decks["shard-file"]).cause,
            "tombstone-file": damage_shards(decks["tombstone-file"]).cause,
            "gate-file": NodeDamage(stage, decks["gate-file"]).cause,
            "agent-file": NodeDamage(stage, decks["agent-file"]).cause,
            "lost-disk": _in_turns(*(partial(LostDisk.cause, stage, ending) for ending in endings)),
            "foreign-block": damage_shards(decks["foreign-block"]).cause,
            "stalled-reader": StalledReader(stage, damage_shards(decks["stalled-reader"]), logs.wide).cause,
            "clock": JumpingClock(stage, clients, logs.overwritten).cause,
            **{f"read through {client.name}": partial(self._read, client) for client in clients},
            **{f"select through {client.name}": partial(self._select, client) for client in node_clients},
            **{f"count through {client.name}": partial(self._count, client) for client in node_clients},
        }

    @contextmanager
    def running(self, seed, only):
        """After the block every fault is healed, or there is a finding. Plans are left as they are."""
        readers = dict.fromkeys(self._events.keys() - LANES.keys(), READ_REST)
        lanes = (dict.fromkeys(only, TARGETED_REST) or LANES) | readers
        runs = [(name, seed) for name in lanes]
        if "delete" in lanes:
            runs += [("delete", f"{seed}.{number}") for number in range(1, _DELETING_LANES)]
        with ThreadPoolExecutor(len(runs)) as threads:
            try:
                for name, own_seed in runs:
                    threads.submit(self._run_lane, name, lanes[name], own_seed)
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

    def _read(self, client, dice):
        self.stage.checker.check_read(client, dice.choice((dice, None)))

    def _select(self, client, dice):
        checker = self.stage.checker
        checker.check_selection(client, draw_selection(read_logs(checker.logs), dice))

    def _count(self, client, dice):
        checker = self.stage.checker
        checker.check_count(client, draw_count(read_logs(checker.logs), dice))

    def _last(self, kind, victim, seconds):
        self.stage.count(kind, f"{victim} for {seconds:.1f} s")
        with self.stage.availability.fault(kind):
            self.stage.stopping.wait(seconds)

    def _kill(self, dice):
        node = dice.choice(self.nodes)
        with self.stage.busy[node]:
            if node.is_running:  # a restart must not hide a crash
                node.kill()
                self._last("kill -9", f"node {node.id}", dice.uniform(0, 5))
                node.start(wait=False)
        # `find_crashes` and the check of progress report a node that does not start.
        with self.stage.availability.fault("kill -9"), suppress(errors.Defect):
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
        victims = f"nodes {[node.id for node in nodes]}"
        if dice.random() < 0.4:
            proxies += self.router_proxies
            victims += " and the threaded router"
        with ExitStack() as links:
            for node in nodes:
                links.enter_context(self.stage.link[node])
            for proxy in proxies:
                proxy.hold_answers()
            self._last("lagging cache", victims, dice.uniform(1, 7))
            for proxy in proxies:
                proxy.heal()

    def _etcd(self, dice):
        with self._members:
            self._stop_members(dice)

    def _stop_members(self, dice):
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

    def _freeze_follower(self, dice):
        self._freeze_member("frozen follower", dice.choice((1, 2)), dice)

    def _freeze_leader(self, dice):
        self._freeze_member("frozen leader", 0, dice)

    def _freeze_member(self, kind, places_after_leader, dice):
        """The others keep their majority. Mostly it lasts longer than a request to etcd may take, and than a lease."""
        with self._members:
            member = (self.etcd.leader(60) + places_after_leader) % 3
            self.etcd.freeze(member)
            self._last(kind, f"member {member}", dice.uniform(4, 12))
            self.etcd.thaw(member)
            self.etcd.wait_until_serving()

    def _burst(self, dice):
        lines, seconds = dice.choice((200, 1000, 5000)), dice.uniform(4, 10)
        load = f"{len(self._overload.writers)} more writers with batches of {lines:,} lines"
        with self.stage.availability.fault("overload"):  # it lasts until the last batch is answered
            self._overload.burst(lines, partial(self._last, "overload", load, seconds))

    def _slow_all_disks(self, dice):
        """The steady writers alone then make a queue that is shorter or longer than the timeout of a send."""
        self._impair_disks("all disks slow", self.nodes, DiskFault(seconds_per_write=dice.randint(10, 40) / 100), dice)

    def _slow_one_disk(self, dice):
        """A single write takes less or more than the timeout of a send."""
        fault = DiskFault(seconds_per_write=dice.choice((0.1, 0.3, 1, 3)))
        self._impair_disks("one disk slow", [dice.choice(self.nodes)], fault, dice)

    def _hang_disk(self, dice):
        self._impair_disks("hanging disk", [dice.choice(self.nodes)], DiskFault(hangs=True), dice)

    def _hang_shard(self, dice):
        """The copy may be a leftover, or the target of a copy."""
        copies = [(node, shard_id) for node in self.nodes for shard_id in find_shard_paths(node.shards)]
        node, shard_id = dice.choice(copies)
        self._impair_disks("hanging shard", [node], DiskFault(hanging_shard=shard_id), dice)

    def _impair_disks(self, kind, nodes, fault, dice):
        """Other lanes may kill and start these nodes meanwhile. It can outlast the deadline of a write."""
        with ExitStack() as impaired:
            for node in nodes:
                impaired.enter_context(self.stage.disk[node])
            for node in nodes:
                impaired.enter_context(Disk(node.folder).suffering(fault))
            self._last(kind, f"nodes {[node.id for node in nodes]}, {fault}", dice.uniform(3, 16))


def _in_turns(*events):
    """One event for a lane, which is each of these in turn, so that a short run has them all."""
    turns = itertools.cycle(events)

    def cause(dice):
        event = next(turns)
        event(dice)

    return cause
