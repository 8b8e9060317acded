"""Whether two requests can share a transaction: `AccessedKeys` compared with a check of every single key."""

from __future__ import annotations

import random
from collections.abc import Sequence

import pytest

from etcdmeta.records.transaction import Compare, Delete, DeleteRange, Put, Write
from etcdmeta.store.commit_requests import AccessedKeys
from tests.sizes import examples

KEYS = [b"%x" % n for n in range(7)]

Request = tuple[Sequence[Compare], Sequence[Write]]


def random_request(rng: random.Random) -> Request:
    def span() -> tuple[bytes, bytes]:
        start, end = sorted(rng.sample(range(len(KEYS)), 2))
        return KEYS[start], KEYS[end]

    kinds = rng.choices(["absent", "none in", "put", "delete", "delete range"], k=rng.randrange(4))
    compares: list[Compare] = []
    writes: list[Write] = []
    for kind in kinds:
        match kind:
            case "absent":
                compares.append(Compare.absent(rng.choice(KEYS)))
            case "none in":
                compares.append(Compare.empty_range(*span()))
            case "put":
                writes.append(Put(rng.choice(KEYS), b"x"))
            case "delete":
                writes.append(Delete(rng.choice(KEYS)))
            case _:
                writes.append(DeleteRange(*span()))
    return compares, writes


def overlap(one: Request, other: Request) -> bool:
    """Whether ``one`` writes a key that ``other`` writes or compares. Deleting the same range is not a conflict."""
    for key in KEYS:
        ours, by_range = _writes(one[1], key)
        theirs, by_their_range = _writes(other[1], key)
        compared = any(compare.covers(key) for compare in other[0])
        if (ours or by_range) and (compared or theirs or (by_their_range and ours)):
            return True
    return False


def _writes(writes: Sequence[Write], key: bytes) -> tuple[bool, bool]:
    """Whether the key is written by itself, and whether it is in a deleted range."""
    ranges = [write for write in writes if isinstance(write, DeleteRange)]
    single = any(write.key == key for write in writes if not isinstance(write, DeleteRange))
    return single, any(r.start <= key < r.end for r in ranges)


@pytest.mark.long
def test_overlap_equals_a_comparison_key_by_key(seed: int) -> None:
    rng = random.Random(seed)
    found = {True: 0, False: 0}
    for _ in range(examples(4_000)):
        one, other, third = random_request(rng), random_request(rng), random_request(rng)
        first, second = AccessedKeys(*one), AccessedKeys(*other)
        assert first.writes_overlap(second) == overlap(one, other), (one, other)
        assert first.is_disjoint(second) == (not overlap(one, other) and not overlap(other, one))
        both = AccessedKeys()
        both.add(first)
        both.add(AccessedKeys(*third))
        assert both.writes_overlap(second) == (overlap(one, other) or overlap(third, other))
        assert both.byte_size == first.byte_size + AccessedKeys(*third).byte_size
        found[overlap(one, other)] += 1
    assert min(found.values()) > examples(400)
