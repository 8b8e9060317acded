"""The report on availability, for requests and faults that the tests make. No node runs."""

from contextlib import closing
from dataclasses import replace

from etcdmeta.commands.replication import Mark
from etcdmeta.replication.marks import commit_marks
from tests.points_campaign.availability import Availability, Fault, Request, format_availability
from tests.points_campaign.clients import DATABASE, ROUTER_ACTOR, Outcome, RouterClient


def write(router, outcome, began, ended):
    return Request(router, True, outcome, began, ended)


def test_a_request_counts_for_each_fault_that_it_meets():
    first, second = Availability(), Availability()
    first.faults = [Fault("overload", 10, 20), Fault("overload", 15, 18), Fault("hanging disk", 19, 30)]
    first.requests = [
        write("AsyncRouter", Outcome.OK, 1, 2),
        write("AsyncRouter", Outcome.BUSY, 9, 16),
        write("AsyncRouter", Outcome.ERROR, 19, 19.5),
        write("AsyncRouter", Outcome.NO_ANSWER, 31, 46),  # in the aftermath
        write("AsyncRouter", Outcome.NODE_DOWN, 3, 40),
        Request("Router", False, Outcome.ERROR, 11, 14),
    ]
    second.requests = [write("AsyncRouter", Outcome.OK, 100, 100.5)]
    assert format_availability([first, second]) == [
        "                  ---------- writes ----------- -------- reads --------",
        "AsyncRouter          ok  busy error  none max s    ok error  none max s marks",
        "no fault              2     0     0     0   1.0     0     0     0     -     0",
        "hanging disk          0     0     1     1  15.0     0     0     0     -     0",
        "overload              0     1     1     0   7.0     0     0     0     -     0",
        "total                 2     1     1     1  15.0     0     0     0     -     0",
        "                  ---------- writes ----------- -------- reads --------",
        "Router               ok  busy error  none max s    ok error  none max s marks",
        "no fault              0     0     0     0     -     0     0     0     -     0",
        "hanging disk          0     0     0     0     -     0     0     0     -     0",
        "overload              0     0     0     0     -     0     1     0   3.0     0",
        "total                 0     0     0     0     -     0     1     0   3.0     0",
    ]


def test_each_router_must_acknowledge_a_write_during_the_faults():
    availability = Availability()
    availability.requests = [
        write("AsyncRouter", Outcome.OK, 11, 12),
        write("Router", Outcome.OK, 1, 2),
        write("Router", Outcome.BUSY, 11, 12),
        Request("Router", False, Outcome.OK, 11, 12),
    ]
    assert availability.find_idle_routers(since=10) == ["Router has acknowledged nothing during the faults"]
    assert availability.find_idle_routers(since=0) == []


def test_a_mark_counts_for_the_router_that_made_it(meta_store, monkeypatch):
    """The marks are real, so that a change of their summary cannot turn the column into zeros."""

    def send(_client, to, _points):
        if to.node_id == 2:
            raise ConnectionRefusedError

    monkeypatch.setattr(RouterClient, "_send", send)
    for host in ("a:1", "b:1"):
        meta_store.add_node(host)
    meta_store.create_database(DATABASE, replicas=2)
    [shard] = meta_store.create_shard_group(DATABASE, "autogen", 10**18).shards
    commit_marks(meta_store, 1, [Mark(shard.id, shard.owner(1).attempt, 2)], "its files are lost", lambda: None)
    availability = Availability()
    with closing(RouterClient(meta_store)) as client:
        assert client.write("m,host=a n=1i 10\n").outcome is Outcome.OK
    history = meta_store.history()
    availability.history = history + 2 * [replace(entry, actor=ROUTER_ACTOR) for entry in history]
    marks = [line.split()[-1] for line in format_availability([availability]) if line.startswith("total")]
    assert marks == ["1", "2"]
