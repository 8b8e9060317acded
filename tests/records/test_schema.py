"""Fields that were ever stored keep their number, type and name.

``schema-v1.json`` lists all fields that a cluster's etcd may contain. A change that adds a field also adds it there, by
hand or with

    python -m tests.records.test_schema

Entries are never removed or changed.
"""

from __future__ import annotations

import json
from pathlib import Path

from google.protobuf import descriptor_pb2

from etcdmeta.records.pb import records_pb2 as pb

BASELINE = Path(__file__).with_name("schema-v1.json")
Schema = dict[str, dict[str, str]]
"""For each message, the fields by number, such as ``optional int64 deleted_at``."""

FIELD = descriptor_pb2.FieldDescriptorProto


def current_schema() -> Schema:
    schema = descriptor_pb2.FileDescriptorProto()
    pb.DESCRIPTOR.CopyToProto(schema)
    assert not schema.enum_type, (
        "enum values are stored as text, so that values of a later version can be kept and shown"
    )
    return dict(describe_message(message) for message in sorted(schema.message_type, key=lambda m: m.name))


def describe_message(message: descriptor_pb2.DescriptorProto) -> tuple[str, dict[str, str]]:
    assert not message.oneof_decl or all(f.proto3_optional for f in message.field if f.HasField("oneof_index"))
    return message.name, {str(f.number): describe_field(f) for f in sorted(message.field, key=lambda f: f.number)}


def describe_field(field: descriptor_pb2.FieldDescriptorProto) -> str:
    kind = field.type_name.lstrip(".") or FIELD.Type.Name(field.type).removeprefix("TYPE_").lower()
    label = "optional " if field.proto3_optional else "repeated " if field.label == FIELD.LABEL_REPEATED else ""
    return f"{label}{kind} {field.name}"


def find_changes(baseline: Schema, schema: Schema) -> list[str]:
    """The fields of the baseline that the schema changes or lacks."""
    return [
        f"{message} {number}: was {field!r}, is {schema.get(message, {}).get(number, 'missing')!r}"
        for message, fields in baseline.items()
        for number, field in fields.items()
        if schema.get(message, {}).get(number) != field
    ]


def test_no_field_was_removed_renumbered_or_retyped() -> None:
    assert find_changes(json.loads(BASELINE.read_text()), current_schema()) == []


def test_new_fields_are_in_the_baseline() -> None:
    new_fields = find_changes(current_schema(), json.loads(BASELINE.read_text()))
    assert new_fields == [], "add new fields to schema-v1.json: once stored, they cannot be changed"


def test_every_kind_of_incompatible_change_is_found() -> None:
    baseline = current_schema()
    renumbered, retyped, renamed, removed = (json.loads(json.dumps(baseline)) for _ in range(4))
    renumbered["ShardGroup"]["66"] = renumbered["ShardGroup"].pop("6")
    retyped["ShardGroup"]["4"] = "int64 deleted_at"
    renamed["ShardOwner"]["2"] = "string state"
    del removed["Grant"]
    for schema in (renumbered, retyped, renamed, removed):
        assert len(find_changes(baseline, schema)) == 1
    added = {**baseline, "ShardOwner": {**baseline["ShardOwner"], "77": "bytes digest"}}
    assert find_changes(baseline, added) == []
    assert find_changes(added, baseline) == ["ShardOwner 77: was 'bytes digest', is 'missing'"]


if __name__ == "__main__":
    changes = find_changes(json.loads(BASELINE.read_text()), current_schema()) if BASELINE.exists() else []
    if changes:
        raise SystemExit("\n".join(["these changes break stored records:", *changes]))
    BASELINE.write_text(json.dumps(current_schema(), indent=2) + "\n")
