"""A drain by whole files, as the production guide deploys it: with mutual TLS and etcd's authentication."""

import re
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import product
from urllib.parse import urlencode

import pytest

from etcdmeta import admin
from etcdmeta.demo.census import count_points
from etcdmeta.demo.shard_files import find_shard_paths, read_shard_file
from etcdmeta.model.durations import HOUR
from tests.docs.pages import ROOT
from tests.reference.guide import SECONDS, ask, install_site
from tests.reference.pausing_node import HOLD, LAUNCHER, PAUSED
from tests.reference.test_secured import QUERY, READ, SecuredWriter, create_database
from tests.store.worlds import wait_until

DOOMED = ("before", "at_first_kill", "at_second_kill")


@pytest.mark.long
def test_a_drain_survives_writes_deletions_and_a_kill_of_each_side(tmp_path, etcd_cluster_factory):
    with install_site(tmp_path, etcd_cluster_factory, 3) as site, ThreadPoolExecutor(2) as background:
        machines = site.machines
        client, hosts = machines[0].as_client(), [machine.node.host for machine in machines]

        def start(*some):
            for machine in some:
                machine.start(PYTHONPATH=str(ROOT))
            for machine in some:
                machine.node.wait_until_ready()

        def make_writer(name, **options):
            return SecuredWriter(client, hosts, "weather", tmp_path / f"{name}.points", ages=ages, **options)

        def delete(name, machine):
            path = f"{QUERY}&{urlencode({'q': f'DELETE FROM {name}'})}"

            def is_deleted():
                answer = ask(client, machine.node.host, path, "")
                return answer.status == 200 and '"error"' not in answer.text

            wait_until(is_deleted, f"{name} is deleted", SECONDS)

        def wait_for_paused_source():
            wait_until(lambda: any(tmp_path.glob(f"*/{PAUSED}")), "a source has sent some files", SECONDS)
            return next(machine for machine in machines if (machine.etc / PAUSED).exists())

        for machine in machines:
            machine.launcher = LAUNCHER
            machine.configure({"ttl": "3s"})
            (machine.etc / HOLD).touch()
        start(*machines)
        create_database(site)
        with site.open_store() as store:
            store.alter_policy("weather", "autogen", replicas=2)  # One machine must be free for the drain.
            group = store.create_shard_group("weather", "", time.time_ns())
        # The points fall into several windows, so that a repeated copy gets further files.
        ages = [time.time_ns() - group.start - hour * HOUR for hour in range(1, 7)]
        writers = [make_writer(name, batch=100) for name in ("old", *DOOMED)]
        for age, each in product(ages, 2 * writers):
            wait_until(partial(each.write, age), "a batch is acknowledged", SECONDS)
        delete("before", machines[0])

        with site.open_store() as store, make_writer("new") as writer:
            (shard,) = group.shards
            drained = shard.owners[0].node_id
            (target,) = [machine for machine in machines if shard.owner(machine.node.id) is None]
            site.operate(f"etcdmeta node drain n{drained} --detach --yes")
            source = wait_for_paused_source()
            (third,) = set(machines) - {source, target}
            deletions = [background.submit(delete, "at_first_kill", third)]
            writer.wait_for_more(30)
            target.node.kill()
            # The source ends that export as soon as it goes on. The next one pauses again.
            (source.etc / HOLD).unlink()
            deletions[0].result(SECONDS)
            (source.etc / HOLD).touch()
            (source.etc / PAUSED).unlink()
            start(target)

            source = wait_for_paused_source()
            (third,) = set(machines) - {source, target}
            deletions.append(background.submit(delete, "at_second_kill", third))
            writer.wait_for_more(30)
            source.node.kill()
            for machine in machines:
                (machine.etc / HOLD).unlink()
            start(source)
            deletions[1].result(SECONDS)
            store.wait_for(lambda now: not list(now.shards_of(drained)), SECONDS)
            store.wait_for(lambda now: all(owner.serves for owner in now.shard(shard.id).owners), SECONDS)
            writer.wait_for_more(30)

        with site.open_store() as store:
            # A former owner pushes, too, and must bring nothing back.
            assert admin.verify_shards(store, timeout=SECONDS).is_complete
            folders = {machine.node.id: machine.node.shards for machine in machines}
            census = count_points(store, "weather", [writers[0].log, writer.log], folders)
        assert census.is_complete, str(census)
        assert re.search(r"has got [1-9].* in whole files", target.node.log.read_text())
        for machine in machines:
            lines = ask(client, machine.node.host, READ).text.splitlines()
            assert {line.partition(",")[0] for line in lines} - {"air"} == {"old", "new"}
        stored = read_shard_file(find_shard_paths(target.node.shards)[shard.id])
        assert not [line for line in stored if line.startswith(DOOMED)]
