"""The faults of networks, processes, disks and etcd. Each method causes one, and returns when it has ended."""

import itertools
import threading
import time
from contextlib import ExitStack, contextmanager
from functools import partial

from etcdmeta.agent.datadir import CACHE_FILE
from tests.simulation.clients import Client
from tests.simulation.digests import meddle_with_files
from tests.simulation.world.network import CUT, LinkFault
from tests.simulation.world.threads import spawn

_DURATIONS = (0.5, 0.5, 3, 3, 8, 15, 30)
"""The longest seconds of a fault. They lie around the timeouts of a send, a request to etcd, a lease and a page."""
_SHORT_DURATIONS = (0.2, 1, 2)


class Faults:
    def __init__(self, stage, etcd, aim, load):
        self._aim_at_copy, self._load = aim, load
        self._stage, self._etcd, self._nodes = stage, etcd, stage.nodes
        self._first_caches = {}
        for node in self._nodes:
            self.keep_first_cache(node)

    def keep_first_cache(self, node):
        self._first_caches[node] = (node.data_dir / CACHE_FILE).read_bytes()

    def _last(self, kind, detail, dice, durations=_DURATIONS):
        seconds = dice.choice(durations) * dice.uniform(0.3, 1)
        self._stage.count(kind, f"{detail}, for {seconds:.1f} s")
        self._stage.stopping.wait(seconds)

    def _aim(self, dice):
        return self._aim_at_copy(dice).node

    def _choose_nodes(self, dice):
        others = dice.choice((0, 0, 0, 0, 0, 0, 1, len(self._nodes)))
        return sorted({self._aim(dice), *dice.sample(self._nodes, others)}, key=lambda node: node.id)

    # --- The network and etcd

    def delay(self, dice):
        seconds = dice.choice((0.05, 0.3, 1, 3, 6))
        self._impair_links("delay", LinkFault(delay=seconds), f"up to {seconds:g} s ", dice)

    def lose(self, dice):
        fault = LinkFault(loss=dice.choice((0, 0.2, 0.5)), resets=dice.choice((0.05, 0.3)))
        self._impair_links("loss", fault, f"{fault.loss:.0%} of packets and {fault.resets:.0%} of messages ", dice)

    def cut(self, dice):
        self._impair_links("cut", CUT, "", dice)

    def _impair_links(self, kind, fault, detail, dice):
        one = self._etcd.machine if dice.random() < 0.15 else self._aim(dice)
        candidates = [machine for machine in (*self._nodes, self._etcd.machine) if machine is not one]
        others = dice.sample(candidates, dice.randint(1, len(candidates)))
        outward, inward = list(itertools.product([one], others)), list(itertools.product(others, [one]))
        arrow, links = dice.choice((("->", outward), ("<-", inward), ("<->", outward + inward)))
        with self._etcd.network.suffering(fault, links):
            self._last(kind, f"{detail}{one.name} {arrow} {_names(others)}", dice)

    def lag(self, dice):
        nodes = self._choose_nodes(dice)
        with self._etcd.holding_events(nodes):
            self._last("lag", f"the caches of {_names(nodes)}", dice)
            if dice.random() < 0.3:
                self._stage.note("etcd compacts its history")
                self._etcd.compact()

    def stop_etcd(self, dice):
        with self._etcd.stopped():
            self._last("etcd", "it is down", dice)

    # --- Processes

    def pause(self, dice):
        node = self._aim(dice)
        with self.pausing(node):
            self._last("pause", node.name, dice)

    @contextmanager
    def pausing(self, node):
        with self._stage.busy[node]:
            node.pauses += 1
            node.process.pause()
            yield
            node.process.resume()

    def crash(self, dice):
        crashes = [threading.Thread(target=self._crash, args=(node, dice)) for node in self._choose_nodes(dice)]
        for crash in crashes:
            crash.start()
        for crash in crashes:
            crash.join()

    def _crash(self, node, dice):
        with self._stage.busy[node]:
            if dice.random() < 0.4:
                self._wait_for_sync(node, dice)
            how = self.end_process(node, dice)
            if dice.random() < 0.3:
                self._age_cache(node)
            self._last("crash", f"{node.name} {how}", dice, _DURATIONS if dice.random() < 0.2 else _SHORT_DURATIONS)
            meddle_with_files(self._stage, node, dice)
            self.start(node, dice)

    def restart_with_first_cache(self, node, dice):
        with self._stage.busy[node]:
            node.kill()
            self._age_cache(node)
            self._start_without_etcd(node, dice)

    def start(self, node, dice, share_without_etcd=0.3):
        if dice.random() < share_without_etcd:
            self._start_without_etcd(node, dice)
        else:
            node.start()

    def _start_without_etcd(self, node, dice):
        """The node decides by its cache file. The other owners fail, so that readers turn to it."""
        self._stage.note(f"{node.name} starts without etcd")
        with self._etcd.network.suffering(CUT, [(node, self._etcd.machine)]), ExitStack() as failures:
            node.start()
            node.wait_until_ready(timeout=6)
            others = [other for other in self._nodes if other is not node]
            for shard_id in list(node.stored.rows):
                for other in others:
                    failures.enter_context(other.disk.failing(shard_id, share=1))
                spawn("reader", self._load.read_from, node.copy(shard_id), dice, Client(dice.choice(others or [node])))
                # Only a ticket from the same old cache can get as far as the gate's floor.
                spawn("writer", partial(self._load.write_beside, timeout=0.5), node.copy(shard_id), dice, Client(node))
            time.sleep(1)

    def _wait_for_sync(self, node, dice):
        """At a random moment, a node is hardly ever between two changes of its files."""
        syncs = threading.Semaphore(0)
        node.disk.on_sync = syncs.release
        for _ in range(dice.randint(1, 12)):
            syncs.acquire(timeout=2)
        time.sleep(dice.choice((0, node.disk.seconds)))

    def end_process(self, node, dice, ways=("stop", "kill", "power", "power")):
        match dice.choice(ways):
            case "stop":
                node.stop()
                return "is stopped"
            case "kill":
                node.kill()
                return "is killed"
            case "power":
                lost = node.cut_power(loss=dice.choice((0.5, 1)))
                return f"loses its power, and the unsynced changes of [{' '.join(map(str, lost))}]"

    def _age_cache(self, node):
        """The cache file can be of any age, because a node goes on if it cannot save it."""
        self._stage.note(f"{node.name} gets the cache file from before the faults")
        node.disk.write_durably(node.data_dir / CACHE_FILE, self._first_caches[node])

    # --- Disks

    def fail_calls(self, requests, dice):
        """The fault is so short that it needs one of the ``requests`` to meet it."""
        copy, share = self._aim_at_copy(dice), dice.choice((0.3, 1))
        nodes = self._nodes if dice.random() < 0.25 else [copy.node]
        with ExitStack() as failures:
            for node in nodes:
                failures.enter_context(node.disk.failing(copy.shard_id, share))
            spawn("request", dice.choice(requests), copy, dice)
            detail = f"{share:.0%} of the calls for shard {copy.shard_id} on {_names(nodes)}"
            self._last("errors", detail, dice, _SHORT_DURATIONS)

    def fail_write(self, copy, dice):
        """An error gets an owner marked at once, where silence takes seconds."""
        self._stage.note(f"the next write to {copy} fails")
        copy.node.disk.failing_merges.add(copy.shard_id)
        self._load.write_beside(copy, dice)
        copy.node.disk.failing_merges.discard(copy.shard_id)

    def slow_disk(self, dice):
        node = self._aim(dice)
        with self._stage.disk[node]:
            if dice.random() < 0.5:
                node.disk.seconds = dice.choice((0.1, 0.5, 1, 3))
                detail = f"takes up to {node.disk.seconds:g} s"
            elif node.stored.rows and dice.random() < 0.5:
                shard_id = dice.choice(list(node.stored.rows))
                node.disk.hang(shard_id)
                detail = f"hangs in shard {shard_id}"
            else:
                node.disk.hang()
                detail = "hangs"
            self._last("slow disk", f"{node.name} {detail}", dice)
            node.disk.recover()

    def fill_disk(self, dice):
        node = self._aim(dice)
        with self._stage.disk[node]:
            node.disk.is_full = True
            self._last("full disk", node.name, dice)
            node.disk.recover()

    def prevent_erasure(self, dice):
        """A deletion waits for the erasure. So only if that fails do later requests meet deleted rows on a disk."""
        nodes = dice.sample(self._nodes, dice.randint(1, len(self._nodes)))
        for node in nodes:
            node.disk.can_erase = False
        self._last("no erasure", _names(nodes), dice)
        for node in nodes:
            node.disk.can_erase = True


def _names(machines):
    return " ".join(machine.name for machine in machines)
