"""The lane ``old-image``: up to all but one owner of a shard return with an image of an earlier moment."""

import json
import time
from contextlib import ExitStack
from copy import deepcopy
from functools import partial
from typing import NamedTuple

from tests.simulation.clients import Client
from tests.simulation.copies import parse_tombstones
from tests.simulation.scene import wait_briefly
from tests.simulation.world.scheduler import scheduler
from tests.simulation.world.storage import StoredShards
from tests.simulation.world.threads import spawn

_READS = 3


class Image(NamedTuple):
    files: dict
    stored: StoredShards
    taken_at: float

    def read(self, node, path):
        """Returns None if the image lacks the file."""
        found = self.files
        for name in path.relative_to(node.disk.folder).parts:
            found = (found or {}).get(name)
        return found


class Images:
    """It keeps all images, so a node may also get one from before its earlier crashes and images."""

    def __init__(self, tools, aim):
        self._tools, self._aim = tools, aim
        self._stage, self._cluster, self._faults = tools.stage, tools.cluster, tools.faults
        self._images = {node: [] for node in tools.stage.nodes}

    def cause(self, dice):
        stage = self._stage
        # No steady writer touches the oldest shard, so only the notes of writes decide whether it is pulled.
        oldest = min(self._cluster.snapshot.groups(), key=lambda group: group.start).shards[0]
        shard_id = oldest.id if dice.random() < 0.5 else self._aim(dice).shard_id
        owners = [copy.node for copy in self._list_owners(shard_id)]
        spare = [node for node in stage.nodes if node not in owners]
        victims = dice.sample(owners, dice.randint(1, max(1, len(owners) - 1)))
        if spare and dice.random() < 0.3:
            victims = [*victims[1:], dice.choice(spare)]
        for node in victims:
            self._take(node, dice)
            if dice.random() < 0.4:  # The images then differ.
                self._change(node.copy(shard_id), victims, dice)
        for _ in range(dice.randint(1, 2)):
            self._change(victims[-1].copy(shard_id), victims, dice)
        if not stage.stopping.wait(dice.choice((0, 0, 0, 2)) * dice.random()):
            self._restart(shard_id, victims, dice)

    def _list_owners(self, shard_id):
        return self._cluster.list_copies(shard_id, self._cluster.snapshot.shard(shard_id).owners)

    # --- Before the crash

    def _take(self, node, dice):
        if dice.random() < 0.8:
            self._add_image(node, loss=dice.choice((0, 0.5, 1)))
            return
        with self._stage.holding(node):
            self._end(node, dice, "stop", "stop", "stop", "kill")
            self._add_image(node, loss=0)
            node.start()
            node.wait_until_ready()

    def _add_image(self, node, loss):
        """``loss``: see `Disk.lose_unsynced`."""
        stored = deepcopy(node.stored)
        if loss:
            stored.lose_unsynced()
        self._stage.note(f"an image of {node.name} is taken")
        self._images[node].append(Image(node.disk.take_image(loss), stored, scheduler.now))

    def _change(self, copy, victims, dice):
        """Gives the shard something that the images lack."""
        tools, owners = self._tools, self._list_owners(copy.shard_id)
        if copy not in owners:
            self._move(copy, dice)
            return
        others = [each for each in owners if each.node not in victims] or owners
        match dice.choice(("write", "write", "running write", "delete", "delete", "mark", "move")):
            case "write":
                tools.load.write_beside(copy, dice)
            case "running write":
                spawn("writer", self._write_slowly, copy, others, dice)
                time.sleep(0.3)
            case "delete":
                tools.deletions.delete_selected(self._find_deletable(copy, dice), dice, timeout=2)
            case "mark":
                tools.load.write_beside(copy, dice)
                tools.faults.fail_write(dice.choice(owners), dice)
            case "move":
                tools.operator.move(dice.choice(owners), dice)
                tools.load.write_beside(copy, dice)

    def _move(self, copy, dice):
        self._tools.operator.move(copy, dice)
        wait_briefly(lambda: copy.shard_id not in self._cluster.find_moving_shards())

    def _write_slowly(self, copy, others, dice):
        """The other owners store it late, perhaps after the pull."""
        with ExitStack() as delays:
            for other in others:
                delays.enter_context(other.node.disk.delaying(copy.shard_id, dice.choice((0.3, 2))))
            self._tools.load.write_beside(copy, dice, Client(dice.choice(others).node))

    def _find_deletable(self, copy, dice):
        """Writes points, and takes a further image that has them."""
        selection = self._tools.deletions.make_own_selection(copy)
        self._tools.deletions.write_into(selection, dice)
        self._add_image(copy.node, loss=0)
        return selection

    # --- The crash, and the return

    def _restart(self, shard_id, victims, dice):
        """The other owners keep running, crash with all nodes, or stay away until the images serve without them."""
        stage = self._stage
        others = [copy.node for copy in self._list_owners(shard_id) if copy.node not in victims]
        returning, away = dice.choice(((victims, []), (stage.nodes, []), (victims, others)))
        with ExitStack() as held:
            crashed = [node for node in stage.nodes if node in returning or node in away]
            for node in crashed:
                held.enter_context(stage.busy[node])
            for node in crashed:
                self._end(node, dice, "kill", "kill", "kill", "power", "power", "stop")
            for node in victims:
                self._put_back(node, dice)
            self._start_all(returning, shard_id, victims, dice)
            if away:
                for _ in range(2):
                    self._use_alone(dice.choice(victims).copy(shard_id), dice)
                with ExitStack() as faults:
                    if dice.random() < 0.5:  # The images miss the return of the others, whose readers turn to them.
                        faults.enter_context(self._cluster.etcd.holding_events(victims))
                        for node in away:
                            faults.enter_context(node.disk.failing(shard_id, share=1))
                    self._start_all(away, shard_id, victims, dice)
        stage.checker.check_read(Client(dice.choice(victims)))
        stage.checker.check_disks()

    def _end(self, node, dice, *ways):
        self._stage.note(f"{node.name} {self._faults.end_process(node, dice, ways)}")
        if dice.random() < 0.75:  # This leaves time for more images.
            self._cluster.etcd.end_lease(node.id)

    def _use_alone(self, copy, dice):
        match dice.choice(("write", "move", "restart", "wait")):
            case "write":
                self._tools.load.write_beside(copy, dice, Client(copy.node), min_copies=1)
            case "move":
                self._move(copy, dice)
            case "restart":
                self._end(copy.node, dice, "stop", "stop", "kill")
                copy.node.start()
                copy.node.wait_until_ready()
            case "wait":
                self._stage.stopping.wait(3)

    def _put_back(self, node, dice):
        images = list(filter(partial(self._leaves_trace, node), self._images[node]))
        if not images:
            return
        image = dice.choice((images[-1], images[-1], dice.choice(images[-2:]), dice.choice(images)))
        setbacks = self._stage.checker.setbacks.foresee(
            node,
            lambda copy: image.stored.rows.get(copy.shard_id, {}).values(),
            lambda copy: parse_tombstones(image.read(node, copy.tombstone_file)),
        )
        if setbacks is None:
            self._stage.note(f"{node.name} keeps its disk, which has the last complete copy of a shard")
            return
        files, has_agent = dict(image.files), dice.random() < 0.5
        if not has_agent:
            files[node.data_dir.name] = node.disk.take_image()[node.data_dir.name]
        folders = "with" if has_agent else "without"
        self._stage.count("older image", f"{node.name} gets that of {image.taken_at:.3f}, {folders} the agent's folder")
        node.put_back(files, deepcopy(image.stored))
        for copy in [node.copy(shard.id) for shard in self._cluster.list_shards()]:
            copy.damaged_at = scheduler.now
        self._stage.checker.setbacks.add(setbacks)
        self._stage.checker.figures["images"] += bool(setbacks)
        self._stage.checker.figures["unnoticed images"] += bool(setbacks) and not self._cluster.has_older_count(node)

    def _leaves_trace(self, node, image):
        """The image of a node that has stopped in order passes, unless etcd has counted a later start."""
        gate = json.loads(image.read(node, node.shards / "gate").splitlines()[0])
        return gate.get("doubt_from") is not None or (gate.get("starts") or 0) < self._cluster.count_starts(node)

    def _start_all(self, nodes, shard_id, victims, dice):
        for start in [spawn("start", self._start, node.copy(shard_id), victims, dice) for node in nodes]:
            start.join()

    def _start(self, copy, victims, dice):
        """A node prefers its own copy. A slow disk keeps that in doubt while the requests come."""
        load, node = self._tools.load, copy.node
        time.sleep(dice.uniform(0, 0.5))
        with node.disk.delaying(copy.shard_id, dice.choice((0, 0.1, 0.3))):
            # Only etcd can show that the file of an orderly stop is an image.
            has_proof = node in victims and "doubt_from" not in node.read_gate()
            self._faults.start(node, dice, share_without_etcd=0.7 if has_proof else 0.15)
            node.wait_until_ready()
            if dice.random() < 0.3:
                spawn("request", dice.choice((load.write_beside, self._tools.operator.move)), copy, dice)
            for _ in range(_READS):
                spawn("reader", load.read_from, copy, dice, Client(dice.choice((node, node, *victims))))
                time.sleep(dice.uniform(0, 0.6))
