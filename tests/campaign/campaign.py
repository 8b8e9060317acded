"""The fault campaign: clients in other processes use a cluster while everything around them fails.

Each round has an etcd cluster of its own, 8 writers and 6 readers, half of them over agents, and one fault after the
other. Afterwards `tests.campaign.checker` compares the logs of the clients with the history of etcd.

``scripts/soak`` runs this module. The seed determines the commands and faults, but not their timing. In rounds
with an odd seed, etcd requires a password.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import random
import secrets
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import IO, TYPE_CHECKING

import grpc

from etcdmeta.backup.recover import plan_recovery, recover_cluster
from etcdmeta.backup.sources import ask_agents
from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.consensus.etcd.messages import rpc
from etcdmeta.embedded import Cluster
from etcdmeta.errors import EtcdMetaError
from etcdmeta.records.keys import Keyspace
from etcdmeta.store import new_operation_id
from etcdmeta.testing import Proxy
from tests.campaign.checker import MAX_FINDINGS_SHOWN, Checker, Result
from tests.campaign.client import TIMEOUT
from tests.campaign.history import Recorder
from tests.campaign.intruder import intrude
from tests.campaign.journal import Journal
from tests.campaign.member_data import find_difference
from tests.campaign.root import PASSWORD, USER, root_channel

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

ROUND_SECONDS = 300.0
QUOTA_BYTES = 40 << 20
CLUSTER = "campaign"
ANSWER_SECONDS = 150.0
"""How long a client may take to obey an instruction, or to end."""
CLIENTS = {"direct-1": (2, 2), "direct-2": (2, 2), "remote-1": (2, 1), "remote-2": (2, 1)}
"""How many writers and readers each client has. The remote ones use the agents."""
AGENTS = ("agent-1", "agent-2")
OPERATOR = "direct-1"
SLOW_TO_RECONNECT = "direct-2"
"""Its follower waits for seconds after a failure, so that commands reach a restored etcd before the follower does."""


def has_authentication(seed: int) -> bool:
    return seed % 2 == 1


class Process:
    """A client or an agent. Its standard error is kept in a file."""

    def __init__(self, directory: Path, name: str, endpoints: str, seed: int, writers: int, readers: int) -> None:
        settings = {
            "name": name,
            "endpoints": endpoints,
            "cluster": CLUSTER,
            "seed": seed,
            "journal": str(directory / f"{name}.log"),
            "writers": writers,
            "readers": readers,
            "signs_in": has_authentication(seed) and not endpoints.startswith("agent://"),
            "slow": name == SLOW_TO_RECONNECT,
        }
        self.name = name
        self._errors: IO[bytes] = (directory / f"{name}.err").open("wb")
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.campaign.client", json.dumps(settings)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._errors,
            text=True,
            bufsize=1,
        )

    def read_line(self) -> str:
        """What the process says next: its address if it is an agent, or that it has obeyed."""
        assert self._process.stdout is not None
        line = self._process.stdout.readline().strip()
        if not line:
            raise RuntimeError(f"{self.name} has ended; see {self._errors.name}")
        return line

    def tell(self, instruction: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(instruction + "\n")

    def end(self) -> bool:
        """Returns whether the process has ended normally after ``end``."""
        try:
            return self._process.wait(ANSWER_SECONDS) == 0
        except subprocess.TimeoutExpired:
            return False

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()
        self._errors.close()


class Round:
    """One cluster with its clients and faults. ``directory``: gets the logs and the history."""

    def __init__(self, directory: Path, seed: int, only: str | None = None) -> None:
        self._directory = directory
        self._rng = random.Random(f"{seed} faults")
        self._seed = seed
        self._journal = Journal(directory / "campaign.log")
        self._recorder = Recorder(directory / "history", CLUSTER)
        self._cluster = Cluster(3, unsafe_no_fsync=True, quota_bytes=QUOTA_BYTES, extra_args=["--bcrypt-cost=4"])
        self._links: dict[str, list[Proxy]] = {}
        """The connections of each process that uses etcd directly, one for each member, and those to the agents."""
        self._processes: dict[str, Process] = {}
        self._only = only
        self._stack = ExitStack()
        self._newcomers = 0
        self.faults: Counter[str] = Counter()

    def run(self, seconds: float | None = None) -> Result | None:
        """Cause faults for some seconds, or by default each of `SHORT_ROUND` once, without checking deadlines.

        Returns None if the members of etcd have different data afterwards: then the round proves nothing.
        """
        with self._stack as stack:
            stack.enter_context(self._cluster)
            self._require_password()
            self._start(stack)
            end = float("inf") if seconds is None else time.monotonic() + seconds
            names = [self._only] if self._only else list(SHORT_ROUND if seconds is None else FAULTS)
            while time.monotonic() < end:
                self._rng.shuffle(names)
                for name in names:
                    self._pause(0.5, 1 if seconds is None else 1.5)
                    if time.monotonic() >= end:
                        break
                    self.faults[name] += 1
                    self._journal.write("fault", name=name)
                    FAULTS[name](self)
                if seconds is None:
                    break
            unfinished = self._end_clients()
            self._recorder.fetch(self._cluster.endpoints)
            if has_authentication(self._seed):
                self._cluster.etcdctl("auth", "disable")  # each sign-in would move the raft index
            if difference := find_difference(self._cluster.endpoints, ANSWER_SECONDS):
                print(f"void: {difference}", flush=True)
                return None
        result = Checker(self._directory, deadlines=seconds is not None).check()
        result.findings += [f"{name} did not end" for name in unfinished]
        return result

    def _start(self, stack: ExitStack) -> None:
        def connect(name: str, targets: Sequence[str]) -> str:
            self._links[name] = [stack.enter_context(Proxy(target)) for target in targets]
            return ",".join(proxy.address for proxy in self._links[name])

        def start(name: str, endpoints: str, writers: int = 0, readers: int = 0) -> Process:
            process = Process(self._directory, name, endpoints, self._seed, writers, readers)
            stack.callback(process.close)
            self._processes[name] = process
            return process

        agents = [start(name, connect(name, self._cluster.endpoints)) for name in AGENTS]
        addresses = [agent.read_line() for agent in agents]
        remote = ",".join(f"agent://{address}" for address in connect("agents", addresses).split(","))
        for name, (writers, readers) in CLIENTS.items():
            is_remote = name.startswith("remote")
            start(name, remote if is_remote else connect(name, self._cluster.endpoints), writers, readers)
        for name in CLIENTS:
            self._processes[name].read_line()
        self._instruct(OPERATOR, "init")

    def _require_password(self) -> None:
        if has_authentication(self._seed):
            self._cluster.enable_auth(PASSWORD, USER)

    def _start_newcomer(self, link: str = OPERATOR) -> Process:
        """A process that connects when it is told what to expect: "refused", or "" for anything."""
        self._newcomers += 1
        endpoints = "agent://" * (link == "agents") + ",".join(proxy.address for proxy in self._links[link])
        newcomer = Process(self._directory, f"newcomer-{self._newcomers}", endpoints, self._seed, 0, 0)
        self._stack.callback(newcomer.close)
        return newcomer

    def _await_end(self, newcomer: Process) -> None:
        if not newcomer.end():
            self._journal.write("failed", problem=f"{newcomer.name} did not end normally")

    def _instruct(self, name: str, instruction: str) -> None:
        """Give an instruction, and wait until it is done."""
        self._processes[name].tell(instruction)
        self._processes[name].read_line()

    def _end_clients(self) -> list[str]:
        """Returns the names of the clients that do not end."""
        for name in CLIENTS:
            self._processes[name].tell("end")
        return [name for name in CLIENTS if not self._processes[name].end()]

    def _pause(self, shortest: float, longest: float) -> None:
        time.sleep(self._rng.uniform(shortest, longest))

    # --- The faults. After each of them, everything works again.

    def _kill(self) -> None:
        member = self._rng.randrange(3)
        self._cluster.kill(member)
        self._pause(0.2, 2)
        self._cluster.restart(member)

    def _freeze(self) -> None:
        member = self._rng.randrange(3)
        self._cluster.freeze(member)
        self._pause(0.5, 4)
        self._cluster.thaw(member)
        self._cluster.wait_until_serving(member)

    def _stop_majority(self) -> None:
        members = self._rng.sample(range(3), 2)
        for member in members:
            self._cluster.freeze(member)
        self._pause(1, 4)
        for member in members:
            self._cluster.thaw(member)
        self._cluster.wait_until_serving()

    def _choose_proxies(self) -> list[Proxy]:
        """All connections of one process, or those of all processes to one member."""
        if self._rng.random() < 0.6:
            return self._rng.choice(list(self._links.values()))
        member = self._rng.randrange(3)
        return [proxies[member] for name, proxies in self._links.items() if name != "agents"]

    def _cut(self) -> None:
        proxies = self._choose_proxies()
        for proxy in proxies:
            self._rng.choice([proxy.cut, proxy.reset, proxy.pause])()
        self._pause(0.2, 4)
        heal(proxies)

    def _outlast_deadlines(self) -> None:
        """An outage that ends just after the deadlines of the commands that are on their way."""
        proxies = [proxy for name, links in self._links.items() if name != "agents" for proxy in links]
        fault = self._rng.choice([Proxy.drop_requests, Proxy.drop_requests, Proxy.drop_answers, Proxy.pause])
        for proxy in proxies:
            fault(proxy)
        self._pause(TIMEOUT, TIMEOUT + 1.5)
        heal(proxies)

    def _visit(self) -> None:
        """New processes start, commit and end during another fault."""
        newcomers = [self._start_newcomer(link) for link in (OPERATOR, "agents")]
        for newcomer in newcomers:
            newcomer.tell("")
        self._rng.choice([self._kill, self._freeze, self._cut, self._lose_answers])()
        for newcomer in newcomers:
            self._await_end(newcomer)

    def _lose_answers(self) -> None:
        proxies = self._choose_proxies()
        for proxy in proxies:
            self._rng.choice([proxy.drop_answers, proxy.drop_answers, proxy.drop_requests])()
        self._pause(0.2, 3)
        heal(proxies)

    def _compact(self) -> None:
        """Compacts what a process has not received yet."""
        proxies = self._rng.choice([proxies for name, proxies in self._links.items() if name != "agents"])
        for proxy in proxies:
            proxy.cut()
        self._pause(1, 3)
        self._cluster.compact(self._recorder.fetch(self._cluster.endpoints))
        heal(proxies)

    def _fill_quota(self) -> None:
        """Fill etcd's quota with transactions on their way, so that etcd only notices it when it applies them."""
        recorded = self._recorder.fetch(self._cluster.endpoints)
        proxies = [proxy for name, links in self._links.items() if name != "agents" for proxy in links]
        leader = self._cluster.leader()
        followers = [member for member in range(3) if member != leader]
        with root_channel(self._cluster.endpoints[leader]) as channel:
            store, maintenance = rpc.KVStub(channel), rpc.MaintenanceStub(channel)
            put = rpc.PutRequest(key=b"/filler", value=b"." * (1 << 20))
            with contextlib.suppress(grpc.RpcError):  # another member may already be full
                while maintenance.Status(rpc.StatusRequest(), timeout=10).dbSize < QUOTA_BYTES - (8 << 20):
                    store.Put(put, timeout=10)
            for proxy in proxies:
                proxy.pause()  # so that the clients' transactions are queued behind the last puts
            self._pause(0.3, 0.5)
            for member in followers:
                self._cluster.freeze(member)
            waiting = [store.Put.future(put, timeout=20) for _ in range(12)]
            self._pause(0.2, 0.3)
            # etcd learns its size when it writes to disk, which a compaction makes it do at once.
            waiting.append(store.Compact.future(rpc.CompactionRequest(revision=recorded), timeout=20))
            self._pause(0.02, 0.05)
            heal(proxies)
            self._pause(0.05, 0.1)
            for member in followers:
                self._cluster.thaw(member)
            for each in waiting:
                each.exception()  # some are refused
        self._pause(0.5, 2)
        self._cluster.compact(self._recorder.fetch(self._cluster.endpoints))
        self._cluster.etcdctl("defrag", timeout=60)
        self._cluster.etcdctl("alarm", "disarm")
        self._cluster.wait_until_serving()

    def _restore(self, times: int = 1) -> None:
        """Restore a snapshot of etcd, and accept that. A new process must not write once an agent has announced it."""
        backup = self._directory / "backup"
        backup.unlink(missing_ok=True)
        self._cluster.snapshot(backup)
        for _ in range(times):
            with self._lose_data(lambda: self._cluster.restore(backup)) as newcomer:
                self._instruct(OPERATOR, "await-announcement")
                newcomer.tell("refused")
                self._await_end(newcomer)
                self._instruct(OPERATOR, "accept")

    def _empty(self) -> None:
        """Delete all data of etcd, and recover the cluster from the agents."""

        def wipe() -> None:
            self._cluster.wipe()
            self._require_password()

        keyspace, agents = Keyspace(CLUSTER), [proxy.address for proxy in self._links["agents"]]
        strategy = EtcdStrategy(self._cluster.endpoints, user=USER, password=PASSWORD)
        with contextlib.closing(strategy), self._lose_data(wipe) as newcomer:
            newcomer.tell("refused")
            self._await_end(newcomer)
            self._pause(0, 3)
            try:
                plan = plan_recovery(strategy, keyspace, ask_agents(strategy, keyspace, agents, timeout=ANSWER_SECONDS))
                recover_cluster(strategy, keyspace, plan, save_to=self._directory, actor="campaign", now=time.time_ns())
            except EtcdMetaError as error:
                self._journal.write("failed", problem=f"the cluster was not recovered: {error!r}")

    @contextlib.contextmanager
    def _lose_data(self, lose: Callable[[], None]) -> Iterator[Process]:
        """Replace etcd's data. The block repairs the cluster, and gets a newcomer.

        One of the processes may learn of it only when the new history is longer than the old.
        """
        newcomer = self._start_newcomer()
        # A store that has seen nothing after the backup cannot notice the restore ("Limits" in schemas/README.md).
        self._instruct(OPERATOR, "commit")
        seen_by_all = self._recorder.fetch(self._cluster.endpoints)
        for name in self._processes:
            self._instruct(name, "catch-up")
        self._pause(1, 3)
        late = self._rng.choice([name for name in self._links if name not in {"agents", OPERATOR}] + [""])
        for proxies in self._links.values():
            for proxy in proxies:
                proxy.cut()
        stopped = time.monotonic()
        for member in range(3):
            self._cluster.kill(member)  # ends requests that are still on their way
        for member in range(3):
            self._cluster.restart(member, wait=False)
        self._cluster.wait_until_serving()
        self._recorder.fetch(self._cluster.endpoints)
        lose()
        self._recorder.begin_world(self._cluster.endpoints)
        self._journal.write("restored", stopped=stopped, seen_by_all=seen_by_all)
        for name, proxies in self._links.items():
            if name != late:
                heal(proxies)
        yield newcomer
        self._pause(1, 4)
        heal(self._links.get(late, []))

    def _change_clock(self) -> None:
        name = self._rng.choice([*CLIENTS, *AGENTS])
        self._instruct(name, f"clock {self._rng.choice([-1, 1]) * 10 ** self._rng.uniform(0, 7)}")
        self._pause(1, 4)
        self._instruct(name, "clock 0")

    def _interrupt(self) -> None:
        for kind in ("direct", "remote"):
            self._instruct(f"{kind}-{self._rng.randint(1, 2)}", f"interrupt {self._rng.uniform(0.5, 2)}")

    def _race(self) -> None:
        """One process removes new nodes while another one places shards on them."""
        creator, remover = self._rng.sample(list(CLIENTS), 2)
        self._processes[creator].tell("create-groups")
        self._instruct(remover, "remove-nodes")
        self._processes[creator].read_line()

    def _misuse(self) -> None:
        """Requests that must be refused."""
        self._instruct(self._rng.choice(list(CLIENTS)), "misuse")
        operation_id, agent = new_operation_id(), self._rng.choice(self._links["agents"]).address
        self._journal.write("call", who="intruder", call=operation_id, what=["join"], ids=[operation_id])
        try:
            intrude(self._rng.choice(self._cluster.endpoints), agent, Keyspace(CLUSTER), operation_id)
        except grpc.RpcError as error:  # the agent has not recovered from the last fault, or the node was removed
            self._journal.write("no intrusion", error=error.details())


SHORT_ROUND: dict[str, Callable[[Round], None]] = {
    "kill": Round._kill,
    "freeze": Round._freeze,
    "majority": Round._stop_majority,
    "cut": Round._cut,
    "answers": Round._lose_answers,
    "compact": Round._compact,
    "quota": Round._fill_quota,
    "restore": Round._restore,
    "clock": Round._change_clock,
    "interrupt": Round._interrupt,
    "race": Round._race,
    "misuse": Round._misuse,
}
FAULTS = SHORT_ROUND | {
    "outage": Round._outlast_deadlines,
    "newcomers": Round._visit,
    "restore-twice": lambda round_: round_._restore(times=2),
    "empty": Round._empty,
}


def heal(proxies: Sequence[Proxy]) -> None:
    for proxy in proxies:
        proxy.heal()


def run_campaign(seconds: float, seed: int, only: str | None = None) -> Result:
    """Run rounds for some seconds, until there is a finding. Prints each round, and a line of figures at the end."""
    total, rounds, void = Result(), 0, 0
    faults: Counter[str] = Counter()
    end = time.monotonic() + seconds
    while not total.findings and (remaining := end - time.monotonic()) > 0:
        directory = Path(tempfile.mkdtemp(prefix="etcdmeta-campaign-"))
        round_ = Round(directory, seed + rounds, only)
        result = round_.run(min(remaining, ROUND_SECONDS))
        rounds += 1
        faults += round_.faults
        if result is None:
            void += 1
        else:
            total.figures += result.figures
            total.findings += result.findings
        if total.findings:
            print(*total.findings[:MAX_FINDINGS_SHOWN], f"the logs are in {directory}", sep="\n", flush=True)
        else:
            shutil.rmtree(directory)
    figures = total.figures
    print(
        f"{figures['commands']} commands ({figures['done']} done, {figures['refused']} refused, {figures['unknown']} "
        f"unknown), {figures['reads']} reads, {faults.total()} faults, {figures['revisions']} revisions checked in "
        f"{rounds} rounds ({void} void): {len(total.findings)} findings",
        flush=True,
    )
    return total


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="scripts/soak",
        description="Use a cluster from several processes while etcd, the network, clocks and clients fail. Then "
        "compare what the clients were told with etcd's own history.",
    )
    duration = parser.add_mutually_exclusive_group()
    duration.add_argument("--minutes", type=float, default=5.0, help="duration (default: 5)")
    duration.add_argument("--seconds", type=float, help="duration in seconds")
    parser.add_argument("--seed", type=int, help="determines the commands and faults; odd: etcd requires a password")
    parser.add_argument("--only", choices=FAULTS, help="cause only this fault")
    arguments = parser.parse_args()
    seed = secrets.randbits(32) if arguments.seed is None else arguments.seed
    print(f"seed {seed}: repeat this run with --seed={seed}", flush=True)
    seconds = 60 * arguments.minutes if arguments.seconds is None else arguments.seconds
    return 1 if run_campaign(seconds, seed, arguments.only).findings else 0


if __name__ == "__main__":
    sys.exit(main())
