"""`Questions`: asks the cluster for the aggregates and the lists of names that the front returns."""

import asyncio
from collections.abc import Iterable
from urllib.parse import urlencode

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.errors import InvalidInput
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node import DatabaseNode, Selection
from etcdmeta.node.asking.reading import WantedRows
from etcdmeta.node.data.listings import TAG_PREFIX
from etcdmeta.node.data.queries import Edge
from etcdmeta.reference.aggregates import Aggregation
from etcdmeta.reference.operators import find_suspect_tags, refuse_if_operator

_MIN_TIMEOUT_SECONDS = 0.001


class Questions:
    """The questions of one request. They are about the same rows, and share ``timeout`` seconds."""

    def __init__(self, node: DatabaseNode, wanted: WantedRows, timeout: float) -> None:
        self._node = node
        self._wanted = wanted
        self._now = asyncio.get_running_loop().time
        self._deadline = self._now() + timeout

    async def list_names(self, only: str) -> pa.Table:
        """See `DatabaseNode.list_series`."""
        return await self._list_names_of(self._wanted, only)

    async def refuse_operators(self) -> None:
        """Raises `InvalidInput` for a condition such as ``tag.host!=a``. An ordinary selection costs no question."""
        suspects = find_suspect_tags(self._wanted.selection)
        if not suspects:
            return
        # The whole policy decides, so that a real name is valid in each range of time. Cheaper lists come first.
        whole_range = self._wanted._replace(selection=Selection())
        whole_policy = whole_range._replace(start=MIN_TIME, end=MAX_TIME)
        stored: set[str] = set()
        for wanted in dict.fromkeys([self._wanted, whole_range, whole_policy]):
            stored.update((await self._list_names_of(wanted, "tags"))["name"].to_pylist())
            if suspects <= stored:
                return
        for name in sorted(suspects - stored):
            refuse_if_operator(name, stored, self._wanted)

    async def list_tag_values(self, tag: str) -> pa.Table:
        if await self._find_misspelled([tag]):
            choices = " and another with ".join(urlencode({"tag": part}) for part in _guess_names(tag))
            raise _refuse_misspelled("tag", tag, f"send a request with {choices}")
        return await self.list_names(f"tag.{tag}")

    async def collect_summaries(self, aggregation: Aggregation) -> pa.Table:
        """Returns the argument for `Aggregation.combine`."""
        if tag := await self._find_misspelled(aggregation.tags):
            repeated = urlencode({"by": _guess_names(tag)}, doseq=True)
            raise _refuse_misspelled("by", tag, f"write {repeated}")
        if not aggregation.edges:
            return await self._query(aggregation, find=None)
        # A shard may answer both searches. Unlike a count, a first or last value does not change by that.
        return pa.concat_tables([await self._query(aggregation, find=edge) for edge in aggregation.edges])

    async def _query(self, aggregation: Aggregation, find: Edge | None) -> pa.Table:
        return await self._node.query_async(
            request=aggregation.encode(), find=find, timeout=self._seconds_left(), **self._wanted._asdict()
        )

    async def _list_names_of(self, wanted: WantedRows, only: str) -> pa.Table:
        return await self._node.list_series_async(only=only, timeout=self._seconds_left(), **wanted._asdict())

    async def _find_misspelled(self, tags: Iterable[str]) -> str | None:
        """A name such as ``host,region`` or ``tag.host``. A tag can really have such a name, so the series decide."""
        suspects = [tag for tag in tags if "," in tag or tag.startswith(TAG_PREFIX)]
        if not suspects:
            return None
        existing = (await self.list_names("tags"))["name"]
        for tag in suspects:
            if not _has_any(existing, [tag]) and _has_any(existing, _guess_names(tag)):
                return tag
        return None

    def _seconds_left(self) -> float:
        """It is rounded, because an error quotes it."""
        return max(round(self._deadline - self._now(), 3), _MIN_TIMEOUT_SECONDS)


def _has_any(names: pa.ChunkedArray, wanted: list[str]) -> bool:
    return bool(pc.any(pc.is_in(names, value_set=pa.array(wanted, pa.string()))).as_py())


def _guess_names(tag: str) -> list[str]:
    return [part.strip().removeprefix(TAG_PREFIX) for part in tag.split(",") if part.strip()]


def _refuse_misspelled(parameter: str, tag: str, remedy: str) -> InvalidInput:
    rule = f"{parameter} is the name of one tag, without {TAG_PREFIX!r} before it, and not a list with commas"
    return InvalidInput(f"no selected series has a tag {tag!r}", value=tag, rule=rule, remedy=remedy)
