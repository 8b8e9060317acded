"""`Trace`: the story of a run, with the faults, the requests, the nodes' logs, and the changes of the owners."""

import logging
import re

from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.entities import Liveness, ShardGroup
from tests.simulation.world.scheduler import scheduler

EVENT = "EVENT"
"""The source of what the campaign itself does."""
_STORY_LINES = 30
_DEFECT = re.compile(r"unexpected|(Assertion|Attribute|Index|InvalidState|Key|Runtime|Type|Value)Error")


class Trace(logging.Handler):
    def __init__(self):
        super().__init__()
        self.lines = []
        logging.basicConfig(level=logging.INFO, handlers=[self], format="%(message)s", force=True)

    def note(self, source, text):
        self.lines.append(f"{scheduler.now:8.3f} {source:<6} {text}")

    def handle(self, record):
        """A node only logs most of its unexpected errors, so those are findings."""
        name, text = scheduler.fiber.process.machine.name, record.getMessage()
        self.note(name, text)
        _, error, _ = record.exc_info or (None, None, None)
        if not isinstance(error, EtcdMetaError | OSError | None) or _DEFECT.search(text):
            scheduler.findings.append(f"{name} logs: {self.format(record)}")

    def note_changes(self, changes):
        for change in changes:
            for shard in find_changed_shards(change):
                self.note("etcd", f"shard {shard.id} has {', '.join(map(_describe_owner, shard.owners))}")
            if isinstance(change.before, Liveness) and change.after is None:
                self.note("etcd", f"node {change.before.node_id} is down")


def find_changed_shards(change):
    if not isinstance(change.after, ShardGroup):
        return []
    before = () if change.before is None else change.before.shards
    return [shard for shard in change.after.shards if shard not in before]


def _describe_owner(owner):
    problem = owner.damage or owner.reason
    holders = "".join(f" <n{node_id}" for node_id in owner.holders)
    return f"n{owner.node_id} {owner.status}{holders}" + (f" ({problem})" if problem else "")


def select_story(lines, finding):
    """Returns the last lines that are events of the campaign, or name a shard, a value or a key of the finding."""
    subjects = re.findall(r"shard \d+|n=\d+i|\bk\d+", finding)
    pattern = re.compile(rf"\b({'|'.join([EVENT, *subjects])})\b")
    return list(filter(pattern.search, lines))[-_STORY_LINES:]
