"""Certificates that are about to expire, from the files of a node to the verdicts. etcd and all handshakes are real."""

import time
from unittest.mock import patch

import pytest

from etcdmeta import Agent, AgentConfig, MetaStore
from etcdmeta.agent.certificate_expiry import CertificateEnds
from etcdmeta.agent.times import AgentTimes
from etcdmeta.embedded import TlsFiles
from etcdmeta.model.certificates import FirstEnd
from etcdmeta.model.durations import DAY
from etcdmeta.report.troubles import find_expiries
from tests.agent.certs import Authority, replace, write
from tests.rigs.waiting import TIMEOUT
from tests.shard_server.rig import ServerRig


def count_days(end):
    return round((end - time.time_ns()) / DAY)


def test_the_old_certificate_counts_until_the_new_files_can_be_used(tmp_path):
    authority = Authority()
    files, renewed = write(tmp_path, authority.client(days=1), authority.pem), authority.client(days=90)
    ends = CertificateEnds(str(files.client_ca), str(files.cert), str(files.key), dict)
    assert count_days(ends.look()["cert"]) == 1
    with patch("etcdmeta.agent.certificate_expiry.load_certificate", side_effect=AssertionError("nothing has changed")):
        ends.look()
    files.cert.unlink()
    assert count_days(ends.look()["cert"]) == 1
    replace(files.cert, renewed.cert)
    assert count_days(ends.look()["cert"]) == 1, "the key does not fit yet"
    replace(files.key, renewed.key)
    assert count_days(ends.look()["cert"]) == 90


def test_nodes_share_a_trouble_from_three_weeks_before_the_end():
    days = {1: 21, 2: 20, 3: 19, 4: 8, 5: -1}
    ends = {node: FirstEnd((30 + left) * DAY, "cacert" if node == 4 else "tls-cert") for node, left in days.items()}
    assert [(str(each.kind.severity), each.words) for each in find_expiries(ends | {6: FirstEnd()}, 30 * DAY)] == [
        ("critical", "certificate expired: tls-cert of n5, at 1970-01-30T00:00:00Z"),
        ("warning", "certificate expires: cacert of n4, at 1970-02-08T00:00:00Z"),
        ("warning", "certificate expires: tls-cert of n2, n3, first at 1970-02-19T00:00:00Z"),
    ]


@pytest.mark.long
def test_a_certificate_that_expires_tomorrow_degrades_the_cluster_until_it_is_renewed(
    etcd_cluster_factory, cli, tmp_path
):
    authority = Authority()

    def issue(name, days):
        return write(tmp_path / name, authority.server(days=days), authority.pem)

    def as_client(files):
        return {"cacert": str(files.client_ca), "cert": str(files.cert), "key": str(files.key)}

    def judge(*troubles):
        env = {f"ETCDMETA_{name.upper()}": value for name, value in (as_client(own) | {"endpoints": url}).items()}
        found = [
            cli(*line.split(), env=env) for line in ("health --any-version", "shard status", "check --any-version")
        ]
        for trouble in troubles:
            assert f"certificate expires: {trouble}, at " in " ".join(found[0].out.split())
        return [each.code for each in found]

    def wait_for_report(setting, days):
        def is_reported(snapshot):
            record = snapshot.liveness(agent.node_id)
            return record and (record.certificate_setting, count_days(record.certificate_end)) == (setting, days)

        store.wait_for(is_reported, TIMEOUT)

    of_etcd, own = issue("etcd", 90), issue("own", 90)
    etcd = etcd_cluster_factory(1, tls=TlsFiles(of_etcd.client_ca, of_etcd.cert, of_etcd.key))
    url = f"https://{etcd.endpoints[0]}"
    settings = {"host": "127.0.0.1:8088", "listen": "127.0.0.1:0", "data_dir": tmp_path / "agent", "ttl": TIMEOUT}
    config = AgentConfig(endpoints=(url,), tls=issue("served", 1), **as_client(issue("client", 2)), **settings)
    with MetaStore.open(url, timeout=TIMEOUT, **as_client(of_etcd)) as store:
        store.init_cluster()
        with Agent(config, times=AgentTimes(problem_look=0.05)) as agent:
            wait_for_report("tls-cert", 1)
            assert judge("tls-cert of n1") == [10, 10, 1]
            issue("served", 80)
            wait_for_report("cert", 2)
            issue("client", 90)
            wait_for_report("tls-cert", 80)
            assert judge() == [0, 0, 0]
            issue("own", 1)
            assert judge("cert of this client") == [10, 0, 1]


@pytest.mark.long
def test_a_node_with_shards_reports_its_certificate(etcd_cluster, etcd_prefix, tmp_path):
    with ServerRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as rig:
        (server,) = rig.start_servers(1)
        record = rig.store.wait_for(lambda now: now.liveness(server.node_id))
        assert (record.certificate_setting, count_days(record.certificate_end)) == ("tls-cert", 90)
