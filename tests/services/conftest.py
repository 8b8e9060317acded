"""Fixtures for the tests of cluster services."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.rigs.times import patient_times
from tests.rigs.waiting import TIMEOUT
from tests.services.job_rig import QUICK_TIMES, JobRig
from tests.services.support import PassContexts
from tests.services.test_runner import make_runner
from tests.store.conftest import local, world

__all__ = ["local", "new_context", "rig", "world"]


@pytest.fixture
def new_context() -> Iterator[PassContexts]:
    contexts = PassContexts()
    yield contexts
    contexts.release()


@pytest.fixture
def rig(etcd_cluster, etcd_prefix, tmp_path, monkeypatch):
    monkeypatch.setattr("etcdmeta.agent.agent.ServiceRunner", make_runner)
    monkeypatch.setattr("etcdmeta.services.jobs._LOOK_SECONDS", 0.05)
    monkeypatch.setattr("etcdmeta.services.jobs._LAST_SAVE_SECONDS", TIMEOUT)
    monkeypatch.setattr("etcdmeta.agent.agent.REVOKE_TIMEOUT_SECONDS", TIMEOUT)
    monkeypatch.setattr("etcdmeta.services.failures._PROBE_TIMEOUT_SECONDS", TIMEOUT)
    # On a busy machine, the better node may need longer than the others would stand back.
    monkeypatch.setattr("etcdmeta.services.runner._STAND_BACK_TTLS", 100 * TIMEOUT)
    with JobRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, times=patient_times(**QUICK_TIMES)) as rig:
        yield rig
