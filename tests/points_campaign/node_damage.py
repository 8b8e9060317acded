"""The lanes ``gate-file`` and ``agent-file``: damage a file that a node reads only at its start, and restart it."""

import json
from collections import defaultdict
from contextlib import nullcontext, suppress

from etcdmeta.agent.datadir import CACHE_FILE, IDENTITY_FILE, load_identity
from etcdmeta.errors import ConfigurationInvalid
from etcdmeta.store.cache_file import parse_cache_file
from tests.damage import faults
from tests.points_campaign.stage import Finding, end_process
from tests.points_campaign.starts import WAY_OUT, can_others_serve, require_etcd_was_away, try_to_start

_PATHS = {"gate": "shards/gate", "identity": f"agent/{IDENTITY_FILE}", "cache": f"agent/{CACHE_FILE}"}


class NodeDamage:
    """One lane. No other one may damage the files of its deck."""

    def __init__(self, stage, deck):
        self._stage, self._deck = stage, deck
        self._versions = defaultdict(list)
        """The earlier contents of each path."""

    def cause(self, dice):
        """Does nothing if the chosen node may not be damaged now."""
        stage, cell, node = self._stage, self._deck.top(), dice.choice(self._stage.nodes)
        path = node.folder / _PATHS[cell.file]
        # After the loss of its gate's file, a node gives up its copies. One of them might be the keeper's.
        with stage.storage if cell.file == "gate" else nullcontext(), stage.holding(node):
            if stage.stopping.is_set() or not path.exists():
                return
            self._remember_files(cell.file)
            if cell.file == "gate" and not _may_damage_gate(stage.store.latest(), node):
                return
            older = self._choose_older(cell.file, path, dice)
            if cell.fault == faults.OLDER_VERSION and older is None:
                return
            self._deck.discard()
            has_healed = self._make_check(cell.file, node, path, older)
            with stage.availability.fault(f"damaged {cell.file}"):
                if not cell.is_running:
                    end_process(node, dice)
                stage.count_cell(cell, node, faults.inflict(cell.fault, path, dice, older))
                if cell.is_running:
                    stage.stopping.wait(dice.uniform(0, 6))
                    end_process(node, dice)
                self._start(node, cell.file)
                stage.wait_until(has_healed, f"{path} has not healed")
            stage.count("healed at a start", path)

    def _remember_files(self, file):
        for path in (node.folder / _PATHS[file] for node in self._stage.nodes):
            with suppress(FileNotFoundError):
                self._versions[path].append(path.read_bytes())

    def _choose_older(self, file, path, dice):
        content = path.read_bytes()
        if file == "identity":  # it has had only one other content: from before the node joined
            return json.dumps(json.loads(content) | {"nodeId": "0", "clusterId": "0", "cluster": ""}).encode()
        others = [version for version in self._versions[path] if version != content]
        return dice.choice(others) if others else None

    def _make_check(self, file, node, path, older):
        """Call it before the fault. The result says whether the damage has healed."""
        match file:
            case "gate":
                starts = _count_starts(self._stage.store.latest(), node)
                return lambda: self._has_gate_healed(node, starts)
            case "identity":
                identity = load_identity(path)
                return lambda: _has_identity(path, identity)
            case _:
                return lambda: _has_new_cache(path, older)

    def _has_gate_healed(self, node, starts_before):
        """A node counts its start in a new file, after it has stepped back if the old one was from an earlier start."""
        stage = self._stage
        stage.accept_damage_of_last_copies()
        snapshot = stage.store.read_consistent()
        is_damaged = any(owner.damage for *_, owner in snapshot.shards_of(node.id))
        is_damage_unreported = any(node.shards.glob("gate.damaged/*"))
        return _count_starts(snapshot, node) > starts_before and not (is_damaged or is_damage_unreported)

    def _start(self, node, file):
        node_id = node.id
        if file == "gate":
            self._stage.wait_until(lambda: self._start_with_advice(node), f"node {node_id} cannot reach etcd to start")
        elif not try_to_start(node):
            raise Finding(f"node {node_id} does not start: {node.last_output()}")
        if node.id != node_id:
            raise Finding(f"node {node_id} has started as node {node.id}")

    def _start_with_advice(self, node):
        """If the node refuses, it must name the one thing to do, and that must work.

        False if etcd was away, which a node needs to make a new file for its gate.
        """
        if try_to_start(node):
            return True
        if WAY_OUT in node.output():
            # The advice offers both answers, and both are true. But "lost" would give up a last serving copy.
            answer = "lost" if can_others_serve(self._stage.store.read_consistent(), node) else "intact"
            if try_to_start(node, WAY_OUT, answer):
                self._stage.count(f"start with {WAY_OUT} {answer}", f"node {node.id}")
                return True
        require_etcd_was_away(node)
        return False


def _may_damage_gate(snapshot, node):
    """A node without shards would simply make a new file."""
    return any(snapshot.shards_of(node.id)) and can_others_serve(snapshot, node)


def _count_starts(snapshot, node):
    record = snapshot.verification(node.id)
    return 0 if record is None else record.starts


def _has_identity(path, identity):
    with suppress(ConfigurationInvalid):
        return load_identity(path) == identity
    return False


def _has_new_cache(path, older):
    with suppress(OSError):
        content = path.read_bytes()
        return content != older and parse_cache_file(content) is not None
    return False
