"""A job on a node of today and on one of release 0.5.0. ``scripts/compat`` runs this."""

from dataclasses import replace

from etcdmeta import MetaStore
from etcdmeta.demo.nodes import reference_nodes
from tests.compat.job_node import JOB_PROGRAM
from tests.compat.versions import SECONDS, V0_5
from tests.store.worlds import wait_until


def test_a_pause_names_the_node_that_cannot_obey(new, check_out):
    old = replace(new, path=check_out(V0_5))
    options = "--endpoints", new.endpoints[0], "--cluster", new.cluster

    def wait_for_job(**expected):
        def is_reached():
            items = new.run("job list")[0].json["items"]
            return items and expected.items() <= items[0].items()

        wait_until(is_reached, f"the job has {expected}", SECONDS)

    with reference_nodes(2, new.directory) as (older, newer), MetaStore.open(new.endpoints, cluster=new.cluster):
        old.start_node(older, *options, program=JOB_PROGRAM)
        older.wait_until_ready()
        wait_for_job(name="means", state="unknown", leader="n1", failuresInARow=None)
        new.start_node(newer, *options, program=JOB_PROGRAM)
        newer.wait_until_ready()

        pause, health = new.run("job pause means", "health --any-version")
        assert "n1 runs an earlier release, which neither reports its jobs nor obeys a pause" in pause.err
        assert "n2" not in pause.err
        assert "the job means still runs on n1, whose earlier release cannot obey the pause" in health.json["warnings"]

        older.stop()
        wait_for_job(state="paused", leader="n2")
        old.start_node(older, *options, program=JOB_PROGRAM)
        older.wait_until_ready()

        def has_older_node_seen_the_leader():
            jobs = [job for agent in old.run("agent status")[0].json["items"] for job in agent["jobs"]]
            return [job["leads"] for job in jobs if job["leader"]] == [False, True]

        wait_until(has_older_node_seen_the_leader, "the upgraded node keeps the paused job", SECONDS)
        old.run("health --any-version", "backup paused.backup")
        assert "the job runs" not in newer.output() + older.output()

        new.run("job resume means")
        wait_until(lambda: "the job runs" in newer.output(), "the job runs again", SECONDS)
