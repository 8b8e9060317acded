"""The published JSON schemas match the models."""

from __future__ import annotations

import json
from pathlib import Path

import jsonschema
import pytest

from etcdmeta.cli.schema import ITEM_MODELS, make_document_schema, make_envelope_schema
from tests.sizes import soak

SCHEMAS = Path(__file__).parents[2] / "schemas" / "json"


@pytest.mark.parametrize("kind", sorted(ITEM_MODELS))
def test_published_envelope_schema_is_current(kind: str) -> None:
    published = json.loads((SCHEMAS / f"{kind}.json").read_text())
    assert published == make_envelope_schema(kind, ITEM_MODELS[kind]), "run scripts/gen-json-schema"


@pytest.mark.parametrize("kind", [kind if kind == "ShardStatusList" else soak(kind) for kind in sorted(ITEM_MODELS)])
def test_published_envelope_schema_is_valid(kind: str) -> None:
    jsonschema.Draft202012Validator.check_schema(json.loads((SCHEMAS / f"{kind}.json").read_text()))


def test_published_document_schema_is_current() -> None:
    published = json.loads((SCHEMAS / "ClusterDocument.json").read_text())
    assert published == make_document_schema(), "run scripts/gen-json-schema"
    jsonschema.Draft202012Validator.check_schema(published)


def test_every_schema_has_a_model() -> None:
    assert {path.stem for path in SCHEMAS.glob("*.json")} == set(ITEM_MODELS) | {"ClusterDocument"}
