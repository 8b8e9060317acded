"""Finds the tags of a selection that were typed with another operator than ``=``.

A URL is split at the first ``=``, so ``tag.host!=a`` arrives as the tag ``host!``. A series can really have that tag,
so only the stored names show whether it is a mistake. Values are never judged, because programs pass any text there.
"""

import re
from collections.abc import Collection
from urllib.parse import urlencode

from etcdmeta.errors import InvalidInput
from etcdmeta.model.routing import split_series_key
from etcdmeta.node import Selection
from etcdmeta.node.asking.reading import WantedRows
from etcdmeta.node.data.listings import TAG_PREFIX

OPERATOR_RULE = "a selection's only operator is =, which compares exactly"

_OPERATOR_IN_NAME = re.compile(r" ?[!<>~=\[]|[ ^$*]\Z")


def find_suspect_tags(selection: Selection) -> set[str]:
    names = set(selection.tags)
    for _, tags in map(split_series_key, selection.series or ()):
        names.update(tags)
    return set(filter(_OPERATOR_IN_NAME.search, names))


def refuse_if_operator(name: str, stored_tags: Collection[str], wanted: WantedRows) -> None:
    """Raises `InvalidInput` if a name that is not stored consists of a stored tag and an operator."""
    for tag in sorted(stored_tags, key=len, reverse=True):
        if name.startswith(tag) and _OPERATOR_IN_NAME.match(name, len(tag)):
            raise InvalidInput(
                f"no series has the tag {name!r}, which looks like {tag!r} with an operator",
                value=name,
                rule=OPERATOR_RULE,
                remedy=_advise_listing(tag, wanted),
            )


def _advise_listing(tag: str, wanted: WantedRows) -> str:
    policy = {"rp": wanted.policy} if wanted.policy else {}
    listing = urlencode({"db": wanted.database, **policy, "tag": tag})
    repeated = urlencode({TAG_PREFIX + tag: ["X", "Y"]}, doseq=True)
    return f"list the values with /tag-values?{listing}, and name those that you want, as in {repeated}"
