"""A program for the first release that reads and writes files. Prints what it finds, as JSON.

Arguments: etcd, the cluster, a backup of that cluster, and files of InfluxDB.
"""

import hashlib
import io
import json
import sys
from pathlib import Path

from etcdmeta import MetaStore, archive, influxdb
from etcdmeta.store.importing import Intake, run_import

RESULTS = {}
MISSING = object()
FIELDS = """
    admin attempt cluster_id continuous_queries data_nodes database databases default_policy default_retention_policy
    deleted_at destinations duration effective_owners end end_time generation grants group_duration groups hash highest
    highest_group highest_node highest_shard host http_host id index labels last_attempt max_node_id max_shard_group_id
    max_shard_id meta_nodes mode name node_id nodes owner_ids owners policies privilege privileges queries query reason
    removed replica_n replicas retention_policies shard_group_duration shard_groups shards since source start start_time
    state status subscriptions tcp_host term truncated_at users
""".split()  # noqa: SIM905


def plain(value):
    if isinstance(value, bytes):
        return value.hex()
    if value is None or isinstance(value, str | int):
        return value
    if hasattr(value, "items"):
        return dict(value)
    if type(value) in (tuple, list):
        return [plain(item) for item in value]
    found = {name: field for name in FIELDS if (field := getattr(value, name, MISSING)) is not MISSING}
    found = {name: plain(field) for name, field in found.items() if not callable(field)}
    return found or [plain(item) for item in value]


def show(label, value):
    RESULTS.setdefault(label, []).append(plain(value))


def show_sorted(label, source):
    """The release kept the file's order of nodes, groups and grants."""
    found = plain(source)
    groups = [policy["groups"] for database in found["databases"] for policy in database["policies"]]
    for items in (found["nodes"], *groups, *(user["grants"] for user in found["users"])):
        items.sort(key=lambda item: json.dumps(item, sort_keys=True))
    show(label, found)


def show_losses(label, losses):
    show(label, sorted((loss.what, loss.number, loss.first) for loss in losses))


def show_dialects(label, data):
    show(f"{label} data", data)
    show(f"{label} as it is", hashlib.sha256(influxdb.encode_as_is(data)).digest())
    show(f"{label} version", influxdb.likely_dialects(data))
    for dialect in influxdb.Dialect:
        show(f"{label} {dialect}", [dialect.has_subscriptions, dialect.has_truncation, dialect.sorts_groups])
        show_losses(f"{label} {dialect} loses", influxdb.what_is_lost(data, dialect))
        show(f"{label} {dialect} data", influxdb.for_dialect(data, dialect))
        show(f"{label} {dialect} file", hashlib.sha256(influxdb.encode(data, dialect, lossy=True)).digest())
        try:
            influxdb.encode(data, dialect)
        except influxdb.DialectCannotHold as error:
            show_losses(f"{label} {dialect} refuses", error.value)


def show_influxdb(path):
    source = influxdb.detect(Path(path).read_bytes())
    show_dialects(path, data := source.decode())
    show(f"{path} notes", [len(influxdb.encoding_notes(source.data + more).notes) for more in (b"", b"\x78\x01")])
    arrival = influxdb.arrive(data, now=1, owner=99)
    assert isinstance(arrival, influxdb.Arrival)
    show_sorted(f"{path} arrival", arrival)
    show(f"{path} owner", arrival.owner)
    show_sorted(f"{path} incoming", influxdb.hand_on(arrival))
    show(f"{path} refused", arrival.oddities.refused)
    for oddity in arrival.oddities.listed:
        assert oddity.what
        assert (oddity.treatment, oddity.done) == influxdb.RULES[oddity.rule]
    show(f"{path} oddities", sorted({(oddity.rule, oddity.treatment) for oddity in arrival.oddities.listed}))


def show_backup(content):
    reader = archive.BackupReader(io.BytesIO(content).read)
    writer = archive.BackupWriter(reader.header)
    copy = writer.begin() + writer.add(archive.Stored(*record) for record in reader.records())
    rest, summary = writer.end()
    show("backup", [archive.is_backup(content), copy + rest == content, summary == reader.summary, writer.records])
    show("backup header", [reader.header.cluster, reader.header.generation, reader.offset, summary.counts])
    show("backup incoming", archive.read_backup(content))
    try:
        list(archive.BackupReader(io.BytesIO(content[:-1]).read).blocks())
    except archive.ArchiveTooNew:
        raise
    except archive.ArchiveDamaged as error:
        show("backup is damaged at", error.offset)


def show_exports(snapshot):
    hashes, counters = {user.id: b"$2b$04$" + b"a" * 53 for user in snapshot.users()}, {"shard": 10**6}
    show("incoming", archive.incoming_of(snapshot, hashes, counters))
    for only in (None, [snapshot.databases()[0].name, "no such database"]):
        departure = influxdb.depart(snapshot, hashes=hashes, counters=influxdb.Counters(**counters), only=only)
        show_losses(f"departure {only} loses", departure.lost)
        show_dialects(f"departure {only}", departure.data)
        document = b"".join(archive.write_document(snapshot, hashes=hashes, counters=counters, databases=only))
        show(f"document {only}", [archive.is_document(document), incoming := archive.read_document(document)])
        with MetaStore.open("local://") as other:
            run_import(other, Intake("document", bytes(32), lambda _, incoming=incoming: incoming), now=1)
            show(f"imported {only}", [(view.name, len(view.policies())) for view in other.snapshot().databases()])
    for wrong in (b"", document[:-9], document.replace(b'"admin"', b'"root"')):
        try:
            archive.read_document(wrong)
        except archive.DocumentInvalid as error:
            show("document is invalid", isinstance(error.path, str))


if __name__ == "__main__":
    endpoint, cluster, backup, *files = sys.argv[1:]
    for file in files:
        show_influxdb(file)
    show_backup(Path(backup).read_bytes())
    with MetaStore.open(endpoint, cluster=cluster) as store:
        show_exports(store.snapshot())
    print(json.dumps(RESULTS))
