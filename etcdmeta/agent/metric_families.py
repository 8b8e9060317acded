"""Builds the metrics whose values are read at a scrape."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, cast

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric


def _metric(
    kind: Any, name: str, description: str, values: float | Mapping[str, float] | None, label: str = ""
) -> Metric:
    """``values``: one number, None if it is unknown, or a number for each value of ``label``."""
    family = kind(f"etcdmeta_{name}", description, labels=(label,) if label else ())
    for value, number in (values if isinstance(values, Mapping) else {"": values}).items():
        if number is not None:
            family.add_metric((value,), number)
    return cast("Metric", family)


gauge = partial(_metric, GaugeMetricFamily)
counter = partial(_metric, CounterMetricFamily)
