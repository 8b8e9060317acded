r"""Labels as people type them: ``zone=a``, ``zone=a,rack=1``, and ``rack-`` to remove one.

A comma separates two labels if a label follows it, so ``disks=a,b`` is one. ``\,`` is always part of the label.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import starmap
from typing import Final

from etcdmeta.errors import InvalidInput
from etcdmeta.model.entities import ZONE_LABEL

MAX_LABELS: Final = 64
MAX_LABEL_BYTES: Final = 255
"""For the key of a label and for its value, each in UTF-8."""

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


def to_node_selector(value: Mapping[str, str] | str | None) -> dict[str, str] | None:
    """Converts the argument for a node selector: labels, text such as ``disk=ssd,rack=1``, or ``off``.

    Raises `InvalidInput`.
    """
    if value is None:
        return None
    if isinstance(value, str):
        return parse_node_selector([value])
    if not _are_labels(value):
        raise _invalid_node_selector(repr(value), "the names and the values of labels are strings")
    return dict(value)


def _are_labels(value: object) -> bool:
    return isinstance(value, Mapping) and all(isinstance(text, str) for label in value.items() for text in label)


def parse_node_selector(texts: Sequence[str]) -> dict[str, str]:
    """Parses one selector from texts such as ``disk=ssd,rack=1``, or from ``off`` alone. Raises `InvalidInput`."""
    if len(texts) == 1 and texts[0].lower() == "off":
        return {}
    selector: dict[str, str] = {}
    for text in texts:
        for name, value in _split(text):
            # Kubernetes also has != and ==. Here they would be read as a part of the name or of the value.
            if not name or value is None or name.endswith("!") or value.startswith("="):
                raise _invalid_node_selector(text, "it lists labels as NAME=VALUE, and has no other operator")
            if name in selector:
                raise _invalid_node_selector(text, "a node must have all of its labels, so each name can be given once")
            selector[name] = value
    return selector


def _invalid_node_selector(text: str, rule: str) -> InvalidInput:
    return InvalidInput(
        f"invalid node selector: {text[:60]!r}",
        value=text[:60],
        rule=rule,
        remedy="write it as disk=ssd or disk=ssd,rack=1; off removes the setting",
    )


def show_node_selector(selector: Mapping[str, str]) -> str:
    """Formats a node selector for screens and summaries: ``disk=ssd,rack=1``, or ``off`` if it is empty."""
    return ",".join(starmap(show_label, selector.items())) or "off"


def check_labels(labels: Mapping[str, str]) -> None:
    """Raises `InvalidInput`."""
    if len(labels) > MAX_LABELS:
        raise InvalidInput(f"{len(labels)} labels are too many", value=len(labels), rule=f"at most {MAX_LABELS} labels")
    for label in labels.items():
        for text, part in zip(label, ("name", "value"), strict=True):
            size = len(text.encode("utf-8", "surrogatepass"))
            if not text.isprintable() or size > MAX_LABEL_BYTES or (part == "name" and (not text or "=" in text)):
                raise InvalidInput(
                    f"invalid {part} of a label: {text[:60]!r}",
                    value=text,
                    rule=f"printable, at most {MAX_LABEL_BYTES} bytes; a name is not empty and does not contain =",
                )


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
