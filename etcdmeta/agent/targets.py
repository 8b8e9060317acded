"""The HTTP ports of all agents, for Prometheus's ``http_sd_configs``.

Each agent publishes its own address in its liveness record, and the others pass it on as it is. So all answers spell it
alike, and Prometheus merges them into one target.

That record ends with its lease, which is just when monitoring matters. Therefore each agent remembers the addresses
that it has seen, also across a restart, until their nodes are removed.
"""

from __future__ import annotations

import json
import logging
import threading
from collections.abc import Mapping
from pathlib import Path

from etcdmeta.durable_files import replace_file
from etcdmeta.errors import InvalidAddress, Unavailable
from etcdmeta.model.names import check_node_address
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.reading import read_json
from etcdmeta.store.listeners import Publication

log = logging.getLogger("etcdmeta.agent")


class ScrapeTargets:
    """Remembers the last known address of the HTTP port of each node's agent. Thread-safe."""

    def __init__(self, file: Path | None) -> None:
        """``file``: keeps the addresses across a restart. None: they are only in memory."""
        self._file = file
        self._saved: Mapping[int, str] = {} if file is None else _load(file)
        self._addresses = self._saved  # by node id; it is replaced, never changed, so that readers need no lock
        self._snapshot: Snapshot | None = None
        self._save_lock = threading.Lock()
        self._is_saving = False

    def observe(self, publication: Publication) -> None:
        """Takes note of the liveness records in a new snapshot. Runs in the store's thread."""
        snapshot = publication.snapshot
        node_ids = snapshot.tables.live_node_ids if self._snapshot is None else publication.find_liveness_changes()
        changed = {
            record.node_id: record.metrics_address
            for record in filter(None, map(snapshot.liveness, node_ids))
            # The records in a cache file of 0.2.0 or earlier lack the address.
            if record.metrics_address is not None and record.metrics_address != self._addresses.get(record.node_id)
        }
        if changed:
            self._addresses = {**self._addresses, **changed}
        self._snapshot = snapshot

    def addresses(self, own_node_id: int, own_address: str) -> list[str]:
        """The sorted addresses of all agents. The age of the metadata does not matter.

        Raises `Unavailable` while there is no metadata: Prometheus keeps its targets after an error, whereas it would
        drop those that a short list lacks.
        """
        snapshot = self._snapshot
        if snapshot is None or snapshot.cluster is None:
            raise Unavailable(
                "the agent has no metadata yet, so it does not know the other agents", remedy="wait until it is ready"
            )
        known = self._addresses
        others = (known.get(node.id, "") for node in snapshot.nodes() if node.id != own_node_id)
        return sorted({own_address, *filter(_is_address, others)})

    def start_saving(self) -> None:
        """Call it once the cluster has accepted the node. Until then, the addresses may be those of another cluster."""
        self._is_saving = True

    @property
    def has_unsaved_changes(self) -> bool:
        return self._is_saving and self._file is not None and self._addresses is not self._saved

    def save(self) -> None:
        """Writes the file if an address has changed. Logs a failure: the agent can work without the file."""
        with self._save_lock:
            if self._file is None or not self.has_unsaved_changes:
                return
            addresses = self._saved = self._addresses
            try:
                replace_file(self._file, json.dumps({"version": 1, "nodes": addresses}, indent=1).encode())
            except OSError as error:
                log.warning("cannot save the addresses for Prometheus in %s: %s", self._file, error)


def _load(file: Path) -> dict[int, str]:
    try:
        return {int(node_id): str(address) for node_id, address in read_json(file)["nodes"].items()}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
        log.warning("cannot read %s, which is therefore ignored: %s", file, error)
        return {}


def _is_address(text: str) -> bool:
    """The text comes from another node or from a file, and Prometheus makes a URL of it."""
    try:
        check_node_address(text)
    except InvalidAddress:
        return False
    return True
