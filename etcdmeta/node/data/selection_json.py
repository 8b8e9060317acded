"""`SelectionBody`: a selection in JSON, on the wire and in the files of tombstones."""

from __future__ import annotations

from typing import Any, ClassVar, Self

from pydantic import ConfigDict, Field

from etcdmeta.model.bounded_json import BoundedModel
from etcdmeta.node.data.selection import CheckedKeys, Selection


class SelectionBody(BoundedModel):
    """A condition that this release does not know is refused. Without it, a query or a deletion would cover more."""

    model_config = ConfigDict(extra="forbid", ser_json_bytes="base64", val_json_bytes="base64")
    HAS_LONG_LISTS: ClassVar[bool] = True  # A program may select all series that it has listed.

    measurement: str | None = None
    tags: dict[str, tuple[str, ...]] = Field(default={})
    series: tuple[str, ...] | None = None
    fields: tuple[str, ...] | None = None

    @classmethod
    def of(cls, selection: Selection, **own_fields: Any) -> Self:
        return cls(
            measurement=selection.measurement,
            tags=dict(sorted(selection.tags.items())),
            series=selection.series,
            fields=selection.fields,
            **own_fields,
        )

    def to_selection(self) -> Selection:
        series = None if self.series is None else CheckedKeys(self.series)
        return Selection(self.measurement, tags=self.tags, series=series, fields=self.fields)
