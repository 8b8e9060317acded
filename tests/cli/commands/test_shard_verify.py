"""``etcdmeta shard verify``."""

from tests.rigs.parts import sharing_rig
from tests.store.worlds import etcd_world


def test_verify_says_what_was_missing_and_what_is_not_verified(etcd_cli, etcd_cluster, etcd_prefix, tmp_path):
    with sharing_rig(etcd_world(etcd_cluster, etcd_prefix), tmp_path) as cluster:
        _, different, lost = (cluster.create_shard(hours) for hours in range(3))
        one, two = cluster.start(verify_every=None)
        assert etcd_cli("shard", "verify").lines == ["verified 3 of 3 shards; the owners had the same rows"]

        for node in (one, two):
            cluster.store.fail_owner(lost, node.id, "lost", force=True)
        one.points[different] = set(range(900))
        result = etcd_cli("shard", "verify", terminal=True, env={"NO_COLOR": "1"})
        assert result.code == 8
        assert result.lines == [
            "SHARD  RESULT        MISSING                   PROBLEM",
            "    2  repaired      n2 lacked 900 rows of n1",
            "    3  not verified  ?                         no owner serves the shard",
            "verified 2 of 3 shards; sent 900 missing rows",
        ]
        assert "Next: `etcdmeta shard explain 3`" in result.messages

        two.points[different].add(-1)
        result = etcd_cli("shard", "verify", "2", "3", "-o", "json")
        missing = {"node": "1", "source": "2", "sentRows": 1, "withheldRows": 0, "sentTombstones": 0}
        assert result.items == [
            {"shard": "2", "verified": True, "missing": [missing], "problem": None, "healedNodes": []},
            {"shard": "3", "verified": False, "missing": [], "problem": "no owner serves the shard", "healedNodes": []},
        ]
        sent = {"sentRows": 1, "sentTombstones": 0}
        assert result.json["summary"] == {"complete": False, "verified": 1, "notVerified": 1, **sent}

        two.points[different].add(-2)
        result = etcd_cli("shard", "verify", "2", "-o", "csv")
        assert (result.code, result.lines) == (0, ["shard,verified,missing,problem,healedNodes", "2,true,n1:n2:1:0,,"])
        assert etcd_cli("shard", "verify", "9").code == 3
