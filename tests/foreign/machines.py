"""`Machine`: an agent and its node in another language, whose pulls a test can see and hold back."""

import shutil
import threading
import time

from etcdmeta.agent import Agent
from etcdmeta.model.durations import DAY
from tests.agent.client import wait_until
from tests.foreign import node as foreign
from tests.foreign.checked_node import CheckedNode
from tests.foreign.doubting_node import DoubtingNode
from tests.foreign.test_node import numbers, point


class FullNode(CheckedNode, DoubtingNode):
    verify_every_seconds = float("inf")


class Machine:
    """An agent and its node. ``fetched``: the shards of the copy tasks, which wait for ``may_fetch``."""

    def __init__(self, agent, store, service, stack, kind):
        self.agent, self.fetched, self.may_fetch = agent, [], threading.Event()
        self._store, self._service, self._stack = store, service, stack
        self._folder = agent.config.data_dir / "shards"
        self.may_fetch.set()
        self.start(kind)
        self.id = self.node.id

    def start(self, kind=None):
        machine = self

        class Observed(kind or self._kind):
            def fetch(self, copy):
                machine.fetched.append(copy.shard_id)
                while not machine.may_fetch.wait(foreign.PAUSE):
                    if self.stopped.is_set():
                        raise foreign.Refusal("STOPPED")
                return super().fetch(copy)

        self._kind = kind or self._kind
        self.node = Observed(self._service, self.agent.address, self.agent.config.host, self._folder)
        self._stack.callback(self.node.close)

    def start_agent(self):
        self.agent = self._stack.enter_context(Agent(self.agent.config))

    def wait_for_map(self):
        revision = self._store.read_consistent().revision
        wait_until(lambda: self.node.map.version.revision >= revision, "the node has a current map")

    def take_image(self, folder=None):
        """Returns a function that puts it back."""
        folder = folder or self._folder
        with self.node.lock:
            image = shutil.copytree(folder, folder.with_name(f"image-{time.monotonic_ns()}"))

        def put_back():
            shutil.rmtree(folder)
            shutil.copytree(image, folder)

        return put_back

    def age_notes(self):
        """As if the node had kept notes for a long time, and all its writes were a day old."""
        self.node.save(noted_from=0)
        self.node.notes = {shard_id: until - DAY for shard_id, until in self.node.notes.items()}

    def ask(self, shard_id, use="read", *, token=None, consistent=True):
        """The numbers of the node's own copy. None if it refuses because of a doubt."""
        if consistent:
            self.wait_for_map()
        used = self.node.map
        version, token = used.version, used.shards[shard_id].token if token is None else token
        ticket = f"{version.cluster_id}.{version.epoch}.{self.id}.{shard_id}.{token}.{version.revision}"
        try:
            return numbers(foreign.decode_pages(foreign.ask(self.agent.config.host, use, ticket)))
        except foreign.Refusal as error:
            if str(error) != "SHARD_UNAVAILABLE":
                raise
            return None

    def first_answer(self, shard_id):
        answers = []
        wait_until(lambda: answers.append(self.ask(shard_id)) or answers[-1] is not None, "the node answers")
        return answers[-1]


def wait_until_sure(store, machine):
    def is_sure(snapshot):
        record = snapshot.node_starts(machine.id)
        return record is not None and record.start_id == machine.node.start_id and not record.doubts.has_doubts

    store.wait_for(is_sure)


def create_shard(store, *machines):
    """It has the point 1."""
    store.create_database("metrics", replicas=len(store.read_consistent().tables.nodes))
    machines[0].node.write(b"metrics", point(1))
    (shard_id,) = machines[0].node.shards()
    return shard_id
