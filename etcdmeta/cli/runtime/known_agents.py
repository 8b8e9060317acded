"""Remembers the agents of a cluster, so that the screens for troubles can ask them while etcd does not answer.

The addresses of agents are stored in etcd. Each run that reaches etcd therefore keeps them in the user's cache folder.
"""

from __future__ import annotations

import hashlib
import logging
import time
from collections.abc import Mapping
from pathlib import Path

from pydantic import BaseModel, ValidationError

from etcdmeta.cli.runtime.settings import CliSettings
from etcdmeta.durable_files import replace_file
from etcdmeta.errors import AccessRefused, EtcdMetaError, LimitReached, Unavailable
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.reading import MAX_SETTINGS_BYTES, read_file
from etcdmeta.store import MetaStore

log = logging.getLogger(__name__)

_FAILOVER_SECONDS = 2.0
"""How long to look for an agent with current data before old data is accepted."""


class _AgentsFile(BaseModel):
    cluster_id: int = 0
    addresses: list[str] = []


class KnownAgents:
    """The agents of the cluster that the settings name: those of the last run, then those of the table ``[agent]``."""

    def __init__(self, settings: CliSettings, environ: Mapping[str, str]) -> None:
        self._settings = settings
        name = hashlib.sha256(ascii((settings.endpoints, settings.cluster)).encode()).hexdigest()[:16]
        folder = environ.get("XDG_CACHE_HOME") or (environ.get("HOME") and Path(environ["HOME"], ".cache"))
        self._path = Path(folder, "etcdmeta", f"agents-{name}.json") if folder and not settings.uses_agents else None
        self._saved = _AgentsFile()
        try:
            if self._path is not None and self._path.exists():
                self._saved = _AgentsFile.model_validate_json(read_file(self._path, MAX_SETTINGS_BYTES))
        except (OSError, ValidationError) as error:
            log.info("cannot read the agents of the last run from %s: %s", self._path, error)
        self.addresses = list(dict.fromkeys([*self._saved.addresses, *_configured_agents(settings)]))

    def remember(self, snapshot: Snapshot) -> None:
        """Save the agents of the live nodes. A failure is only logged: many accounts have no home to write to."""
        records = (snapshot.liveness(node.id) for node in snapshot.nodes())
        addresses = [record.agent_address for record in records if record and record.agent_address]
        if self._path is None or snapshot.cluster is None or not addresses:
            return
        current = _AgentsFile(cluster_id=snapshot.cluster.cluster_id, addresses=addresses)
        try:
            if current != self._saved:
                self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                replace_file(self._path, current.model_dump_json().encode())
        except OSError as error:
            log.info("cannot save the agents in %s: %s", self._path, error)

    def open_store(self, timeout: float) -> MetaStore | None:
        """Return a store with the agents' data, which may be old. Logs a warning and returns None if there is none.

        ``timeout`` is in seconds. As for `agent status`, TLS is used if the settings name certificates.
        """
        settings = self._settings
        cacert, cert, key = map(settings.get, ("cacert", "cert", "key"))
        endpoints = ("agents://" if cacert or cert else "agent://") + ",".join(self.addresses)
        try:
            store = MetaStore.open(
                endpoints,
                cluster=settings.cluster,
                timeout=timeout,
                cacert=cacert,
                cert=cert,
                key=key,
                token_file=settings.get("token-file"),
                wait=False,
            )
            wait_for_agent_data(store, timeout)
        except EtcdMetaError as error:
            cause = error if isinstance(error, AccessRefused) else error.message  # Only that remedy is news.
            log.warning("cannot use the agents instead of etcd: %s", cause)
            return None
        if self._saved.cluster_id in (0, store.freshness().cluster_id):
            return store
        store.close()
        log.warning("cannot use the agents instead of etcd: %s belongs to another cluster now", endpoints)
        return None


def wait_for_agent_data(store: MetaStore, timeout: float) -> None:
    """Wait until an agent has sent its data, even old data. `MetaStore.open` would wait all of ``timeout`` for newer.

    ``timeout`` is in seconds. Without data, closes the store and raises what `MetaStore.wait_live` raises.
    """
    deadline = time.monotonic() + timeout
    while True:
        try:
            return store.wait_live(max(0.0, min(_FAILOVER_SECONDS, deadline - time.monotonic())))
        except BaseException as error:
            is_temporary = isinstance(error, Unavailable | LimitReached)
            if is_temporary and store.freshness().cluster_id is not None:
                return None
            if not is_temporary or time.monotonic() >= deadline:
                store.close()
                raise


def _configured_agents(settings: CliSettings) -> list[str]:
    """Return none if a context, flag or variable has chosen the etcd: this machine's agent may belong to another."""
    file, endpoints = settings.file, settings["endpoints"]
    is_own_etcd = endpoints.source == "default" or endpoints == file.settings.get("endpoints")
    if not file.agent or file.context.value or not is_own_etcd or settings.uses_agents:
        return []
    return [file.agent.get("advertise") or file.agent.get("listen", "127.0.0.1:8188"), *file.agent.get("join", ())]
