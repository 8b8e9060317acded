"""`NodeSelector`: the labels that the nodes of a retention policy should have."""

from __future__ import annotations

from collections.abc import Iterator, Mapping


class NodeSelector(Mapping[str, str]):
    """The values of labels, in the order of their names. An empty selector matches every node.

    Unlike a read-only dict, it can be hashed, copied and pickled, as the record of a policy can.
    """

    def __init__(self, labels: Mapping[str, str] | None = None) -> None:
        self._labels = dict(sorted((labels or {}).items()))

    def __getitem__(self, name: str) -> str:
        return self._labels[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._labels)

    def __len__(self) -> int:
        return len(self._labels)

    def __hash__(self) -> int:
        return hash(tuple(self._labels.items()))

    def __repr__(self) -> str:
        return repr(self._labels)
