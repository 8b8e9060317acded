"""An exhaustive model of live writes (schemas/README.md): ``python -m tests.replication.model [NODES [ATTEMPTS]]``.

One shard and one point, because points do not interact. A route is taken at any moment and used at any later one.
Anybody may fail or remove any owner but the last serving one: that covers other routers, plans, crashes and late marks.
Caches lag as far as gates allow. A restore, its acceptance and the merge of the copies are one step, and so is the
reading of an export. Invariant: once the point is acknowledged, every serving owner has it.
"""

import sys
from collections import deque
from typing import NamedTuple

FOR_DISASTERS = ("epoch in the ticket", "floor after a lost file", "marks after a lost disk")
"""The other ingredients must prove necessary even without restores and lost files."""
INGREDIENTS = (
    "writes to copying owners",
    "marks",
    "new round after a mark",
    "sends count for one token",
    "last-copy guard",
    "floor",
    "durable floor",
    "floor outlives files",
    "export waits for writes",
    "tombstone",
    "merge",
    "node in the ticket",
    *FOR_DISASTERS,
)
NONE, ACTIVE, INSTALLED = "-", "A", "I"


class Copy(NamedTuple):
    source: int
    attempt: int
    exported: bool | None = None
    is_source_emptied: bool = False


class Round(NamedTuple):
    epoch: int
    token: int
    todo: frozenset
    stored: frozenset = frozenset()
    inside: int | None = None
    """The node whose gate has admitted the point, and which has not stored it yet."""


class State(NamedTuple):
    owners: tuple
    has: tuple
    floors: tuple
    last_attempt: int = 0
    epoch: int = 0
    round: Round | None = None
    is_acknowledged: bool = False

    def set(self, node, **values):
        changed = {
            name: (*getattr(self, name)[:node], v, *getattr(self, name)[node + 1 :]) for name, v in values.items()
        }
        return self._replace(**changed)

    def with_source(self, node, *, emptied):
        owners = (
            o._replace(is_source_emptied=emptied) if isinstance(o, Copy) and o.source == node else o
            for o in self.owners
        )
        return self._replace(owners=tuple(owners))


def router_steps(s, without):
    r, nodes = s.round, range(len(s.owners))
    if s.is_acknowledged:
        return
    if r and r.inside is not None:
        done = r._replace(todo=r.todo - {r.inside}, stored=r.stored | {r.inside}, inside=None)
        yield f"store {r.inside}", s.set(r.inside, has=True)._replace(round=done)
        return
    only_active = without == "writes to copying owners"
    owners = frozenset(n for n in nodes if s.owners[n] == ACTIVE or (s.owners[n] != NONE and not only_active))
    is_same = r and ((r.epoch, r.token) == (s.epoch, s.last_attempt) or without == "sends count for one token")
    stored = r.stored & owners if is_same else frozenset()
    yield "route", s._replace(round=Round(s.epoch, s.last_attempt, owners - stored, stored))
    if r and not r.todo and r.stored:
        yield "acknowledge", s._replace(round=None, is_acknowledged=True)
    for n in r.todo if r else ():
        rest = s._replace(round=r._replace(todo=r.todo - {n}))
        if r.token >= s.floors[n] and (r.epoch == s.epoch or without == "epoch in the ticket"):
            yield f"admit {n}", s._replace(round=r._replace(inside=n))
        if without == "marks" or (without == "new round after a mark" and s.owners[n] == NONE):
            yield f"skip {n}", rest
        for other in r.stored if without == "node in the ticket" else ():
            yield f"{other} answers for {n}", rest


def node_steps(s, n, attempts, without):
    owner, serving = s.owners[n], [m for m, o in enumerate(s.owners) if o == ACTIVE]
    is_idle = not (s.round and s.round.inside == n)
    if is_idle and without == "durable floor":
        yield f"restart {n}", s.set(n, floors=0)
    if is_idle and without in (None, *FOR_DISASTERS):
        yield f"lose gate file {n}", s.set(n, floors=0 if without == "floor after a lost file" else s.last_attempt)
        if serving != [n]:
            status = owner if without == "marks after a lost disk" else NONE
            yield (
                f"lose disk {n}",
                s.set(n, has=False, floors=s.last_attempt, owners=status).with_source(n, emptied=True),
            )
    if owner == NONE:
        if is_idle:
            floor = 0 if without == "floor outlives files" else s.floors[n]
            yield f"drop {n}", s.set(n, has=False, floors=floor).with_source(n, emptied=True)
        for source in serving if s.last_attempt < attempts else ():
            copy = Copy(source, s.last_attempt + 1)
            yield f"begin {source}>{n}", s.set(n, owners=copy)._replace(last_attempt=copy.attempt)
        return
    if serving != [n] or without == "last-copy guard":
        yield f"fail {n}", s.set(n, owners=NONE)
    if owner == INSTALLED:
        yield f"finish {n}", s.set(n, owners=ACTIVE).with_source(n, emptied=False)
    elif owner != ACTIVE:
        yield from copy_steps(s, n, owner, without)


def copy_steps(s, n, copy, without):
    r, source = s.round, copy.source
    must_wait = r and r.inside == source and r.token < copy.attempt and without != "export waits for writes"
    if not must_wait and (not copy.is_source_emptied or without == "tombstone"):
        raised = s if without == "floor" else s.set(source, floors=max(copy.attempt, s.floors[source]))
        yield f"export {source}>{n}", raised.set(n, owners=copy._replace(exported=s.has[source]))
    if copy.exported is not None:
        yield f"install {n}", s.set(n, owners=INSTALLED, has=copy.exported or (s.has[n] and without != "merge"))


def steps(s, attempts, without):
    count = len(s.owners)
    yield from router_steps(s, without)
    for n in range(count):
        yield from node_steps(s, n, attempts, without)
    if without in (None, *FOR_DISASTERS) and s.epoch == 0 and not (s.round and s.round.inside is not None):
        for old in first_states(count):
            merged = tuple(any(s.has) if owner == ACTIVE else has for owner, has in zip(old.owners, s.has, strict=True))
            yield "restore", s._replace(owners=old.owners, has=merged, floors=old.floors, last_attempt=0, epoch=1)


def first_states(nodes):
    return [State((ACTIVE,) * k + (NONE,) * (nodes - k), (False,) * nodes, (0,) * nodes) for k in range(1, nodes + 1)]


def check(nodes, attempts, without=None, first=None):
    """The shortest steps that lose the point, empty if there are none; and all states that were reached."""
    seen = dict.fromkeys(first or first_states(nodes))
    queue = deque(seen)
    while queue:
        s = queue.popleft()
        if s.is_acknowledged and {has for o, has in zip(s.owners, s.has, strict=True) if o == ACTIVE} != {True}:
            trace = []
            while seen[s]:
                label, s = seen[s]
                trace.insert(0, label)
            return trace, seen
        for label, following in steps(s, attempts, without):
            if following not in seen:
                seen[following] = sys.intern(label), s
                queue.append(following)
    return [], seen


if __name__ == "__main__":
    size = [*map(int, sys.argv[1:]), *(3, 2)[len(sys.argv) - 1 :]]
    for ingredient in (*INGREDIENTS, None):
        lost, states = check(*size, ingredient)
        print(f"without {ingredient or 'nothing'}:", ", ".join(lost) or f"holds in {len(states)} states", flush=True)
    sys.exit(bool(lost))
