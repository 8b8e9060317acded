"""`shard status`, `show`, `wait` and `set-status`."""

from __future__ import annotations

import json
import threading
from datetime import datetime

import pytest

from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.embedded import Cluster
from etcdmeta.store import MetaStore
from tests.cli.conftest import FORMATS, Cli, idle_steps, timing_out
from tests.cli.etcd_choice import mostly_in_process, on_real_etcd
from tests.cli.processes import Process
from tests.cli.stored_keys import read_keys
from tests.sizes import soak

pytestmark = mostly_in_process

NOW = "2026-11-23T12:00:00Z"


@pytest.fixture
def metrics(etcd_cli: Cli, store: MetaStore) -> Cli:
    return etcd_cli


@pytest.fixture
def owners(store: MetaStore) -> tuple[str, str, str]:
    """The ids of the two nodes that own the shard, and of the third node."""
    owning = [str(owner.node_id) for owner in store.snapshot().shard(1).owners]
    (spare,) = {"1", "2", "3"} - set(owning)
    return owning[0], owning[1], spare


@pytest.fixture
def environ_of(etcd_cluster: Cluster, etcd_prefix: str) -> dict[str, str]:
    return {"ETCDMETA_ENDPOINTS": ",".join(etcd_cluster.endpoints), "ETCDMETA_CLUSTER": etcd_prefix}


@pytest.fixture
def store(etcd_store: MetaStore) -> MetaStore:
    """A cluster with three nodes and one shard, which two of them own."""
    for host in ("a:8088", "b:8088", "c:8088"):
        etcd_store.add_node(host)
    etcd_store.create_database("metrics", replicas=2)
    etcd_store.create_shard_group("metrics", "autogen", datetime.fromisoformat(NOW))
    return etcd_store


def test_without_a_cluster(etcd_cli: Cli) -> None:
    assert etcd_cli("shard", "status").code == 3


@on_real_etcd
def test_ok(metrics: Cli) -> None:
    result = metrics("shard", "status")
    assert result.code == 0
    assert result.lines[0].startswith("OK         cluster ")
    assert "3 nodes · liveness not reported" in result.lines[0]
    assert result.lines[1] == "1 shard: 1 ok"
    assert metrics("shard", "status", "-o", "json").json["summary"]["verdict"] == "ok"


def test_exit_codes_of_verdicts(metrics: Cli, owners: tuple[str, str, str]) -> None:
    first, second, _ = owners
    result = metrics("shard", "set-status", "1", first, "failed", "--reason", "disk full", "--yes")
    assert result.code == 0
    assert "(generation " in result.out
    result = metrics("shard", "status")
    assert (result.code, result.lines[0].split()[0], result.lines[-1]) == (
        10,
        "DEGRADED",
        "Next: etcdmeta shard explain 1",
    )
    assert f"n{first}: failed (disk full)" in result.out
    assert metrics("shard", "set-status", "1", second, "failed", "--yes").code == 4  # the last one wants --force
    forced = ("--force", "--reason", "gone", "--yes")
    assert metrics("shard", "set-status", "1", second, "failed", *forced).code == 0
    assert metrics("shard", "status").code == 11
    assert metrics("shard", "status", "-o", "json").code == 11
    assert metrics("shard", "status", "--max-age", "1ns").code == 12


@on_real_etcd
def test_set_status_adds_an_owner_and_removes_another(metrics: Cli, owners: tuple[str, str, str]) -> None:
    first, _, spare = owners
    begun = metrics("shard", "set-status", "1", f"n{spare}", "copying", "--source", first, "-o", "json")
    assert begun.code == 0
    assert begun.items[0]["owners"][-1]["source"] == first
    copying = metrics("shard", "status", "--copying")
    assert copying.code == 0
    assert f"n{spare} copies from n{first}" in copying.out
    assert "Next: etcdmeta shard status --copying --watch" in copying.out
    assert metrics("shard", "set-status", "1", spare, "active").code == 0
    assert "surplus" in metrics("shard", "status").out
    assert metrics("shard", "status").code == 10
    assert metrics("shard", "set-status", "1", first, "leaving").code == 0
    result = metrics("shard", "status")
    assert (result.code, f"n{first} is leaving" in result.out) == (0, True)


def test_set_status_asks_before_an_owner_stops_serving(metrics: Cli, owners: tuple[str, str, str]) -> None:
    first, _, _ = owners
    arguments = ("shard", "set-status", "1", first, "failed", "--reason", "disk full")
    result = metrics(*arguments)
    assert result.code == 2
    assert "will no longer serve shard 1; 1 other owner will" in result.err
    assert metrics(*arguments, stdin="n\n", terminal=True).code == 130
    assert metrics("shard", "status").code == 0
    assert metrics(*arguments, stdin="y\n", terminal=True).code == 0
    again = metrics(*arguments)
    assert (again.code, "nothing changed" in again.out) == (0, True)


def test_dry_run_changes_nothing(metrics: Cli, store: MetaStore, owners: tuple[str, str, str]) -> None:
    before = read_keys(store)
    result = metrics("shard", "set-status", "1", owners[0], "failed", "--reason", "x", "--dry-run", "-o", "json")
    assert (result.code, result.json["kind"], result.items[0]["command"]) == (0, "PlanList", "set owner status")
    assert read_keys(store) == before


WRONG = [
    (("status", "--db", "nope"), 3),
    (("status", "--rp", "metrics.nope"), 3),
    (("status", "--group", "9"), 3),
    (("status", "9"), 3),
    (("status", "--shard", "x"), 2),
    (("status", "--node", "d:8088"), 3),
    (("status", "--state", "activ"), 2),
    (("status", "--health", "fine"), 2),
    (("status", "--at", "yesterday"), 2),
    (("status", "--watch", "-o", "csv"), 2),
    (("show", "9"), 3),
    (("show",), 2),
    (("wait", "9"), 3),
    (("set-status", "9", "1", "failed"), 3),
    (("set-status", "1", "9", "failed"), 3),
    (("set-status", "1", "1", "asleep"), 2),
    (("set-status", "1", "1", "copying"), 2),
]


@pytest.mark.long
def test_errors(metrics: Cli) -> None:
    for arguments, code in WRONG:
        result = metrics("shard", *arguments)
        assert (result.code, result.out) == (code, ""), arguments


@pytest.mark.long
@pytest.mark.parametrize("forms", FORMATS)
def test_every_format(metrics: Cli, forms: tuple[str, ...]) -> None:
    for kind in forms:
        for verb in (("status",), ("show", "1")):
            result = metrics("shard", *verb, "-o", kind)
            assert (result.code, bool(result.out)) == (0, True), (verb, kind)


def test_quiet_prints_only_the_table(metrics: Cli) -> None:
    result = metrics("shard", "status", "-q")
    assert result.lines[0].split()[:2] == ["SHARD", "DB.POLICY"]
    assert len(result.lines) == 2


@on_real_etcd
def test_wait(metrics: Cli, owners: tuple[str, str, str], store: MetaStore) -> None:
    first, _, spare = (int(node) for node in owners)
    assert metrics("shard", "wait", "1").out == "shard 1 is ok\n"
    store.begin_copy(1, first, spare)
    with timing_out():
        late = metrics("shard", "wait", "1", "--for", "active", "--timeout", "1m")
    assert late.code == 124
    assert f"n{spare} copies from n{first}" in late.err
    attempt = store.snapshot().shard(1).last_attempt
    waiting = threading.Thread(target=lambda: store.finish_copy(1, spare, attempt))
    waiting.start()
    result = metrics("shard", "wait", "1", "--for", "active", "--timeout", "30s")
    waiting.join()
    assert result.code == 0
    assert result.out.startswith("shard 1 is active on n")


def test_wait_for_a_deleted_shard(metrics: Cli) -> None:
    assert metrics("group", "delete", "1", "--yes").code == 0
    assert metrics("shard", "wait", "1").code == 3


@pytest.mark.long
@on_real_etcd
def test_watch_as_json_lines(environ_of: dict[str, str], owners: tuple[str, str, str], store: MetaStore) -> None:
    first, _, spare = (int(node) for node in owners)
    with Process("shard", "status", "--watch", "-o", "jsonl", env=environ_of) as watching:
        watching.read_until("present.*\n")
        store.create_user("somebody", "secret")  # does not affect shards
        store.begin_copy(1, first, spare)
        watching.read_until("changed.*\n")
        store.drop_database("metrics")
        watching.read_until("disappeared.*\n")
        assert watching.end() == 130
        lines = [json.loads(line) for line in watching.out.splitlines()]
    assert [line["action"] for line in lines] == ["present", "changed", "disappeared"]
    assert lines[1]["shard"]["owners"][-1]["status"] == "copying"
    assert lines[0]["generation"] + 2 == lines[1]["generation"]


def test_watch_as_json_lines_misses_nothing_while_it_is_not_reading(metrics: Cli) -> None:
    def create_and_drop(session: CliSession) -> None:
        session.store().create_database("brief", replicas=3)
        session.store().create_shard_group("brief", "autogen", datetime.fromisoformat(NOW))
        session.store().drop_database("brief")

    with idle_steps(create_and_drop):
        result = metrics("shard", "status", "--watch", "-o", "jsonl", "--timeout", "30m")
    actions = [json.loads(line)["action"] for line in result.lines]
    assert (result.code, actions) == (0, ["present", "appeared", "disappeared"])


@on_real_etcd
def test_watch_on_a_terminal(environ_of: dict[str, str], owners: tuple[str, str, str], store: MetaStore) -> None:
    first, _, spare = (int(node) for node in owners)
    with Process("shard", "status", "--watch", env=environ_of, terminal=(120, 30)) as watching:
        watching.read_until(r"\x1b\[\?1049h.*OK.*\x1b\[\?2026l")
        begun = len(watching.out)
        store.begin_copy(1, first, spare)
        watching.read_until(f"n{spare} copies from n{first}", since=begun)
        code = watching.end()
        assert "\x1b[2J" not in watching.out  # clearing the screen would flicker
        left = watching.out.index("\x1b[?25h\x1b[?1049l")
    assert code == 130
    assert f"n{spare} copies from n{first}" in watching.out[left:]  # the last screen stays visible


def test_watch_with_timeout(metrics: Cli) -> None:
    with timing_out():
        result = metrics("shard", "status", "--watch", "--timeout", "30m")
    assert (result.code, result.out[:3]) == (0, "OK ")


@pytest.mark.long
@on_real_etcd
def test_a_long_list_goes_through_the_pager(
    environ_of: dict[str, str], metrics: Cli, monkeypatch: pytest.MonkeyPatch
) -> None:
    pager = {"PAGER": "sed 's/^/paged: /'"}
    with Process("shard", "status", env={**environ_of, **pager}, terminal=(120, 4)) as paged:
        assert paged.end(signal_number=None) == 0
        assert "paged: OK" in paged.out.replace("\x1b[32m", "")
    monkeypatch.setenv("LINES", "50")
    short = metrics("shard", "status", env=pager, terminal=True)
    assert (short.code, "paged" in short.out, "● active" in short.out) == (0, False, True)


@pytest.mark.long
def test_no_color_and_ascii(metrics: Cli) -> None:
    def draw(*flags: str, **variables: str) -> str:
        env = {"PAGER": "", "LANG": "C.UTF-8", "TERM": "xterm", **variables}
        result = metrics("shard", "status", *flags, env=env, terminal=True)
        assert result.code == 0
        return result.out

    usual = draw()
    assert ("\x1b[" in usual, "● active" in usual) == (True, True)
    assert "\x1b[" not in draw(NO_COLOR="1")
    assert draw("--ascii").isascii()


@pytest.mark.long
@pytest.mark.parametrize(
    ("env", "marks"),
    [
        ({"LANG": "C.UTF-8"}, True),
        soak({"LANG": "", "LC_ALL": "C"}, False),
        ({"LANG": ""}, False),
        soak({"LANG": "", "PYTHONUTF8": "1"}, True),
    ],
)
@pytest.mark.usefixtures("unforked")  # Python chooses its encoding at its start.
@on_real_etcd
def test_marks_depend_on_the_locale(
    env: dict[str, str], marks: bool, environ_of: dict[str, str], owners: tuple[str, str, str]
) -> None:
    with Process("shard", "status", env={**environ_of, **env}, terminal=(120, 30)) as shown:
        assert shown.end(None) == 0
    assert ("●" in shown.out) is marks
    assert shown.out.isascii() is not marks
