"""The single calls of node.proto."""

import math
import threading
from functools import partial

import grpc
import pytest

from etcdmeta import errors
from etcdmeta.agent import Limits
from etcdmeta.agent.authorization import CertificateAuthorizer, Rules
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.commands.replication import MarkMissedWrites
from etcdmeta.commands.restore import AnnounceRestore
from etcdmeta.copies.grace_file import read_periods, write_periods
from etcdmeta.model.entities import Liveness, NodeProblem
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.testing.stores import serve_agent
from tests.agent.certs import Authority, client_credentials, write
from tests.agent.client import expect_error, wait_until
from tests.commands import small_import
from tests.foreign.node import ShardMap, connect


def refusal(call, name, **fields):
    """The class of the error."""
    return type(expect_error(lambda: next(call(name, **fields)) if "Watch" in name else call(name, **fields))[0])


def next_task(stream, kind):
    return next(task for task in stream if task.HasField(kind))


@pytest.mark.parametrize("log_entries", [pytest.param(0, marks=pytest.mark.long), 100])
def test_updates_lead_to_the_same_map_as_a_new_stream(etcd_store, stack, client, log_entries):
    store = etcd_store
    call = client(stack.enter_context(serve_agent(store, limits=Limits(piece_bytes=40, log_entries=log_entries))))
    followed = ShardMap(None, stream := call("WatchShardMap"))

    def after(_change):
        nonlocal followed
        while followed.version.revision < store.latest().revision:
            followed = ShardMap(followed, stream)
        assert followed.tables == ShardMap(None, call("WatchShardMap")).tables
        assert set(followed.groups) == {group.id for group in store.latest().groups()}
        return followed

    def owners(change):
        return [(owner.serves, owner.takes_writes) for owner in after(change).shards[1].owners]

    store.add_node("db-1:8088")
    after(store.create_database("metrics"))
    after(group := store.create_shard_group("metrics", "", 0))
    assert after(store.add_node("db-2:8088")).nodes[2].host == "db-2:8088"
    assert owners(store.begin_copy(1, 1, 2)) == [(True, True), (False, True)]
    copying = store.latest().shard(1).owner(2)
    assert (copying.in_write_set, copying.takes_writes) == (True, False)  # the field is the first of these
    assert owners(store.fail_owner(1, 2, "disk full")) == [(True, True), (False, False)]
    truncated = after(store.truncate_shard_groups(5, force=True)).groups[group.id]
    assert (truncated.start, truncated.write_end, truncated.end) == (group.start, 5, group.end)
    assert after(store.alter_policy("metrics", "autogen", new_name="ü")).policies[1].name == "ü".encode()
    after(store.create_shard_group("metrics", "", 5))
    after(store.delete_shard_group(group.id))
    assert not after(store.drop_database("metrics")).policies
    assert after(store.remove_node(2)).nodes[2].down

    for command in (small_import.begin_import(1), small_import.load_import(1, 0), small_import.publish_node()):
        assert not after(store.execute(command)).groups
    (imported,) = after(store.execute(small_import.publish_database())).groups
    damage = Put(store.keyspace.absolute(keys.group(imported, imported, 0, imported)), b"\xff")
    store.strategy.transact(Transaction((), (damage,)), deadline=store.internal.deadline(None))
    assert after(store.wait_for(lambda snapshot: snapshot.unreadable)).policies[imported].incomplete

    announcement = AnnounceRestore(epoch=followed.version.epoch, generation=1000, lost_epochs=(), highest={})
    assert "restored" in after(store.execute(announcement)).problem
    assert refusal(call, "CurrentVersion") is errors.ClusterRestored
    assert after(store.accept_restore()).held
    assert not followed.problem


def test_the_map_has_the_copies_that_a_write_needs(etcd_store, stack, client):
    store, call = etcd_store, client(stack.enter_context(serve_agent(etcd_store)))
    for number in (1, 2, 3):
        store.add_node(f"db-{number}:8088")
    store.create_database("metrics", replicas=3)
    store.create_shard_group("metrics", "", 0)
    followed = ShardMap(None, stream := call("WatchShardMap"))

    def after(_change):
        nonlocal followed
        while followed.version.revision < store.latest().revision:
            followed = ShardMap(followed, stream)
        return followed.shards[1].min_copies

    assert after(store.execute(MarkMissedWrites(node_id=3, marks=((1, 0, 1),), reason="silent"))) == 2
    assert after(store.alter_policy("metrics", "autogen", replicas=2)) == 1
    assert after(store.alter_policy("metrics", "autogen", replicas=3)) == 2
    assert after(store.cancel_copy(1, 3)) == 1

    for node_id, problems in ((1, ()), (3, (NodeProblem(kind="unreachable", node_ids=(2,)),))):
        record = encode_record(Liveness(node_id=node_id, instance=1, since=1, problems=problems))
        put = Put(store.keyspace.absolute(keys.liveness(node_id)), record)
        store.strategy.transact(Transaction((), (put,)), deadline=store.internal.deadline(None))
    store.wait_for(lambda snapshot: snapshot.unreached_by(2))
    call("MarkOwner", node_id=1, marks=[{"shard_id": 1, "stored_on": 2}], reason="silent")
    assert store.read_consistent().shard(1).owner(1).serves  # node 2 is the one that is cut off


def test_a_copy_survives_its_stream_and_ends_with_its_result(etcd_store, start_agent, client):
    store = etcd_store
    store.add_node("db-1:8088")
    store.create_database("metrics")
    store.create_shard_group("metrics", "", 0)
    call = client(agent := start_agent())
    watch = partial(call, "WatchTasks", floor=call("CreateFloor", host=agent.config.host), grace_seconds=math.inf)
    store.begin_copy(1, 1, 2)
    interrupted = next_task(stream := watch(), "copy")
    assert refusal(call, "WatchTasks", **watch.keywords) is errors.NodeAlreadyRunning
    assert refusal(call, "CreateFloor", host=agent.config.host, shard_files="LOST") is errors.NodeAlreadyRunning
    stream.cancel()

    def reopen():
        nonlocal stream
        try:
            return next(stream := watch()).id == 0
        except grpc.RpcError:
            return False

    wait_until(reopen, "the first stream has ended")
    again = next_task(stream, "copy")
    assert again.copy == interrupted.copy
    assert refusal(call, "FinishTask", task_id=interrupted.id, succeeded=True) is errors.NotFound
    assert refusal(call, "FinishTask", task_id=again.id, succeeded=True, error="no") is errors.InvalidInput
    assert refusal(call, "ReportProgress", task_id=again.id, bytes_done=-1) is errors.InvalidInput

    store.cancel_copy(1, 2)
    assert next_task(stream, "cancel").id == again.id
    store.begin_copy(1, 1, 2)
    assert refusal(call, "ReportProgress", task_id=again.id) is errors.CopyCancelled
    call("FinishTask", task_id=again.id, succeeded=True)  # too late to count
    call("FinishTask", task_id=(last := next_task(stream, "copy")).id, error="disk full\x1b")
    assert refusal(call, "FinishTask", task_id=last.id, succeeded=True) is errors.NotFound  # the first result counts
    reason = store.wait_for(lambda snapshot: snapshot.shard(1).owner(2).reason)
    assert "disk full" in reason
    assert reason.isprintable()


def test_nothing_is_deleted_while_the_node_is_not_live(etcd_store, stack, client):
    agent = stack.enter_context(serve_agent(etcd_store))
    agent.info.node_id = etcd_store.add_node("db-1:8088").id
    call = client(agent)
    stream = call("WatchTasks", floor=call("CreateFloor", host="db-1:8088"), grace_seconds=0)
    call("FinishTask", task_id=next_task(stream, "list_shards").id, succeeded=True, shard_ids=[7])
    assert next(stream).WhichOneof("kind") == "list_shards"


def test_a_new_stream_continues_the_grace_period(etcd_store, start_agent, client):
    agent = start_agent()
    call, path = client(agent), agent.config.data_dir / "grace"
    floor = call("CreateFloor", host=agent.config.host)
    others = set(threading.enumerate())
    stream = call("WatchTasks", floor=floor, grace_seconds=10)
    call("FinishTask", task_id=next_task(stream, "list_shards").id, succeeded=True, shard_ids=[7])
    wait_until(lambda: (saved := read_periods(path)) and saved.periods, "the period is saved")
    (jobs,) = [thread for thread in set(threading.enumerate()) - others if "copying" in thread.name]
    stream.cancel()
    wait_until(lambda: not jobs.is_alive(), "the jobs have ended")
    saved = read_periods(path)
    write_periods(path, saved._replace(periods=[saved.periods[0]._replace(seconds=3600)]))
    for task in call("WatchTasks", floor=floor, grace_seconds=3600):
        if task.HasField("drop"):
            break
        if task.HasField("list_shards"):
            call("FinishTask", task_id=task.id, succeeded=True, shard_ids=[7])
    assert task.drop.shard_id == 7


@pytest.mark.long
def test_invalid_requests_change_nothing(etcd_store, start_agent, client):
    call = client(agent := start_agent())
    etcd_store.add_node("db-2:8088")
    etcd_store.create_database("metrics", duration="1d")
    floor, before = call("CreateFloor", host=agent.config.host), etcd_store.read_consistent().generation
    for name, fields, expected in [
        ("CreateGroup", {"database": b"metrics", "time": 1}, errors.PointsRefused),
        ("CreateGroup", {"database": b"metrics", "time": 2**63 - 1}, errors.InvalidTime),
        ("CreateGroup", {"database": b"\xff"}, errors.DatabaseNotFound),
        ("CreateGroup", {"database": b"metrics", "policy": b"x"}, errors.PolicyNotFound),
        ("MarkOwner", {"node_id": 1}, errors.InvalidInput),
        ("CreateFloor", {"host": "db-2:8088", "shard_files": "LOST"}, errors.NodeIdentityRefused),
        ("CreateFloor", {}, errors.NodeIdentityRefused),
        ("WatchTasks", {}, errors.InvalidInput),
        ("WatchTasks", {"floor": {"cluster_id": 1, "node_id": 1}}, errors.WrongCluster),
        ("WatchTasks", {"floor": {"cluster_id": floor.cluster_id, "node_id": 2}}, errors.NodeIdentityRefused),
        ("WatchTasks", {"floor": floor, "grace_seconds": math.nan}, errors.InvalidInput),
        ("WatchTasks", {"floor": floor, "grace_seconds": -1}, errors.InvalidInput),
        ("WatchTasks", {"floor": floor, "copies_at_once": 65}, errors.InvalidInput),
        ("WatchTasks", {"floor": floor, "can_share": True}, errors.InvalidInput),
        ("WatchTasks", {"floor": floor, "damaged": [{"shard_id": 1}]}, errors.InvalidInput),
        ("WatchTasks", {"floor": floor, "can_salvage": True, "damaged": [{"reason": "gone"}]}, errors.InvalidInput),
        ("WatchTasks", {"floor": floor, "verify_every_seconds": 0}, errors.InvalidInput),
        ("WatchTasks", {"floor": floor, "verify_every_seconds": math.nan}, errors.InvalidInput),
        ("ReportDamage", {"damaged": [{"shard_id": 1}]}, errors.NotFound),
        ("WatchShardMap", {"cluster": "another"}, errors.WrongCluster),
    ]:
        assert refusal(call, name, **fields) is expected, (name, fields)
    assert etcd_store.read_consistent().generation == before


@pytest.mark.parametrize(
    ("limit", "expected"), [("max_streams", errors.TooManyStreams), ("max_encoded_snapshots", errors.TooManyRequests)]
)
def test_the_limits_of_the_agent_apply(meta_store, stack, client, limit, expected):
    call = client(stack.enter_context(serve_agent(meta_store, limits=Limits(**{limit: 0}))))
    assert refusal(call, "WatchShardMap") is expected


@pytest.mark.long
def test_only_the_agents_certificate_acts_for_its_node(meta_store, service, stack, tmp_path):
    authority = Authority()
    tls = write(tmp_path, certificate := authority.server(), authority.pem)
    authorizer = CertificateAuthorizer(
        Rules.parse(read=["reader.example"], execute=["router.example", "localhost"]), tls
    )
    agent = stack.enter_context(serve_agent(meta_store, authorise=authorizer, certificates=ServerCertificates(tls)))
    own, router, reader = (
        connect(service, stack.enter_context(grpc.secure_channel(agent.address, client_credentials(authority.pem, c))))
        for c in (certificate, authority.client("router.example"), authority.client("reader.example"))
    )
    assert refusal(own, "CreateFloor") is errors.NodeIdentityRefused
    agent.info.node_id = meta_store.add_node("db-1:8088").id
    meta_store.create_database("metrics")

    assert own("CreateFloor", host="db-1:8088").node_id == 1
    for name in ("CreateFloor", "WatchTasks", "ReportProgress", "FinishTask", "ReportDamage"):
        assert refusal(router, name) is errors.PermissionDenied
    router("CreateGroup", database=b"metrics")
    assert meta_store.history(limit=1)[0].actor == "database via n1, router.example"
    assert refusal(reader, "CreateGroup") is refusal(reader, "MarkOwner") is errors.PermissionDenied
    assert ShardMap(None, reader("WatchShardMap")).has(reader("CurrentVersion"))
