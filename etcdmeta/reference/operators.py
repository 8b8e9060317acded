"""Finds the conditions of a selection that may have been typed with another operator than ``=``.

A URL is split at the first ``=``. So ``tag.host!=a`` arrives as the tag ``host!``, and ``tag.host=~a`` as the value
``~a``. Series can really have these, so only the stored names show whether such a *suspect* is a mistake.

For each suspect, ``only`` is the argument of `DatabaseNode.list_series` that lists those names.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from urllib.parse import urlencode

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.errors import InvalidInput
from etcdmeta.model.routing import split_series_key
from etcdmeta.node import Selection
from etcdmeta.node.data.listings import TAG_PREFIX

OPERATOR_RULE = "a selection's only operator is =, which compares exactly"

_OPERATOR_IN_NAME = re.compile(r" ?[!<>~=\[]|[ ^$*]\Z")
_SIGNS_BEFORE_VALUE = frozenset("=~!")


@dataclass(frozen=True)
class SuspectTag:
    """The name of a tag, as in ``tag.host!=a`` or ``tag.host>a``."""

    name: str
    only = "tags"

    def is_among(self, stored: pa.ChunkedArray) -> bool:
        return self.name in stored.to_pylist()

    def refuse_if_mistaken(self, stored: pa.ChunkedArray, policy_parameters: Mapping[str, str]) -> None:
        """It is a mistake if the part before the operator is a stored tag."""
        for tag in sorted(stored.to_pylist(), key=len, reverse=True):
            if self.name.startswith(tag) and _OPERATOR_IN_NAME.match(self.name, len(tag)):
                raise InvalidInput(
                    f"no series has the tag {self.name!r}, which looks like {tag!r} with an operator",
                    value=self.name,
                    rule=OPERATOR_RULE,
                    remedy=_advise_listing(TAG_PREFIX + tag, policy_parameters),
                )


@dataclass(frozen=True)
class SuspectValues:
    """The values of a parameter, of which each begins with a sign, as in ``tag.host=~a`` or ``field==load``."""

    parameter: str
    values: Sequence[str]

    @property
    def only(self) -> str:
        return self.parameter if self.parameter.startswith(TAG_PREFIX) else f"{self.parameter}s"

    def is_among(self, stored: pa.ChunkedArray) -> bool:
        """The sign is enough: where ``~ann`` is stored, ``~bob`` is a value too."""
        signs = {value[0] for value in self.values}
        return any(pc.any(pc.starts_with(stored, sign)).as_py() for sign in signs)

    def refuse_if_mistaken(self, stored: pa.ChunkedArray, policy_parameters: Mapping[str, str]) -> None:
        """It is a mistake if other values are stored."""
        if len(stored) > 0:
            value = self.values[0]
            raise InvalidInput(
                f"{value!r} seems to begin with an operator: no value of {self.parameter!r} begins with {value[0]!r}",
                value=value,
                rule=OPERATOR_RULE,
                remedy=_advise_listing(self.parameter, policy_parameters),
            )


Suspect = SuspectTag | SuspectValues


def find_suspects(selection: Selection) -> Iterator[Suspect]:
    tag_names = set(selection.tags)
    for _, tags in map(split_series_key, selection.series or ()):
        tag_names.update(tags)
    for name in sorted(tag_names):
        if _OPERATOR_IN_NAME.search(name):
            yield SuspectTag(name)

    conditions = {TAG_PREFIX + name: values for name, values in selection.tags.items()}
    if selection.measurement is not None:
        conditions["measurement"] = (selection.measurement,)
    if selection.fields is not None:
        conditions["field"] = selection.fields
    for parameter, values in conditions.items():
        if all(value[:1] in _SIGNS_BEFORE_VALUE for value in values):
            yield SuspectValues(parameter, values)


def _advise_listing(parameter: str, policy_parameters: Mapping[str, str]) -> str:
    if not parameter.startswith(TAG_PREFIX):
        return f"list the names with /{parameter}s?{urlencode(policy_parameters)}, and select one as {parameter}=NAME"
    listing = urlencode({**policy_parameters, "tag": parameter.removeprefix(TAG_PREFIX)})
    repeated = urlencode({parameter: ["X", "Y"]}, doseq=True)
    return f"list the values with /tag-values?{listing}, and name those that you want, as in {repeated}"
