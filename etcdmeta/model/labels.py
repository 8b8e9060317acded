r"""Labels as people type them: ``zone=a``, ``zone=a,rack=1``, and ``rack-`` to remove one.

A comma separates two labels if a label follows it, so ``disks=a,b`` is one. ``\,`` is always part of the label.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

from etcdmeta.errors import InvalidInput
from etcdmeta.model.entities import ZONE_LABEL

_SEPARATOR = re.compile(r"(?<!\\),(?=[^,=]*=|[^,=]+-\s*(?:,|$)|\s*(?:,|$))")
_HIDDEN_LABEL = re.compile(r"[;\s][^=;\s]+\s*=")


def parse_labels(labels: Iterable[str]) -> dict[str, str]:
    """Parse labels such as ``zone=a``. A later text overrides an earlier one. Raises `InvalidInput`."""
    parsed: dict[str, str] = {}
    for text in labels:
        if any(not key or value is None for key, value in _split(text)):
            raise InvalidInput(f"{text!r} is not a valid label", value=text, remedy="write --label zone=a")
        parsed |= parse_label_changes([text])[0]
    return parsed


def parse_label_changes(changes: Iterable[str]) -> tuple[dict[str, str], tuple[str, ...]]:
    """Parse ``zone=a`` and ``zone-`` into the labels to set, and those to remove. Raises `InvalidInput`."""
    values: dict[str, str] = {}
    removed: list[str] = []
    for text in changes:
        for key, value in _split(text):
            if value is not None and key and key not in values:
                values[key] = value
            elif value is None and key.endswith("-") and len(key) > 1:
                removed.append(key[:-1])
            else:
                is_duplicate = value is not None and key
                raise InvalidInput(
                    f"{key!r} is set twice" if is_duplicate else f"{text!r} is not a valid change of a label",
                    value=text,
                    rule="zone=a sets a label, zone- removes it; each label can be given once",
                )
    if _HIDDEN_LABEL.search(zone := values.get(ZONE_LABEL, "")):
        raise InvalidInput(
            f"the zone {zone!r} contains another label",
            value=zone,
            rule="commas separate labels",
            remedy="write zone=a,rack=1",
        )
    return values, tuple(removed)


def format_label_change(key: str, value: str | None) -> str:
    """The text that sets the label, or removes it if ``value`` is None."""
    return (f"{key}-" if value is None else f"{key}={value}").replace(",", r"\,")


def show_label(key: str, value: str) -> str:
    """For screens and summaries. A value that could be taken for several labels is in quotes."""
    return f"{key}={value!r}" if re.search(r"[=;\s]", value) else f"{key}={value}"


def find_label_warnings(labels: Mapping[str, str]) -> list[str]:
    """One for each value that seems to contain another label. Such values are valid, except as a zone."""
    return [
        f"{show_label(key, value)} is one label; only commas separate labels, as in zone=a,rack=1"
        for key, value in labels.items()
        if _HIDDEN_LABEL.search(value)
    ]


def _split(text: str) -> list[tuple[str, str | None]]:
    first, *others = _SEPARATOR.split(text)
    parts = (part.replace(r"\,", ",").partition("=") for part in (first, *filter(str.strip, others)))
    return [(key.strip(), value.strip() if equals else None) for key, equals, value in parts]
