"""Reference nodes on real, small disks of unequal size: the cluster fills as a whole, and an operator relieves a node.

Hours pass in a fraction of a second here. So before a new group begins, the tests wait for the reports of the disks.
"""

import itertools
import re
from contextlib import ExitStack
from functools import partial
from hashlib import shake_128

import pytest

from etcdmeta.agent.disk_monitor import DISK_REPORT_VARIABLE
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.demo.shard_files import find_shard_paths
from etcdmeta.demo.writer import ask_node
from etcdmeta.model.disks import HIGH_WATERMARK, LOW_WATERMARK, DiskLevel, level_of
from tests.reference.guide import ask, install_site
from tests.rigs.nodes import HOUR, TIMEOUT, NodeRig
from tests.rigs.waiting import wait_until
from tests.sizes import soak
from tests.stress.full_disks import small_disk

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("unequal-disks")]  # slow, so they must start early

START = 1_600_002_000 * 10**9
SERIES = 300
VALUE_BYTES = 700
"""What a value takes on a disk. Its text has twice as many digits."""
INODES = 2000
FULL = 0.95
"""From this part of its disk on, a node counts as full."""


def make_noise(batch, series):
    return shake_128(f"{batch}/{series}".encode()).hexdigest(VALUE_BYTES)


class Client:
    """Writes to the database ``db``, and asks for every copy, so that one full owner already causes a refusal.

    ``disks``: by node id. ``request`` takes the arguments of `ask_node`.
    """

    def __init__(self, store, disks, request):
        self.acknowledged, self.refused = set(), set()
        self._store, self._disks, self._request = store, disks, request
        self._hosts = [node.host for node in store.read_consistent().nodes()]
        self._batches = itertools.count()

    def write(self, hour, series=SERIES):
        """Returns False if a disk is full. Repeats after other refusals, which a busy machine may cause."""
        batch, copies = next(self._batches), self._store.latest().policy("db").replicas
        at = START + hour * HOUR + batch
        lines = {f'log,host=h{n} text="{make_noise(batch, n)}" {at}' for n in range(series)}
        host, answers = self._hosts[batch % len(self._hosts)], []

        def is_decided():
            answers.append(self._request(host, f"/write?db=db&min_copies={copies}", "\n".join(lines)))
            return answers[-1].is_success or any(disk.fraction() > FULL for disk in self._disks.values())

        wait_until(is_decided, lambda: f"the write is refused although all disks have room: {answers[-1]}")
        (self.acknowledged if answers[-1].is_success else self.refused).update(lines)
        return answers[-1].is_success

    def wait_for_reports(self):
        """Until each node has reported the watermarks that its disk is above."""

        def find_late():
            snapshot = self._store.read_consistent()
            reported = {node_id: level_of(snapshot.disk_usage(node_id)) for node_id in self._disks}
            return [
                node_id
                for node_id, level in reported.items()
                if level is None or level < DiskLevel.of_fraction(self._disks[node_id].fraction())
            ]

        wait_until(lambda: not find_late(), lambda: f"the nodes {find_late()} do not report how full they are")

    def wait_for_sizes(self):
        """Until each node has reported the size of its files, from which planners estimate that of a shard."""

        def is_reported(node_id, disk):
            usage, real = self._store.read_consistent().disk_usage(node_id), disk.usage()
            return usage and abs((usage.database_bytes or 0) - real.used) < 0.04 * real.total

        wait_until(lambda: all(itertools.starmap(is_reported, self._disks.items())), lambda: "the sizes are outdated")

    def check_points(self):
        answer = self._request(self._hosts[0], "/read?db=db")
        assert answer.is_success, str(answer)
        found = set(answer.text.splitlines())
        lost, invented = len(self.acknowledged - found), len(found - self.acknowledged - self.refused)
        assert (lost, invented) == (0, 0)


@pytest.mark.parametrize(
    ("has_weights", "replicas"),
    [
        soak(True, 2, id="weights, 2 replicas"),
        soak(False, 1, id="watermarks alone, 1 replica"),
    ],
)
def test_cluster_takes_writes_until_it_is_nearly_full(has_weights, replicas, etcd_cluster, etcd_prefix, tmp_path):
    sizes = (1, 1, 2, 4)
    with ExitStack() as stack:
        cluster = stack.enter_context(NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path))
        nodes = stack.enter_context(reference_nodes(len(sizes), tmp_path))
        options = ["--endpoints", ",".join(cluster.endpoints), "--cluster", cluster.name, "--ttl", "60s"]
        disks = {}
        for node, size in zip(nodes, sizes, strict=True):
            disks[node] = stack.enter_context(small_disk(node.folder, 4 * size, INODES))
            disks[node].launch(node, *options, *(["--weight", str(size)] if has_weights else []))
        for node in nodes:
            node.wait_until_ready()
        cluster.store.create_database("db", replicas=replicas, group_duration="1h")
        client = Client(cluster.store, {node.id: disks[node] for node in nodes}, partial(ask_node, timeout=TIMEOUT))

        for hour in itertools.count():
            client.wait_for_reports()
            if not client.write(hour):
                break

        usages = [disk.usage() for disk in disks.values()]
        filled = sum(usage.used for usage in usages) / sum(usage.total for usage in usages)
        each = ", ".join(f"{disk.fraction():.0%}" for disk in disks.values())
        figures = f"first refusal after {hour} groups, at {filled:.1%} of all disks ({each})"
        print(figures)
        assert filled >= 0.9, figures
        client.check_points()


class Operator:
    """Knows no command but ``health``, and pastes what the screens name."""

    def __init__(self, site):
        self._terminal = site.open_terminal()

    def wait_for_advice(self, words):
        """Returns the command with these words, as soon as ``health`` names one."""
        wait_until(lambda: find_command(self.health(), words), self.health)
        return find_command(self.health(), words)

    def health(self):
        return self._terminal.run("etcdmeta health")

    def paste(self, command):
        """Answers each question with yes."""
        printed = self._terminal.run(f"{command} --yes --timeout {TIMEOUT:g}s")
        assert self._terminal.exit_code == 0, f"$ {command}\n{printed}"
        return printed

    def rebalance(self, command):
        printed = self.paste(command)
        if "--apply" not in command and (apply := find_command(printed, "plan apply")):
            self.paste(apply)


def find_command(screen, words):
    found = re.search(rf"etcdmeta {words}[^`#\n]*", screen)
    return found and found[0].strip()


def has_measured_with_leftovers(snapshot, node_id, shard_ids):
    leftovers, usage = snapshot.leftovers(node_id), snapshot.disk_usage(node_id)
    return bool(leftovers and usage) and leftovers.shard_ids == shard_ids and usage.revision >= leftovers.mod_revision


@pytest.mark.soak
def test_operator_relieves_a_node_with_the_commands_that_health_names(etcd_cluster_factory, tmp_path):
    """With mutual TLS and etcd's authentication. Nobody has told the cluster that the first disk is smaller."""
    with ExitStack() as stack:
        site = stack.enter_context(install_site(tmp_path, etcd_cluster_factory, 3))
        disks = {}
        for machine, megabytes in zip(site.machines, (4, 12, 12), strict=True):
            disks[machine] = stack.enter_context(small_disk(machine.etc / "state", megabytes, INODES))
            machine.launcher = [*disks[machine].enter, "env", f"{DISK_REPORT_VARIABLE}=on"]
        site.start()
        site.operate("etcdmeta db create db --replicas 2 --shard-duration 1h --shards-per-group 3")
        store, operator, small = stack.enter_context(site.open_store()), Operator(site), site.machines[0]
        node_id, disk = small.node.id, disks[small]
        client = Client(store, {m.node.id: disks[m] for m in site.machines}, partial(ask, small.as_client()))

        def owned():
            return {shard.id for _, shard, _ in store.read_consistent().shards_of(node_id)}

        def files():
            return set(find_shard_paths(disk.view / "etcdmeta" / "shards"))

        hours = 0
        while disk.fraction() < 0.7:
            assert client.write(hours)
            hours += 1
        assert operator.health().startswith("OK")
        # Late points fill the shards that the node has already, which no placement can prevent.
        for hour in itertools.cycle(range(hours)):
            assert client.write(hour, series=SERIES // 5)
            if disk.fraction() > HIGH_WATERMARK + 0.02:
                break

        client.wait_for_sizes()
        rebalance, before = operator.wait_for_advice("plan rebalance"), owned()
        assert re.match(rf"(?s)DEGRADED.*above the high watermark: n{node_id} \(9\d %\)", operator.health())
        operator.rebalance(rebalance)
        kept = owned()
        assert kept < before
        assert len(kept) >= 0.7 * len(before), "far more has moved than the disk needs"
        assert list(store.read_consistent().plans()[0].relieved) == [node_id]

        operator.rebalance(rebalance)
        assert owned() == kept
        # Later, the node's report is newer than the moves, and still shows a disk that is too full.
        store.wait_for(lambda now: has_measured_with_leftovers(now, node_id, before - kept), TIMEOUT)
        operator.rebalance(rebalance)
        assert owned() == kept
        assert files() == before
        assert disk.fraction() > HIGH_WATERMARK

        delete_files = operator.wait_for_advice("cluster delete-files")
        assert not find_command(operator.health(), "plan rebalance")
        operator.paste(delete_files)
        wait_until(lambda: files() == kept, small.node.last_output)
        assert disk.fraction() <= HIGH_WATERMARK
        wait_until(lambda: operator.health().startswith("OK"), operator.health)
        assert not find_command(operator.health(), "(plan|cluster)")

        # The node now has fewer shards than its share, but no room for them.
        relieved = disk.fraction()
        operator.rebalance(rebalance)
        assert owned() >= kept
        assert disk.fraction() <= max(relieved + 0.01, LOW_WATERMARK)
        assert client.write(hours)
        client.check_points()
