"""duckdb.md works as it is printed. test_storage.py and tests/nodetest check its storage further."""

import threading
import time
from contextlib import suppress
from urllib.request import urlopen

import pytest

from etcdmeta.commands.job import ResumeJob
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.errors import NotAcknowledged, PointsRefused, Unavailable
from etcdmeta.model.durations import DAY, HOUR, MINUTE
from etcdmeta.node import DataPoint, JobRun, restore_points, save_points
from etcdmeta.records import keys
from tests.docs.pages import DUCKDB_PAGE, ROOT, load_program
from tests.docs.walkthrough import TUTORIAL, read_section
from tests.rigs.nodes import NOW, shared_rig
from tests.rigs.waiting import TIMEOUT, wait_until

pytestmark = pytest.mark.long
shares_nodes = pytest.mark.xdist_group("duckdb-nodes")
SPELLINGS = {
    "integer": ["0i", "-12i", "1u"],
    "float": ["4", "-1.50", ".5", "1.E-3"],
    "boolean": ["t", "FALSE"],
    "string": ['""', '"1i"', '"two\nlines"', "nan"],
}


@pytest.mark.timeout(900)
@pytest.mark.soak
def test_the_page_builds_a_database(follow):
    """In CI, the tests below and tests/nodetest run this program."""
    steps = read_section(DUCKDB_PAGE, "# A database on DuckDB", "## Limits of this example")
    assert steps[-1].text.startswith("etcdmeta node test ")
    follow([*read_section(TUTORIAL, "## Install", "## Start etcd"), *steps])


@pytest.fixture(scope="module")
def program():
    return load_program(DUCKDB_PAGE)


@pytest.fixture(scope="module")
def rig(program, etcd_cluster, tmp_path_factory):
    with shared_rig(etcd_cluster, tmp_path_factory, page_rows=2000) as rig:
        rig.start_nodes(2, storage=program["MyStorage"], check_write=program["check_types"])
        yield rig


@pytest.fixture
def node(rig):
    return rig.nodes[0]


def write(node, database, *fields_of_points, start=NOW, step=1):
    points = [DataPoint(start + at * step, "cpu", {"host": "a"}, fields) for at, fields in enumerate(fields_of_points)]
    node.write(database, points, timeout=TIMEOUT)


def read_values(node, database, policy=""):
    return [row.value for row in node.read(database, policy=policy)]


def read_record(store, name, database):
    return store.read_consistent().record(name, database).value


# --- Types


@shares_nodes
def test_the_first_write_fixes_a_type_and_a_refused_one_fixes_none(rig, node):
    database = rig.create_database(1)
    many = {f'é/"{number:017}': "integer" for number in range(1500)}
    write(node, database, dict.fromkeys(many, "1i"), *({kind: text} for kind in SPELLINGS for text in SPELLINGS[kind]))
    wrong = [{kind: SPELLINGS[other][0]} for kind in SPELLINGS for other in SPELLINGS if other != kind]
    for fields in [*wrong, {"a": "1i"}, {"x" * 101: "1"}, {"mean_x": "1i"}]:
        with pytest.raises(PointsRefused):
            write(rig.nodes[1], database, {"a": "1"}, fields, start=NOW + MINUTE)
    assert read_record(rig.store, "types", database) == many | {kind: kind for kind in SPELLINGS}
    assert not list(node.read(database, NOW + MINUTE))


@shares_nodes
def test_of_two_nodes_that_race_with_different_types_exactly_one_wins(rig, monkeypatch):
    database, both_have_read = rig.create_database(2), threading.Barrier(2, timeout=TIMEOUT)

    def race(node, value):
        def execute_together(*arguments, **options):
            patch.undo()
            both_have_read.wait()
            return node.store.execute(*arguments, **options)

        with monkeypatch.context() as patch, suppress(PointsRefused):
            patch.setattr(node.store, "execute", execute_together)
            write(node, database, {"x": value}, start=NOW + node.node_id)
            return value

    (winner,) = filter(None, rig.background.map(race, rig.nodes, ["4", "t"]))
    assert winner in SPELLINGS[read_record(rig.store, "types", database)["x"]]
    assert read_values(rig.nodes[0], database) == [winner]


@shares_nodes
def test_only_known_fields_need_no_etcd(rig, node, monkeypatch):
    def fail(*_):
        raise Unavailable("etcd is away")

    database = rig.create_database(1)
    write(node, database, {"x": "1"})
    monkeypatch.setattr(node.store, "read_consistent", fail)
    write(node, database, {"x": "2"})
    for fields in ({"y": "1"}, {"x": "t"}):
        with pytest.raises(NotAcknowledged, match="etcd is away"):
            write(node, database, fields)


@shares_nodes
def test_a_shard_with_mixed_types_heals_and_can_be_restored(rig, node, program, tmp_path):
    shard, values = rig.create_shard(replicas=2), ["1", '"warm"', "3i", "t", "nan"]
    for at, value in enumerate(values):
        node.store.set_record("types", {}, database=shard.database)  # as after a restore of older metadata
        write(node, shard.database, {"x": value}, start=NOW + at)
    file = node.storage.folder / f"{shard.id}.db"
    file.unlink()
    assert read_values(node, shard.database) == values
    wait_until(file.exists)
    shard.wait_until_all_serve()
    rig.store.remove_owner(shard.id, rig.nodes[1].node_id, force=True, reason="only the healed copy shall answer")
    assert program["combine"](node.query(shard.database, b"mean")) == {"cpu,host=a": 2.0}

    restored = rig.create_database(1)
    save_points(node.read_columns(shard.database), tmp_path / "backup")
    with pytest.raises(PointsRefused, match="0 rows stored: 'x' cannot be"):
        restore_points(node, restored, tmp_path / "backup")
    rig.do(f"""record set types '{{"x": "any"}}' --db {restored}""")
    restore_points(node, restored, tmp_path / "backup")
    assert read_values(node, restored) == values


# --- Means


@pytest.mark.soak
@shares_nodes
def test_the_job_catches_up_in_steps_beside_a_database_that_fails(rig, node, program):
    def run_job(now):
        run = JobRun(node=node, fence=node.fence(), version=node.now(), now=now, stopping=threading.Event())
        with pytest.raises(ExceptionGroup, match=r"'broken'.*does not fit Progress"):
            program["keep_means"](run)
        return node.store.latest().record("progress", "old")

    for database in ("broken", "old"):
        node.store.create_database(database)
        node.store.create_policy(database, "minutes", duration="INF", replicas=1)
    node.store.set_record("progress", "nonsense", database="broken")
    write(node, "old", *({"x": f"{number}i", "sky": '"clear"'} for number in range(7)), step=2 * HOUR)
    means, last = [f"{number}.0" for number in range(7)], NOW + 12 * HOUR

    run_job(last + MINUTE)
    assert read_values(node, "old", "minutes") == means[:6]
    progress = run_job(last + MINUTE)
    assert read_values(node, "old", "minutes") == means
    assert run_job(last + 4 * MINUTE) == progress
    assert run_job(last + DAY) == run_job(last + 2 * DAY)


def expire_lease(store, node):
    """Does what etcd would do after the node's time to live, which is long because the machine may be busy."""
    deadline = time.monotonic() + TIMEOUT
    (liveness,) = store.strategy.read(store.keyspace.absolute(keys.liveness(node.id)), deadline=deadline).kvs
    store.strategy.revoke_lease(liveness.lease, deadline=deadline)


def wait_for_output(nodes, text):
    """Returns the node that has printed the text."""
    wait_until(lambda: any(text in node.output() for node in nodes), lambda: [node.output() for node in nodes])
    return next(node for node in nodes if text in node.output())


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_every_mean_is_right_after_one_leader_is_killed_and_the_next_is_paused(
    etcd_cluster, etcd_prefix, etcd_store, tmp_path, monkeypatch
):
    def set_minute(minute):
        """Returns how the report of a run at that time begins."""
        (tmp_path / "next").write_text(str(NOW + minute * MINUTE))
        (tmp_path / "next").replace(tmp_path / "now")
        return f"ran at {NOW + minute * MINUTE}: "

    def send(node, values_by_minute):
        lines = [f"air x={value}i {NOW + minute * MINUTE + value}" for minute, value in values_by_minute.items()]
        urlopen(f"http://{node.host}/write?db=weather", "\n".join(lines).encode(), TIMEOUT).close()

    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    set_minute(0)
    with reference_nodes(3, tmp_path, program=["-m", "tests.docs.duckdb_node"]) as nodes:
        options = ["--endpoints", ",".join(etcd_cluster.endpoints), "--cluster", etcd_prefix, "--ttl", "60s"]
        for node in nodes:
            node.start(*options, wait=False)
        for node in nodes:
            node.wait_until_ready()
        etcd_store.create_database("weather", replicas=3)
        etcd_store.create_policy("weather", "minutes", duration="INF", replicas=3)
        send(nodes[0], {0: 1, 9: 10})
        killed = wait_for_output(nodes, set_minute(13) + "[]")
        killed.kill()

        others = [node for node in nodes if node is not killed]
        send(others[0], {9: 20, 12: 100})
        stale_run = set_minute(16)
        (tmp_path / "pause").touch()
        expire_lease(etcd_store, killed)
        paused = wait_for_output(others, "pausing")
        expire_lease(etcd_store, paused)
        etcd_store.execute(ResumeJob(name="means"))  # After two runs that never ended, the third node would wait.

        (third,) = (node for node in others if node is not paused)
        send(third, {12: 201, 15: 7})
        # These minutes become final, so no later run could mend what the paused node does to them.
        wait_for_output([third], set_minute(30) + "[]")
        progress = etcd_store.read_consistent().record("progress", "weather")
        assert progress.value == {"final_before": NOW + 20 * MINUTE}

        paused.resume()
        wait_for_output([paused], stale_run)
        assert stale_run + "['Fenced']" in paused.output()  # So it has written its means.
        assert etcd_store.read_consistent().record("progress", "weather") == progress
        means = {0: 1.0, 9: 15.0, 12: 150.5, 15: 7.0}
        expected = [f"air mean_x={mean} {NOW + minute * MINUTE}" for minute, mean in means.items()]
        for node in others:
            with urlopen(f"http://{node.host}/read?db=weather&rp=minutes", timeout=TIMEOUT) as answer:
                assert answer.read().decode().splitlines() == expected
