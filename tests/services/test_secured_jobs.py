"""Records and jobs on the etcd of the production guide, with TLS and its roles, while JWTs expire."""

import secrets
from pathlib import Path

import pytest

from etcdmeta import admin
from etcdmeta.agent import AgentConfig
from etcdmeta.agent.tls import ServerTls
from etcdmeta.consensus.etcd import tokens
from etcdmeta.embedded.ports import PortLease
from etcdmeta.errors import Fenced, PermissionDenied
from etcdmeta.node import DatabaseNode, Job
from tests.reference.guide import ETCD_USER, OPERATOR, SECONDS, start_etcd
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.times import patient_times
from tests.rigs.waiting import wait_until
from tests.services.test_runner import make_runner

pytestmark = pytest.mark.long


@pytest.fixture
def site(tmp_path, etcd_cluster_factory):
    key = tmp_path / "jwt.key"
    key.write_text(secrets.token_hex(32))
    flag = f"--auth-token=jwt,priv-key={key},sign-method=HS256,ttl=4s"
    return start_etcd(tmp_path, etcd_cluster_factory, extra_args=[flag])


@pytest.fixture
def config(site, tmp_path):
    settings = site.client_settings(ETCD_USER)
    lease = PortLease("127.0.0.1", 1)
    yield AgentConfig(
        endpoints=tuple(site.endpoints),
        tls=ServerTls(*(Path(settings[name]) for name in ("cert", "key", "cacert"))),
        data_dir=tmp_path / "agent",
        host=f"127.0.0.1:{lease.ports[0]}",
        listen="127.0.0.1:0",
        ttl=SECONDS,
        timeout=SECONDS,
        **settings,
    )
    lease.release()


def outlive_tokens(store):
    """Returns when all tokens that exist now have expired. The store's next one is younger than those."""
    seen = set()

    def has_third_token():
        store.read_consistent()
        seen.add(store.strategy._transport.tokens.token)
        return len(seen) == 3

    wait_until(has_third_token)


@pytest.mark.soak
def test_records_and_a_job_outlive_their_tokens_at_a_slow_etcd(site, config, tmp_path, monkeypatch):
    monkeypatch.setattr("etcdmeta.agent.agent.ServiceRunner", make_runner)
    monkeypatch.setattr(tokens, "_BUSY_SECONDS", -SECONDS)  # each response counts as slow
    fences = []

    def count(run):
        run.node.store.update_record("runs", lambda runs: runs + 1, database="metrics", fence=run.fence)
        fences.append(run.fence)

    with site.open_store() as store:
        store.init_cluster()
        store.create_database("metrics")
        store.set_record("runs", 0, database="metrics")
        store.set_record("regions", ["eu"])
        lease = store.acquire_lease("export", "desk", ttl=600)
        options = {"jobs": [Job("count", 0.2, count)], "times": patient_times(job_takeover=0)}
        with DatabaseNode(config, MemoryStorage(tmp_path / "shards"), **options) as node:
            wait_until(lambda: fences)
            outlive_tokens(store)
            runs = store.read_consistent().record("runs", "metrics").value
            store.wait_for(lambda now: now.record("runs", "metrics").value > runs, SECONDS)
            assert store.latest().is_live(node.node_id)
            assert store.acquire_lease("export", "desk").token == lease.token
            store.delete_record("regions")
            node.store.wait_for(lambda now: now.find_record("regions") is None, SECONDS)
        assert len(set(fences)) == 1
        with pytest.raises(Fenced):
            store.set_record("late", True, fence=fences[0])

        # A change of roles ends every JWT, too.
        site.etcd.etcdctl("user", "grant-role", OPERATOR, "etcdmeta-prod-reader")
        site.etcd.etcdctl("user", "revoke-role", OPERATOR, "etcdmeta-prod-writer")
        assert store.read_consistent().record("runs", "metrics").value > runs
        with pytest.raises(PermissionDenied):
            store.set_record("regions", ["us"])
        assert [(job.name, job.state) for job in admin.list_jobs(store)] == [("count", "no leader")]
        with pytest.raises(PermissionDenied):
            admin.prepare_job_pause(store, "count").run()


def test_a_reader_without_the_permissions_for_jobs_is_told_so(site, config, tmp_path):
    with DatabaseNode(config, MemoryStorage(tmp_path / "shards"), jobs=[Job("count", "1d", print)]):
        prefix = "/etcdmeta/prod/grace/job/"
        site.etcd.etcdctl("role", "revoke-permission", "etcdmeta-prod-reader", "--prefix=true", prefix)
        site.etcd.etcdctl("user", "grant-role", OPERATOR, "etcdmeta-prod-reader")
        site.etcd.etcdctl("user", "revoke-role", OPERATOR, "etcdmeta-prod-writer")
        with site.open_store() as store:
            report = admin.health(store, timeout=SECONDS)
            assert report.verdict == "unknown"
            assert any("not checked: the runs of jobs, which this user may not" in text for text in report.reasons)
            with pytest.raises(PermissionDenied):
                admin.list_jobs(store)
