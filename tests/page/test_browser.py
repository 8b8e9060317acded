"""The status page in a real Chromium. No test reloads the page."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

import pytest

from etcdmeta import admin
from etcdmeta.agent import Agent
from etcdmeta.agent.times import AgentTimes
from etcdmeta.commands.damage import ReportDamage
from etcdmeta.commands.replication import MarkMissedWrites, SetGateUse
from etcdmeta.copies.copying import Copying, CopyJob
from etcdmeta.copies.times import CopyTimes
from etcdmeta.embedded import Cluster
from etcdmeta.model.entities import CopyProgress, NodeLoad, NodeProblem, StorageProblemKind
from etcdmeta.model.times import format_time
from etcdmeta.store import MetaStore
from etcdmeta.store.operations import ACTING_FOR
from etcdmeta.testing.proxy import Proxy
from tests.agent.disks import Disk
from tests.docs.pages import CommandLine
from tests.page.viewers import SECONDS, Page, create_groups, request, run
from tests.report.reported_sizes import report_sizes
from tests.rigs.transfers import DirectoryTransfer

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("chromium")]

Serve = Callable[..., Agent]
Nodes = dict[int, Agent]


def test_a_node_dies(page: Page, serve: Serve, nodes: Nodes, etcd_store: MetaStore) -> None:
    page.open(serve())
    page.wait_for("#verdict", "OK 12 shards on 4 nodes")
    page.wait_for("#history", "created shard group 6")
    page.check_layout("healthy")

    nodes[3].stop(SECONDS)
    page.wait_for("#verdict", "DEGRADED node down: n3 · 6 shards degraded")
    page.wait_for("#n3", "down")
    page.wait_for("#advice", "start its agent")
    assert page.browser.title.startswith("DEGRADED")
    admin.start_maintenance(etcd_store, 3, reason="firmware")
    page.wait_for("#n3", "in maintenance until")
    page.wait_for("#n3", "firmware")
    page.check_layout("down")

    page.browser.set_permissions("clipboard-read", "granted")
    page.find("#advice li:last-child button").click()
    copied = page.script("return navigator.clipboard.readText()")
    assert copied.startswith("etcdmeta --endpoints ")
    assert "1 of its 2 owners serves it" in CommandLine({"PAGER": "cat"}).run(copied)

    page.click_on_colour("red")
    page.wait_for("#story", "n3 db-3:8088: active, node down")
    page.wait_for("#story", "added, active")
    page.check_layout("story")
    nodes[2].stop(SECONDS)
    nodes[4].stop(SECONDS)
    page.wait_for("#story h2", "unavailable")

    page.close_story()
    page.find("#shard-id").send_keys("99\n")
    page.wait_for("#story p", "shard 99")


def test_the_map_shows_proportions_and_can_be_narrowed(page, serve, nodes, etcd_store):
    create_groups(etcd_store, "logs", 60)
    nodes[3].stop(SECONDS)
    page.open(serve())
    page.wait_for("#map", "66 of 132 ok")
    for row, colour in (("logs.autogen", "calm"), ("logs.autogen", "amber"), ("n1", "calm"), ("n3", "red")):
        assert page.share_of_colour(row, colour) == pytest.approx(0.5, abs=0.15), row
    page.check_layout("proportions")
    page.find('#map [value="metrics.autogen"]').click()
    page.wait_for("#scope", "Only the 12 shards of metrics.autogen")
    page.wait_for("#dates small", format_time(etcd_store.snapshot().group(1).start)[:10])
    page.find('#map [value="n3"]').click()
    page.wait_for("#map", "0 of 6 ok")
    page.find("#scope button").click()
    page.wait_for("#map", "66 of 132 ok")


def test_a_shard_covers_its_whole_time_span(page, serve, etcd_store):
    etcd_store.add_node("db-1:8088")
    for database, duration, times in (
        ("week", "7d", [(5, 0)]),  # from Monday the 5th; this is shard 1
        ("cut", "7d", [(5, 0)]),
        ("void", "7d", [(5, 0)]),
        ("day", "1d", [(8, 0), (20, 0)]),
        ("hour", "1h", [(8, 10)]),
    ):
        etcd_store.create_database(database, group_duration=duration)
        for day, hour in times:
            etcd_store.create_shard_group(database, "", datetime(2026, 1, day, hour, tzinfo=UTC))
    etcd_store.truncate_shard_groups(datetime(2026, 1, 7, tzinfo=UTC), database="cut", force=True)
    etcd_store.truncate_shard_groups(datetime(2026, 1, 5, tzinfo=UTC), database="void", force=True)
    page.open(serve())
    page.wait_for("#map", "6 of 6 ok")
    # The cells begin on the 5th (twice), the 7th, the 8th at 0, 10 and 11 o'clock, the 9th, and the 20th.
    for row, cells in (("week", 7), ("cut", 2), ("void", 1), ("day", 4), ("hour", 1)):
        assert page.share_of_colour(f"{row}.autogen", "calm") == pytest.approx(cells / 8, abs=0.02), row
    page.find('#map [value="week.autogen"] + canvas').click()  # in its middle
    page.wait_for("#story h2", "Shard 1 ")


def test_a_node_reports_problems(page, serve, etcd_store, tmp_path):
    agent = serve(data_dir=tmp_path, host="db-1:8088", ttl=SECONDS, times=AgentTimes(problem_look=0.05))
    etcd_store.add_node("db-2:8088")
    create_groups(etcd_store, "metrics", 1)
    problems = [
        NodeProblem(kind="unreachable", detail="db-2:8088 (the name cannot be resolved)", node_ids=(2,)),
        NodeProblem(kind="writes-fail", detail="<b>no owner</b> answers", database_ids=(1,), fails_clients=True),
    ]
    agent._problems.add_source(problems.copy)
    page.open(agent)
    page.wait_for("#verdict", "n1 cannot reach n2 at db-2:8088")
    page.wait_for("#n1[data-state=failed]", "writes keep failing on n1 (database metrics): <b>no owner</b> answers")
    page.wait_for("#advice", "either end may be at fault")
    page.check_layout("problems")
    problems.clear()
    page.wait_for("#verdict", "OK")


def test_the_card_of_an_unreachable_node(page, serve, etcd_store, tmp_path):
    times = AgentTimes(problem_look=0.05)
    first, second, third = (
        serve(data_dir=tmp_path / name, host=f"{name}:8088", ttl=SECONDS, times=times) for name in ("a", "b", "c")
    )
    create_groups(etcd_store, "metrics", 1)
    problems = [NodeProblem(kind="unreachable", detail="b:8088 (it is silent)", node_ids=(second.node_id,))]
    first._problems.add_source(problems.copy)
    page.open(first)
    page.wait_for("#n2[data-state=live]", "n1 cannot reach it")
    third._problems.add_source(problems.copy)
    page.wait_for("#n2[data-state=failed]", "unreachable n1, n3 cannot reach it")
    page.wait_for("#verdict", "unreachable: n2")
    page.wait_for("#advice", "Check its firewall")
    problems.clear()
    page.wait_for("#verdict", "OK")


def test_sizes_rates_and_damage(page, serve, etcd_store, tmp_path, monkeypatch):
    load = NodeLoad(points_written_per_second=12_400, refused_fraction=0.875, refused_database_ids=(1, 999))
    monkeypatch.setattr(Agent, "_measure_load", lambda _: load)
    agent = serve(data_dir=tmp_path, host="db-1:8088", ttl=SECONDS)
    etcd_store.add_node("db-2:8088")
    for database in ("logs", "metrics"):
        create_groups(etcd_store, database, 1)
    page.open(agent)
    page.wait_for("#n1[data-state=busy]", "12,400 points/s written")
    page.wait_for("#verdict", "busy: n1 refuses 87 % of writes, chiefly to database logs:")

    report_sizes(etcd_store, 2, {2: 3 * 2**30})
    page.wait_for("#n2", "≥3.0\xa0GiB")
    page.wait_for("#n1", "size unknown")
    page.wait_for("#largest", "2 metrics.autogen")
    page.wait_for("#databases tr:nth-child(2)", "metrics\t3.0\xa0GiB\t≥3.0\xa0GiB")
    page.check_layout("sizes")
    page.find("#sort-databases").click()
    page.wait_for("#databases tr:nth-child(2)", "logs\t?\t?")
    page.script("scrollTo(0, 0)")
    page.find("#sort-nodes").click()
    page.wait_for("#nodes li", "n2")

    etcd_store.fail_owner(1, 2, "disk lost")
    etcd_store.execute(ReportDamage(shard_id=1, node_id=1, reason="its file is empty"))
    page.wait_for("#n1[data-state=damaged]", "1 shard damaged")
    page.wait_for("#advice", "1 damaged copy on n1")


def test_etcd_loses_its_majority(page, serve, etcd_cluster_factory, monkeypatch):
    monkeypatch.setattr("etcdmeta.page.server.MEMBERS_SECONDS", 0.1)
    monkeypatch.setattr("etcdmeta.page.server.REFRESH_SECONDS", 0.1)
    etcd = etcd_cluster_factory(2)
    agent = serve(endpoints=tuple(etcd.endpoints))
    agent.store.add_node("db-1:8088")
    create_groups(agent.store, "metrics", 1)
    page.open(agent)
    page.wait_for("#members", "leader")
    page.wait_for("#member-counts", "2 of 2 members answer")
    monkeypatch.setattr("etcdmeta.page.documents.MAX_CACHE_AGE_SECONDS", 0)
    etcd.kill(1)
    page.wait_for("#verdict", "UNAVAILABLE etcd has no majority")
    page.wait_for("#shard-counts", "unknown")
    page.wait_for("#facts", "last known degraded")
    page.wait_for("#advice", f"Start etcd at {etcd.endpoints[1]}")
    page.check_layout("minority")
    agent.stop(SECONDS)


def test_a_disk_fills(page, serve, etcd_store, tmp_path, monkeypatch):
    monkeypatch.setenv("ETCDMETA_DISK_REPORT", "on")
    disk = Disk(tmp_path / "shards", monkeypatch)
    disk.used = 0
    disk.write("all shards", 500)
    agent = serve(
        data_dir=tmp_path / "db-1",
        host="db-1:8088",
        ttl=SECONDS,
        disk=disk.folder,
        weight=2.5,
        times=AgentTimes(look=0.02),
    )
    serve(data_dir=tmp_path / "db-2", host="db-2:8088", ttl=SECONDS)
    etcd_store.create_database("metrics", replicas=1)
    for week in range(6):
        etcd_store.create_shard_group("metrics", "autogen", week * 7 * 86_400 * 10**9)
    page.open(agent)
    page.wait_for("#n1", "weight 2.5")
    page.wait_for("#n2", "disk unknown")
    disk.used = 870
    page.wait_for("#n1", "above the low watermark")
    page.wait_for("#advice", "Nothing to do")
    disk.used = 925
    page.wait_for("#n1", "disk 93")
    page.wait_for("#verdict", "disk above the high watermark: n1 (93 %)")
    page.wait_for("#advice", "plan rebalance")
    page.wait_for("#advice", "cluster delete-files 1")
    page.check_layout("disks")
    disk.used = 500
    page.wait_for("#advice", "Nothing to do")


@pytest.mark.soak
def test_database_down_and_catching_up(page: Page, serve: Serve, etcd_store: MetaStore, tmp_path: Path) -> None:
    is_up = False
    etcd_store.add_node("db-1:8088")
    etcd_store.add_node("db-2:8088")
    create_groups(etcd_store, "metrics", 1)
    page.open(serve(data_dir=tmp_path, host="db-2:8088", ttl=SECONDS, database_check=lambda: is_up))
    etcd_store.execute(SetGateUse(node_id=2, uses_gate=True))
    etcd_store.execute(MarkMissedWrites(node_id=2, marks=((1, 0, 1),), reason="no answer"))
    page.wait_for("#verdict", "database down: n2")
    page.wait_for("#n2", "database down: the check returned False")
    page.wait_for("#advice", "start the database")
    is_up = True
    page.wait_for("#verdict", "catching up")
    page.wait_for("#legend", "catching up")
    page.wait_for("#advice", "no operator is needed")


@pytest.mark.soak
def test_a_full_disk(page: Page, serve: Serve, etcd_store: MetaStore, tmp_path: Path) -> None:
    agent = serve(data_dir=tmp_path, host="db-1:8088", ttl=SECONDS)
    create_groups(etcd_store, "metrics", 1)
    page.open(agent)
    agent.report_storage_problem(StorageProblemKind.FULL, "no space left")
    page.wait_for("#verdict", "disk full: n1")
    page.wait_for("#n1", "no space left")
    page.wait_for("#advice", "Free space there")


def test_a_copy_progresses(page: Page, serve: Serve, etcd_store: MetaStore, nodes: Nodes, tmp_path: Path) -> None:
    class Transfer(DirectoryTransfer):
        async def copy(self, job: CopyJob) -> None:
            while percent < 100:
                await job.report(percent, 100)
                await asyncio.sleep(0.1)

    percent, agent = 29, serve(services=("plans",))
    report_sizes(etcd_store, 4, dict.fromkeys(range(1, 13), 100))
    page.open(agent)
    copying = Copying(etcd_store, 2, Transfer(tmp_path, lambda _: tmp_path), times=CopyTimes(progress=0.1))
    copying.start()
    try:
        run(agent, "etcdmeta node drain n4 --yes --detach")
        page.wait_for("#n2", "29\xa0%")
        page.wait_for("#plans", "0 of 6 moves done")
        page.wait_for("#plans", "58\xa0B of 600\xa0B")
        percent = 80
        page.wait_for("#n2", "80\xa0%")
        page.check_layout("copying")
        percent = 100
        page.wait_for("#n4", "0 shards")
        page.wait_for("#plans", "No plan is running")

        # No plan makes this copy, because a plan would choose another target.
        percent, lack = 0, {"missing_bytes": 2048}
        shard = next(shard for _, shard, _ in etcd_store.snapshot().shards_of(1))
        etcd_store.fail_owner(shard.id, 2, "disk lost")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("etcdmeta.copies.copy_progress.CopyProgress", lambda **fields: CopyProgress(**fields | lack))
            etcd_store.begin_copy(shard.id, 1, 2)
            page.wait_for("#n2", "waits for 2.0\xa0KiB of free space")
    finally:
        copying.stop(SECONDS)


@pytest.mark.soak
def test_one_bad_shard_among_10_000_is_seen(
    page: Page, serve: Serve, etcd_store: MetaStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("etcdmeta.model.health.JOINING_TIMEOUT", 0)  # so that a new node can be down
    for number in range(1, 51):
        etcd_store.add_node(f"db-{number}:8088", {"zone": "abc"[number % 3]})
    for database in ("events", "logs", "metrics", "traces"):
        create_groups(etcd_store, database, 100)
    shard = list(etcd_store.snapshot().groups())[250].shards[7]
    etcd_store.fail_owner(shard.id, shard.owners[0].node_id, "disk full")
    nodes = {n: serve(data_dir=tmp_path / f"db-{n}", host=f"db-{n}:8088", ttl=SECONDS) for n in (2, 3)}
    agent = serve()

    # Processor time of the page's thread, which does not depend on how busy the machine is.
    page.browser.execute_cdp_cmd("Performance.enable", {"timeDomain": "threadTicks"})
    page.open(agent)
    page.wait_for("#verdict", "DEGRADED 1 shard with a failed copy")
    page.wait_for("#map", "9,999 of 10,000 ok")
    metrics = page.browser.execute_cdp_cmd("Performance.getMetrics", {})["metrics"]
    seconds = next(metric["value"] for metric in metrics if metric["name"] == "TaskDuration")
    print(f"rendered in {seconds:.2f} s")
    assert 0 < seconds < 1

    page.click_on_colour("red")
    page.wait_for("#story h2", f"Shard {shard.id} degraded")
    page.close_story()

    nodes[2].stop(SECONDS)
    nodes[3].stop(SECONDS)
    page.wait_for("#verdict", "node down: n2, n3")
    page.check_layout("large")
    page.find("#scope button").click()
    assert page.script("return document.querySelectorAll('.of-node').length") == 50
    with request(agent, "/api/v1/summary") as response:
        size = len(response.read())
    print(f"the summary has {size} bytes")
    assert size < 50_000


def test_of_many_nodes_only_the_worst_get_a_card(page, serve, etcd_store):
    nodes = [etcd_store.add_node(f"db-{number}:8088", {"zone": "ab"[number % 2]}) for number in range(70)]
    etcd_store.drain_node(nodes[-1].id)
    page.open(serve())
    page.wait_for("#node-overview", "1 draining")
    assert page.find("#nodes .node").get_attribute("id") == f"n{nodes[-1].id}"
    count_cards = "return document.querySelectorAll('#nodes .node').length"
    assert page.script(count_cards) == 12
    page.check_layout("many-nodes")
    page.find("#all-nodes").click()
    assert page.script(count_cards) == len(etcd_store.snapshot().nodes())


def test_names_are_text(page: Page, serve: Serve, etcd_store: MetaStore) -> None:
    markup = "<img src=x onerror=alert(1)>" + "W" * 100
    for host in ("db-1:8088", "db-2:8088"):
        etcd_store.add_node(host)
    create_groups(etcd_store, "<script>", 1)
    before = ACTING_FOR.set("ann\u202e")
    try:
        etcd_store.fail_owner(1, 1, markup)
    finally:
        ACTING_FOR.reset(before)
    page.open(serve(), "/#shard=1")
    page.wait_for("#history", r"ann\u{202e}")
    for selector in ("#history", "#story"):
        page.wait_for(selector, "<script>")
        page.wait_for(selector, markup)
    assert page.script("return document.querySelectorAll('body script, img').length") == 0
    page.check_layout("names")


@pytest.mark.parametrize(("path", "login"), [("/", "ana:secret@"), ("/?u=ana&p=secret", "")])
def test_login(page: Page, serve: Serve, etcd_store: MetaStore, path: str, login: str) -> None:
    etcd_store.create_user("ana", "secret", admin=True)
    page.open(serve(), path, login)
    page.wait_for("#advice", "shards need a node")
    assert "secret" not in page.browser.page_source


def test_the_page_says_when_it_is_out_of_date(
    page: Page, serve: Serve, etcd_cluster: Cluster, etcd_store: MetaStore
) -> None:
    etcd_store.add_node("db-1:8088")
    with Proxy(etcd_cluster.endpoints[0]) as etcd:
        agent = serve(endpoints=(etcd.address,))
        with Proxy(f"127.0.0.1:{agent.metrics_port}") as network:
            page.browser.get(f"http://{network.address}/")
            page.wait_for("#verdict", "OK")

            etcd.cut()
            page.wait_for("#verdict", "OUT OF DATE the agent cannot follow etcd")
            page.wait_for("#advice", "health")
            page.check_layout("outdated")
            etcd.heal()

            network.pause()  # the connection stays open
            page.wait_for("#verdict", "OUT OF DATE the agent does not answer")
            network.heal()
            page.wait_for("#verdict", "OK")

            agent.stop()
            page.wait_for("#verdict", "OUT OF DATE")
            page.wait_for("#n1", "db-1:8088")
