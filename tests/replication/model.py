"""An exhaustive model of live writes (schemas/README.md): ``python -m tests.replication.model [NODES [ATTEMPTS]]``.

One shard and one point, because points do not interact. A route is taken at any moment and used at any later one.
Anybody may fail or remove any owner but the last serving one: that covers other routers, plans, crashes and late marks.
Caches lag as far as gates allow. A restore, its acceptance and the merge of the copies are one step, and so is the
reading of an export. Invariant: once the point is acknowledged, every serving owner has it.

A second run has damage instead of restores and lost disks ("Checked copies"). A fault destroys the point, or other rows
of the shard. The node notices that at any moment, at the latest when it reads the shard; then only the gate remembers
it. A fault can also leave no trace, as an older version of a file does. Invariants, once the point is acknowledged:

- Every owner that would answer a read has the point. The exceptions are a loss that an operator has accepted, and a
  fault without a trace. Both end when a node with the point has shared the shard.
- Some disk has the point, unless a fault destroyed it while no other serving owner had it.

That an intact owner never gives way to one with recorded damage is modelled, but is not among the ingredients: it keeps
the shard readable, and the hand-over would save the point without it.
"""

import sys
from typing import NamedTuple

from tests.replication.model_search import search, show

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
    "drop raises the floor",
    "merge",
    "node in the ticket",
    *FOR_DISASTERS,
)
FOR_DAMAGE = (
    "reads check rows",
    "exports check rows",
    "gate refuses reads",
    "gate refuses exports",
    "gate refuses writes",
    "gate remembers damage",
    "salvage after the mark",
    "salvage raises the floor",
    "salvage keeps valid rows",
    "damage ends a copy",
    "hand-over",
    "hand-over for each deletion",
    "shares check own rows",
    "comparisons check rows",
    "shares go to copying owners",
    "shares respect the floor",
    "no verification during a copy",
)
NONE, ACTIVE, INSTALLED = "-", "A", "I"
SOUND, UNNOTICED, NOTICED, SALVAGING = "sound", "unnoticed", "noticed", "salvaging"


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


class Share(NamedTuple):
    """A node with the point compares it with the serving owners, and sends it to the write set if one lacks it."""

    node: int
    token: int
    serving: frozenset
    to_compare: frozenset
    to_send: frozenset
    verifies: bool
    """Whether all owners must have the point from now on, even if this share sends nothing."""
    is_hand_over: bool
    is_lacking: bool = False
    is_after_the_fault: bool = True


class State(NamedTuple):
    owners: tuple
    has: tuple
    floors: tuple
    damage: tuple
    """What the node knows about its files."""
    is_reported: tuple
    """Whether the owner's record has a damage."""
    is_handed_over: tuple
    last_attempt: int = 0
    epoch: int = 0
    round: Round | None = None
    is_acknowledged: bool = False
    faults_left: int = 0
    share: Share | None = None
    may_be_incomplete: bool = False
    may_be_gone: bool = False
    """These two are the exceptions of the invariants."""

    def serving(self):
        return frozenset(n for n, owner in enumerate(self.owners) if owner == ACTIVE)

    def has_other_intact_copy(self, node):
        return any(not self.is_reported[n] for n in self.serving() - {node})

    def is_refusing(self, node):
        """Whether the gate knows of damage."""
        return self.damage[node] in (NOTICED, SALVAGING) or (self.owners[node] == ACTIVE and self.is_reported[node])

    def is_storing(self, node):
        return bool(self.round) and self.round.inside == node

    def take_out(self, node):
        """A running share will see that a serving owner has changed, also if that one returns."""
        is_compared = self.share and node in self.share.serving
        return self.set(node, owners=NONE)._replace(share=None if is_compared else self.share)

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
        yield ("store", r.inside), s.set(r.inside, has=True)._replace(round=done)
        return
    only_active = without == "writes to copying owners"
    owners = frozenset(n for n in nodes if s.owners[n] == ACTIVE or (s.owners[n] != NONE and not only_active))
    is_same = r and ((r.epoch, r.token) == (s.epoch, s.last_attempt) or without == "sends count for one token")
    stored = r.stored & owners if is_same else frozenset()
    yield ("route",), s._replace(round=Round(s.epoch, s.last_attempt, owners - stored, stored))
    if r and not r.todo and r.stored:
        yield ("acknowledge",), s._replace(round=None, is_acknowledged=True)
    for n in r.todo if r else ():
        rest = s._replace(round=r._replace(todo=r.todo - {n}))
        if r.token >= s.floors[n] and (r.epoch == s.epoch or without == "epoch in the ticket"):
            yield from admit_steps(s, n, without)
        if without == "marks" or (without == "new round after a mark" and s.owners[n] == NONE):
            yield ("skip", n), rest
        for other in r.stored if without == "node in the ticket" else ():
            yield ("answer", other, "for", n), rest


def admit_steps(s, n, without):
    r = s.round
    if not s.is_refusing(n):
        yield ("admit", n), s._replace(round=r._replace(inside=n))
        return
    is_last = s.owners[n] == ACTIVE and not s.has_other_intact_copy(n)
    if s.damage[n] != SALVAGING and (is_last or without == "gate refuses writes"):
        yield ("admit", n), s._replace(round=r._replace(inside=n))
        confirmed = r._replace(todo=r.todo - {n}, stored=r.stored | {n})
        yield ("store in a damaged part", n), s._replace(round=confirmed, may_be_gone=s.may_be_gone or is_last)


def node_steps(s, n, attempts, without, *, has_damage):
    owner, serving = s.owners[n], sorted(s.serving())
    is_idle = not s.is_storing(n)
    if is_idle and without == "durable floor":
        yield ("restart", n), s.set(n, floors=0)
    if is_idle and without in (None, *FOR_DISASTERS) and not has_damage:
        yield ("lose gate file", n), s.set(n, floors=0 if without == "floor after a lost file" else s.last_attempt)
        if serving != [n]:
            status = owner if without == "marks after a lost disk" else NONE
            yield (
                ("lose disk", n),
                s.set(n, has=False, floors=s.last_attempt, owners=status).with_source(n, emptied=True),
            )
    if owner == NONE:
        if s.share and s.share.node == n:
            s = s._replace(share=None)  # a deletion or a copy waits until the node's share has ended
        if is_idle and (not has_damage or may_delete(s, n, without)):
            floor = 0 if without == "floor outlives files" else s.floors[n]
            dropped = s.set(n, has=False, floors=floor, damage=SOUND, is_handed_over=False)
            yield ("drop", n), dropped.with_source(n, emptied=True)
        for source in serving if s.last_attempt < attempts else ():
            copy = Copy(source, s.last_attempt + 1)
            is_handed_over = s.is_handed_over[n] and without == "hand-over for each deletion"
            begun = s.set(n, owners=copy, is_handed_over=is_handed_over)._replace(last_attempt=copy.attempt)
            if not s.is_reported[source]:
                yield ("begin", source, "to", n), begun
        return
    is_replaceable = s.has_other_intact_copy(n) or (s.is_reported[n] and serving != [n])
    if owner != ACTIVE or is_replaceable or without == "last-copy guard":
        yield ("fail", n), s.take_out(n)
    if owner == INSTALLED:
        yield ("finish", n), s.set(n, owners=ACTIVE, is_reported=False).with_source(n, emptied=False)
    elif owner != ACTIVE and s.damage[n] != SALVAGING:
        yield from copy_steps(s, n, owner, without)


def copy_steps(s, n, copy, without):
    r, source = s.round, copy.source
    must_wait = r and r.inside == source and r.token < copy.attempt and without != "export waits for writes"
    is_refused = (s.is_refusing(source) and without != "gate refuses exports") or (
        s.damage[source] == UNNOTICED and without != "exports check rows"
    )
    if not must_wait and not is_refused and (not copy.is_source_emptied or without == "drop raises the floor"):
        raised = s if without == "floor" else s.set(source, floors=max(copy.attempt, s.floors[source]))
        yield ("export", source, "to", n), raised.set(n, owners=copy._replace(exported=s.has[source]))
    if copy.exported is not None and not s.is_refusing(n):
        yield ("install", n), s.set(n, owners=INSTALLED, has=copy.exported or (s.has[n] and without != "merge"))


# --- Damage


def fault_steps(s, n):
    if not s.faults_left or s.damage[n] != SOUND or (s.owners[n] == NONE and not s.has[n]):
        return
    share = s.share and s.share._replace(is_after_the_fault=False)
    hit = s._replace(faults_left=s.faults_left - 1, share=share)
    yield ("damage other rows", n), hit.set(n, damage=UNNOTICED)
    if s.has[n]:
        is_elsewhere = any(s.has[other] for other in s.serving() - {n})
        hit = hit.set(n, has=False)._replace(may_be_gone=s.may_be_gone or not is_elsewhere)
        yield ("damage the point", n), hit.set(n, damage=UNNOTICED)
        yield ("lose the point without a trace", n), hit._replace(may_be_incomplete=True)


def healing_steps(s, n, without):
    if s.damage[n] == UNNOTICED:
        yield ("notice", n), s.set(n, damage=NOTICED)
    elif s.damage[n] == SALVAGING:
        has = s.has[n] and without != "salvage keeps valid rows"
        yield ("salvage", n), s.set(n, damage=SOUND, has=has)
    elif s.damage[n] == NOTICED:
        if without == "gate remembers damage":
            yield ("restart", n), s.set(n, damage=SOUND)
        yield from report_steps(s, n, without)
        if not s.is_storing(n):
            yield from salvage_steps(s, n, without)


def report_steps(s, n, without):
    """A serving owner stays while no intact one is live, and the model knows no liveness. So it can do both."""
    owner, reported = s.owners[n], s.set(n, is_reported=True)
    if owner in (NONE, ACTIVE):
        yield ("report", n), reported
    if s.has_other_intact_copy(n) if owner == ACTIVE else owner != NONE and without != "damage ends a copy":
        yield ("step back", n), reported.take_out(n)


def salvage_steps(s, n, without):
    """The node decides by a consistent read. The owners can change again before the salvage ends."""
    owner = s.owners[n]
    is_marked = owner == NONE and s.is_reported[n] and s.has_other_intact_copy(n)
    too_early = "salvage after the mark" if owner == ACTIVE else "damage ends a copy"
    if is_marked or (owner != NONE and without == too_early):
        # Like a deletion, it raises the floor. Otherwise an old cache could let the node export what is left.
        begun = s if without == "salvage raises the floor" else s.with_source(n, emptied=True)
        yield ("begin salvage", n), begun.set(n, damage=SALVAGING)
    if owner == ACTIVE and s.is_reported[n] and not s.has_other_intact_copy(n):
        accepted = s.set(n, damage=SOUND, is_reported=False)
        yield ("accept the loss", n), accepted._replace(may_be_incomplete=True, share=None)


# --- Sharing and hand-over


def may_delete(s, n, without):
    """A share of files that lack the point changes nothing here. It succeeds unless they are damaged."""
    return s.is_handed_over[n] or (not s.has[n] and s.damage[n] == SOUND) or without == "hand-over"


def begin_share_steps(s, n, without):
    """A new share replaces the running one, which so is interrupted at any step."""
    if s.damage[n] == UNNOTICED and not s.has[n] and without == "shares check own rows":
        for other in s.serving() - {n}:
            yield ("spread a changed value", n, "to", other), s.set(other, has=False)
    # Only these shares can matter for an invariant.
    if not s.has[n] or not (s.may_be_incomplete or s.owners[n] == NONE):
        return
    write_set = frozenset(m for m, owner in enumerate(s.owners) if owner != NONE)
    serving = s.serving()
    to_send = serving if without == "shares go to copying owners" else write_set
    verifies = s.may_be_incomplete and (write_set == serving or without == "no verification during a copy")
    share = Share(n, s.last_attempt, serving, serving - {n}, to_send - {n}, verifies, s.owners[n] == NONE)
    yield ("begin share", n), s._replace(share=share)


def share_steps(s, without):
    share = s.share
    for n in share.to_compare:
        is_unchecked = s.damage[n] == UNNOTICED and without == "comparisons check rows"
        if is_unchecked or (s.damage[n] == SOUND and not s.is_refusing(n)):
            is_lacking = share.is_lacking or not (s.has[n] or is_unchecked)
            compared = share._replace(to_compare=share.to_compare - {n}, is_lacking=is_lacking)
            yield ("compare", n), s._replace(share=compared)
    if share.to_compare:
        return
    if share.is_lacking and share.to_send:
        for n in share.to_send:
            if not s.is_refusing(n) and (share.token >= s.floors[n] or without == "shares respect the floor"):
                yield ("send", n), s.set(n, has=True)._replace(share=share._replace(to_send=share.to_send - {n}))
    elif share.serving == s.serving() and s.damage[share.node] == SOUND:
        is_verified = share.is_after_the_fault and (share.verifies or share.is_lacking)
        ended = s._replace(share=None, may_be_incomplete=s.may_be_incomplete and not is_verified)
        yield ("end share", share.node), ended.set(share.node, is_handed_over=share.is_hand_over)


# --- The search


def steps(s, attempts, without, *, has_damage):
    count = len(s.owners)
    yield from router_steps(s, without)
    for n in range(count):
        yield from node_steps(s, n, attempts, without, has_damage=has_damage)
    if has_damage:
        for n in range(count):
            yield from fault_steps(s, n)
            yield from healing_steps(s, n, without)
            yield from begin_share_steps(s, n, without)
        if s.share:
            yield from share_steps(s, without)
    elif without in (None, *FOR_DISASTERS) and s.epoch == 0 and not (s.round and s.round.inside is not None):
        for old in first_states(count):
            merged = tuple(any(s.has) if owner == ACTIVE else has for owner, has in zip(old.owners, s.has, strict=True))
            yield ("restore",), s._replace(owners=old.owners, has=merged, floors=old.floors, last_attempt=0, epoch=1)


def first_states(nodes):
    """One for each number of owners."""
    no = (False,) * nodes
    empty = State((), has=no, floors=(0,) * nodes, damage=(SOUND,) * nodes, is_reported=no, is_handed_over=no)
    return [empty._replace(owners=(ACTIVE,) * k + (NONE,) * (nodes - k)) for k in range(1, nodes + 1)]


def acknowledged_states(nodes):
    """Like `first_states`, but the owners have the point. That leaves room for more nodes, copies and faults."""
    return [
        state._replace(has=tuple(owner == ACTIVE for owner in state.owners), is_acknowledged=True)
        for state in first_states(nodes)
    ]


def would_answer(s, n, without):
    if s.is_refusing(n):
        return without == "gate refuses reads"
    return s.damage[n] == SOUND or without == "reads check rows"


def is_lost(s, without):
    if not s.is_acknowledged:
        return False
    is_incomplete = any(would_answer(s, n, without) and not s.has[n] for n in s.serving())
    is_gone = not any(s.has)
    return not s.serving() or (is_incomplete and not s.may_be_incomplete) or (is_gone and not s.may_be_gone)


def check(nodes, attempts, without=None, first=None, faults=0):
    """Searches for steps that lose the point."""
    return search(
        [state._replace(faults_left=faults) for state in first or first_states(nodes)],
        lambda s: steps(s, attempts, without, has_damage=faults > 0),
        lambda s: is_lost(s, without),
    )


def check_damage_ingredient(ingredient):
    """The steps that lose the point without an ingredient of `FOR_DAMAGE`, in the smallest setting that has some."""
    if ingredient == "gate refuses writes":
        lost, _ = check(2, 1, ingredient, faults=1)
    elif ingredient == "salvage keeps valid rows":
        lost, _ = check(2, 1, ingredient, acknowledged_states(2), faults=2)
    elif ingredient in ("salvage raises the floor", "shares go to copying owners", "shares respect the floor"):
        lost, _ = check(3, 1, ingredient, acknowledged_states(3)[1:2], faults=1)
    else:
        lost, _ = check(2, 1, ingredient, acknowledged_states(2), faults=1)
    return lost


def main(nodes=3, attempts=2):
    """Returns whether a point is lost although nothing was left out."""
    for ingredient in INGREDIENTS:
        show(f"without {ingredient}", *check(nodes, attempts, ingredient))
    for ingredient in FOR_DAMAGE:
        show(f"without {ingredient}", check_damage_ingredient(ingredient))
    acknowledged = acknowledged_states(nodes)
    return (
        show("with everything", *check(nodes, attempts))
        or show("with a fault during the write, on two nodes", *check(2, attempts, faults=1))
        or show("with a fault after the write", *check(nodes, attempts, first=acknowledged, faults=1))
    )


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
