"""`Stage`: an etcd and three machines, and what a scenario can do to them."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from functools import partial
from http import HTTPStatus
from pathlib import Path
from textwrap import shorten
from typing import TypeVar

from etcdmeta.dataplane.wire.encoding import decode_error_text
from etcdmeta.demo.writer import Answer, ask_node
from etcdmeta.embedded import Cluster
from etcdmeta.embedded.reaper import Reaper
from etcdmeta.errors import EtcdMetaError, WaitTimedOut
from etcdmeta.model.entities import Node
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.nodetest.machines import Machine, is_listening
from etcdmeta.nodetest.results import RuleBroken
from etcdmeta.records import keys
from etcdmeta.rpc.pb.agent_pb2 import Freshness
from etcdmeta.store import MetaStore
from etcdmeta.store.agent_status import read_agent_statuses
from etcdmeta.threads import Threads

EMPTY_DATABASE = "empty"
"""A node is ready when it can read this database."""
_POLL_SECONDS = 0.05
_STEPS_IN_A_RUN = 6
"""One step may take this fraction of the whole time: by default 30 s."""
_PATIENCE_IN_A_RUN = 90
_MIN_PATIENCE_SECONDS, _MAX_PATIENCE_SECONDS = 2.0, 4.0
"""After a longer silence of etcd, an agent follows other agents instead, which would end the hold on its cache."""
_CLEAN_UP_SECONDS = 5.0
_MAX_ANSWER_CHARACTERS = 400

T = TypeVar("T")


class Stage:
    """Starts etcd. Everything ends with ``resources``. ``timeout``: seconds for the whole test.

    ``patience`` is how long a scenario waits for something that a correct node does not do. So a slow machine can hide
    a mistake, but does not make a correct node fail.

    The methods raise `RuleBroken` if a node ends or makes no progress, and `WaitTimedOut` when the time is over.
    """

    def __init__(
        self, command: Sequence[str], folder: Path, timeout: float, reaper: Reaper, resources: ExitStack
    ) -> None:
        self.folder = folder
        self.steps: list[str] = []
        self.patience = min(max(timeout / _PATIENCE_IN_A_RUN, _MIN_PATIENCE_SECONDS), _MAX_PATIENCE_SECONDS)
        self.step_limit = max(timeout / _STEPS_IN_A_RUN, 30.0)
        self.first_scenario_at: float | None = None
        self._deadline = time.monotonic() + max(timeout - _CLEAN_UP_SECONDS, timeout / 2)
        self._resources = resources
        # The threads end last, when the nodes for which they wait are gone.
        self._threads = resources.enter_context(Threads("node-test"))
        self._etcd = resources.enter_context(Cluster(1, unsafe_no_fsync=True))
        self.store = resources.enter_context(self._open_store())
        self.store.init_cluster()
        self.store.create_database(EMPTY_DATABASE)
        [endpoint] = self._etcd.endpoints
        self.machines = [Machine(f"node-{name}", command, endpoint, folder, reaper, resources) for name in "abc"]
        self._expected_to_run: set[Machine] = set()

    def begin_scenario(self, name: str) -> None:
        self.first_scenario_at = self.first_scenario_at or time.monotonic()
        self.steps = []
        self._log(f"--- {name}")

    def note(self, step: str) -> None:
        """Record a step, for the report of a failure and beside the nodes' logs."""
        self.steps.append(step)
        self._log(step)

    @contextmanager
    def without_notes(self) -> Iterator[None]:
        """Keeps routine steps out of the report, unless the block fails. The log has them all."""
        count = len(self.steps)
        yield
        del self.steps[count:]

    def _log(self, step: str) -> None:
        now = datetime.now(UTC).isoformat(timespec="milliseconds")
        with (self.folder / "steps.log").open("a") as log:
            log.write(f"{now} {step}\n")

    # --- Waiting

    def wait_until(self, find_problem: Callable[[], str]) -> None:
        """Wait until ``find_problem`` returns an empty text."""
        limit = time.monotonic() + self.step_limit
        while problem := find_problem():
            self._pause()
            if time.monotonic() > limit:
                raise RuleBroken(f"after {self.step_limit:.0f} s, {problem}")

    def give_time(self, has_happened: Callable[[], bool] = lambda: False, seconds: float | None = None) -> None:
        """Wait for something that need not happen, by default for ``patience`` seconds."""
        limit = time.monotonic() + (self.patience if seconds is None else seconds)
        while not has_happened() and time.monotonic() < limit:
            self._pause()

    def require_of_all_nodes(self, find_record: Callable[[Snapshot, int], object], otherwise: Exception) -> None:
        """For an optional part, of which a node that has it gets a record soon after its start."""

        def all_have_it() -> bool:
            snapshot = self.store.read_consistent()
            return all(find_record(snapshot, machine.id) is not None for machine in self.machines)

        assert self.first_scenario_at is not None
        self.give_time(all_have_it, seconds=self.first_scenario_at + 2 * self.patience - time.monotonic())
        if not all_have_it():
            raise otherwise

    def seconds_left(self) -> float:
        """Of the whole test. It is never 0, so that it is a valid timeout."""
        return max(self._deadline - time.monotonic(), _POLL_SECONDS)

    def require_time_left(self) -> None:
        if time.monotonic() > self._deadline:
            raise WaitTimedOut("the time for the test is over")

    def _pause(self) -> None:
        for machine in self._expected_to_run:
            for process in machine.processes:
                if not process.is_running:
                    ending = f"{process.log.stem} has ended with the exit code {process.exit_code}"
                    raise RuleBroken(f"{ending}; its last output: {process.last_output()}")
        self.require_time_left()
        time.sleep(_POLL_SECONDS)

    # --- Requests

    def send(self, machine: Machine, path: str, body: str | None = None) -> Future[Answer]:
        """Begin a request. Get its answer with `receive`."""
        return self._threads.submit(ask_node, machine.host, path, body, timeout=2 * self.step_limit)

    def begin(self, ask: Callable[[], T]) -> Future[T]:
        """Like `send`, for a request that ``ask`` makes."""
        return self._threads.submit(ask)

    def receive(self, request: Future[T], machine: Machine) -> T:
        def find_problem() -> str:
            return "" if wait([request], _POLL_SECONDS).done else f"{machine} has not answered a request"

        self.wait_until(find_problem)
        return request.result()

    def ask_once(self, machine: Machine, path: str, body: str | None = None) -> Answer:
        """For a request that the node need not know. Not even silence breaks a rule."""
        return ask_node(machine.host, path, body, timeout=min(self.step_limit, self.seconds_left()))

    def ask_until_served(self, machine: Machine, path: str, body: str | None = None) -> Answer:
        """Repeat a request as a client would, until it succeeds."""
        answers: list[Answer] = []

        def find_problem() -> str:
            answer = self.receive(self.send(machine, path, body), machine)
            answers.append(answer)
            problem = f"{machine} answers {path} with: {format_answer(answer)}"
            if answer.status is not None and HTTPStatus.BAD_REQUEST <= answer.status < HTTPStatus.INTERNAL_SERVER_ERROR:
                raise RuleBroken(problem)
            return "" if answer.is_success else problem

        self.wait_until(find_problem)
        return answers[-1]

    def update_map(self, machine: Machine) -> None:
        """A correct node answers a read only when its map has everything that was committed before."""
        self.ask_until_served(machine, f"/read?db={EMPTY_DATABASE}")

    def offers_selections(self, machine: Machine) -> bool:
        return self.ask_until_served(machine, f"/read?db={EMPTY_DATABASE}").offers_selections

    # --- Processes

    def start(self, *machines: Machine) -> None:
        """Start what is not running on these machines, and wait until the nodes serve."""
        self.launch(*machines)
        for machine in machines:
            self.wait_until_ready(machine)

    def launch(self, *machines: Machine) -> None:
        """Like `start`, without waiting for the nodes."""
        for machine in machines:
            if machine.id and not (machine.agent or machine.node).is_running:
                self._expire_lease(machine)
            machine.launch_agent()
        for machine in machines:
            if machine.agent is not None:
                self.wait_until(partial(self._find_problem_of_agent, machine))
            machine.launch_node()
            self._expected_to_run.add(machine)

    def wait_until_ready(self, machine: Machine) -> None:
        self.wait_until(lambda: "" if is_listening(machine.host) else f"{machine} does not listen at {machine.host}")
        self.wait_until(partial(self._find_problem_in_metadata, machine))
        self.update_map(machine)

    def kill(self, *machines: Machine, with_agent: bool = False) -> None:
        """SIGKILL. An agent that is a process of its own continues, unless ``with_agent`` is set."""
        for machine in machines:
            self._expected_to_run.discard(machine)
            machine.node.kill()
            if with_agent:
                machine.kill()
        for machine in machines:
            # The children of a wrapper, such as a shell, can outlive it for a moment, and keep the port and the locks.
            self.give_time(partial(_is_closed, machine.host))

    def _find_problem_of_agent(self, machine: Machine) -> str:
        assert machine.agent is not None
        # At its first start, the agent listens a moment before it knows its node.
        if (machine.id or self._find_live_node(machine)) and is_listening(machine.agent_address):
            return ""
        return f"the agent of {machine} has not started; its last output: {machine.agent.last_output()}"

    def _find_live_node(self, machine: Machine) -> Node | None:
        snapshot = self.store.read_consistent()
        node = snapshot.node_by_host(machine.host)
        return node if node is not None and snapshot.is_live(node.id) else None

    def _find_problem_in_metadata(self, machine: Machine) -> str:
        node = self._find_live_node(machine)
        if node is None:
            return f"no live node of the cluster 'default' has the address {machine.host}"
        machine.id = node.id
        return "" if node.uses_gate else f"{machine} has neither opened a Gate nor called WatchTasks"

    # --- etcd

    @contextmanager
    def holding_cache(self, machine: Machine) -> Iterator[None]:
        """During the block, the machine hears nothing from etcd. Its map is current when the block begins."""
        self.wait_until_linked(machine)
        self.update_map(machine)
        self.note(f"hold back everything that etcd sends to {machine}")
        machine.link.hold_answers()
        yield
        self.note(f"let {machine} hear from etcd again")
        machine.link.heal()

    def wait_until_linked(self, machine: Machine) -> None:
        """After an earlier fault, its agent may follow another agent for some seconds, and bypass `Machine.link`."""

        def find_problem() -> str:
            liveness = self.store.read_consistent().liveness(machine.id)
            if liveness is None:
                return f"{machine} is not live"
            [status] = read_agent_statuses([liveness.agent_address], timeout=self.step_limit).values()
            if isinstance(status, EtcdMetaError):
                return f"the agent of {machine} does not tell its status: {status.message}"
            return "" if status.freshness.source == Freshness.ETCD else f"the agent of {machine} does not follow etcd"

        self.wait_until(find_problem)

    def save_cache(self) -> Path:
        """A cache file with the current metadata, as an agent would save it."""
        path = self.folder / "old.cache"
        with self._open_store(cache_file=path) as store:
            store.read_consistent()
        return path

    def back_up_etcd(self, name: str) -> Path:
        path = self.folder / f"{name}.etcd"
        self._etcd.snapshot(path)
        return path

    def restore_etcd(self, backup: Path) -> None:
        """Restore and accept it, and wait until all nodes serve again."""
        instances = self._find_instances()
        self.store.close()
        self._etcd.restore(backup)
        self.store = self._resources.enter_context(self._open_store())
        for machine, instance in self._find_instances().items():
            if instance != instances.get(machine):  # the backup has brought back the lease of a killed process
                self._expire_lease(machine)
        self.store.accept_restore()
        for machine in self.machines:
            self.wait_until_ready(machine)

    def _find_instances(self) -> dict[Machine, int]:
        """The numbers of the agents' processes that etcd knows as live."""
        snapshot = self.store.read_consistent()
        return {machine: live.instance for machine in self.machines if (live := snapshot.liveness(machine.id))}

    def _expire_lease(self, machine: Machine) -> None:
        """A new agent waits until the lease of its killed predecessor has ended. This saves that time."""
        self._etcd.etcdctl("del", self.store.keyspace.absolute(keys.liveness(machine.id)).decode())

    def _open_store(self, cache_file: Path | None = None) -> MetaStore:
        return MetaStore.open(self._etcd.endpoints, actor="node test", timeout=self.step_limit, cache_file=cache_file)


def format_answer(answer: Answer) -> str:
    return str(answer._replace(text=decode_error_text(answer.text.encode())))


def quote_answer(answer: Answer) -> str:
    return shorten(format_answer(answer), _MAX_ANSWER_CHARACTERS)


def _is_closed(address: str) -> bool:
    return not is_listening(address)
