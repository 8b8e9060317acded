"""Generates ``schemas/json/``, the JSON Schema of every output, from the pydantic models of the commands.

``scripts/gen-json-schema`` runs this module.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

from pydantic import BaseModel
from pydantic.json_schema import GenerateJsonSchema

from etcdmeta.backup.document import ClusterDocument
from etcdmeta.cli.tree import COMMANDS
from etcdmeta.page import documents  # noqa: F401 - defines an item that no command prints
from etcdmeta.report.items import Item
from etcdmeta.report.listing import API_VERSION

for _command in COMMANDS:
    _command.load()

ITEM_MODELS: dict[str, type[BaseModel]] = {
    model.KIND: model
    for model in Item.__subclasses__()
    if model.KIND and model.__module__.startswith("etcdmeta.")  # tests have models of their own
}
"""``kind`` of an envelope → model of its items."""


class _OutputSchema(GenerateJsonSchema):
    """Requires every field: the output contains them all, also those with a default."""

    def field_is_required(self, *_: Any, **__: Any) -> bool:
        return True


def make_envelope_schema(kind: str, item: type[BaseModel]) -> dict[str, Any]:
    """Return the JSON Schema (2020-12) of an envelope and its items."""
    schema = item.model_json_schema(mode="serialization", schema_generator=_OutputSchema)
    definitions = schema.pop("$defs", {})
    name = schema.get("title", "Item")
    whole_number = {"type": ["integer", "null"], "minimum": 0}
    properties: dict[str, Any] = {
        "apiVersion": {"const": API_VERSION},
        "kind": {"const": kind},
        "clusterId": {"type": ["string", "null"], "pattern": "^[0-9]+$"},
        "generation": whole_number,
        "revision": whole_number,
        "asOf": {"type": ["string", "null"], "format": "date-time"},
        "ageSeconds": {"type": ["number", "null"], "minimum": 0},
        "summary": {"type": "object"},
        "items": {"type": "array", "items": {"$ref": f"#/$defs/{name}"}},
        "warnings": {"type": "array", "items": {"type": "string"}},
    }
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": kind,
        "type": "object",
        "properties": properties,
        "required": list(properties),
        "additionalProperties": False,
        "$defs": {**definitions, name: schema},
    }


def make_document_schema() -> dict[str, Any]:
    """Return the JSON Schema (2020-12) of the document of `etcdmeta export`, which has no envelope."""
    schema = ClusterDocument.model_json_schema(mode="serialization")
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", **schema}


def write_schemas(directory: Path) -> None:
    """Write one file for each kind."""
    schemas = {kind: make_envelope_schema(kind, item) for kind, item in ITEM_MODELS.items()}
    schemas["ClusterDocument"] = make_document_schema()
    for kind, schema in schemas.items():
        text = json.dumps(schema, indent=2, sort_keys=True) + "\n"
        (directory / f"{kind}.json").write_text(text, encoding="utf-8")


if __name__ == "__main__":
    write_schemas(Path(sys.argv[1]))
