"""With three machines and no number of copies given anywhere, any one of them can be lost for good."""

import shutil
from contextlib import ExitStack
from urllib.parse import urlencode

import pytest

from etcdmeta.demo.census import count_points, read_logs
from etcdmeta.demo.writer import Answer, Writer
from tests.reference.guide import SECONDS, ask, install_site
from tests.sizes import soak
from tests.store.worlds import wait_until


def has_three_copies(snapshot):
    return all(len(shard.intact_owners()) == 3 for group in snapshot.groups() for shard in group.shards)


@pytest.mark.long
@pytest.mark.parametrize("lost", [0, soak(1), soak(2)])
def test_one_of_three_machines_is_lost_for_good(tmp_path, etcd_cluster_factory, lost):
    """The first machine had the only copy of the early database, and runs the services."""
    with ExitStack() as stack:
        site = stack.enter_context(install_site(tmp_path, etcd_cluster_factory, 3, members=3))
        machines, client = site.machines, site.machines[0].as_client()
        nodes = [machine.node for machine in machines]
        survivors = [node for node in nodes if node is not nodes[lost]]
        writers = {}

        def create(database, through):
            site.operate(f"etcdmeta db create {database}")
            writer = writers[database] = Writer([node.host for node in through], database, tmp_path / f"{database}.log")
            writer.ask = lambda host, path, body: ask(client, host, path, body)
            wait_until(writer.write, f"{database} takes a write", SECONDS)

        def start(some):
            for machine in some:
                machine.start()
            for machine in some:
                machine.node.wait_until_ready()

        start(machines[:1])
        create("early", nodes[:1])
        start(machines[1:])
        create("late", nodes)
        store = stack.enter_context(site.open_store())
        store.wait_for(has_three_copies, SECONDS)

        with writers["early"], writers["late"]:
            for writer in writers.values():
                writer.hosts = [node.host for node in nodes]
                writer.wait_for_more(20)
            nodes[lost].kill()
            site.etcd.kill(lost)
            shutil.rmtree(machines[lost].etc / "state")
            for node in survivors:
                for writer in writers.values():
                    writer.hosts = [node.host]
                for writer in writers.values():
                    writer.wait_for_more(20)  # The first ten may have been on their way to another node.

        for node, (database, writer) in zip(survivors, writers.items(), strict=True):
            assert ask(client, node.host, f"/write?db={database}", "doomed v=1i").status == 204
            query = urlencode({"db": database, "q": "DELETE FROM doomed"})
            assert "error" not in (deleted := ask(client, node.host, f"/query?{query}", "")).text
            assert deleted.status == 200
            for reader in survivors:
                assert ask(client, reader.host, f"/read?db={database}&measurement=doomed") == Answer(200, "")
                read = ask(client, reader.host, f"/read?db={database}")
                assert read_logs([writer.log]).difference(read.text.splitlines()) == set(), read.status

        store.wait_for(lambda now: not now.is_live(nodes[lost].id), SECONDS)
        site.operate(f"etcdmeta node remove {nodes[lost].id} --yes")
        snapshot = store.read_consistent()
        assert snapshot.node(nodes[lost].id).state == "removed"
        for database, writer in writers.items():
            assert snapshot.policy(database).replicas == 2
            assert writer.write(), writer.last_error
            census = count_points(store, database, [writer.log], {node.id: node.shards for node in survivors})
            assert census.is_complete, str(census)
