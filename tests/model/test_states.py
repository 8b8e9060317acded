"""The allowed changes of an owner's status, the table of statuses, and the privileges of users."""

from __future__ import annotations

import itertools

import pytest

from etcdmeta.errors import TransitionRefused
from etcdmeta.model.entities import ShardOwner
from etcdmeta.model.states import OWNER_STATUSES, OwnerStatus, Privilege, check_owner_transition

A, C, L, F = OwnerStatus.ACTIVE, OwnerStatus.COPYING, OwnerStatus.LEAVING, OwnerStatus.FAILED

# A copy of the transitions, so that accidental changes are noticed. None: not an owner.
ALLOWED = {None: {A, C}, A: {L, F, None}, C: {A, F, None}, L: {A, F, None}, F: {A, C, None}}


@pytest.mark.parametrize(("before", "after"), [*itertools.product(ALLOWED, repeat=2)])
def test_check_owner_transition(before: OwnerStatus | None, after: OwnerStatus | None) -> None:
    if after in ALLOWED[before]:
        assert check_owner_transition(before, after)
    else:
        with pytest.raises(TransitionRefused) as refused:
            check_owner_transition(before, after)
        assert "the next status is one of" in (refused.value.rule or "")


def test_unknown_status_cannot_change() -> None:
    for step in (("resting", A), ("resting", None), (A, "resting"), (None, "resting")):
        with pytest.raises(TransitionRefused):
            check_owner_transition(*step)
    with pytest.raises(TransitionRefused, match="newer version"):
        check_owner_transition("resting", A)


def test_table_of_statuses_is_consistent() -> None:
    marks = [info.symbol.mark for info in OWNER_STATUSES.values()]
    letters = [info.symbol.letter for info in OWNER_STATUSES.values()]
    assert len({*marks, "○", "⊘", "?"}) == len({*letters, "D", "G", "?"}) == len(OWNER_STATUSES) + 3
    assert {after for info in OWNER_STATUSES.values() for after in info.next} == {*OwnerStatus, None}
    for status, info in OWNER_STATUSES.items():
        assert None in info.next, f"{status} owners can never be removed"
        assert not info.is_replica or L in info.next, f"no plan can move {status} owners"
        assert info.serves_reads or not info.is_replica, f"{status} owners do not serve, but count as copies"


@pytest.mark.parametrize(
    ("status", "serves", "takes_writes", "is_replica"),
    [(A, True, True, True), (L, True, True, False), (C, False, False, False), ("resting", False, False, False)],
)
def test_what_an_owner_does(status: str, serves: bool, takes_writes: bool, is_replica: bool) -> None:
    owner = ShardOwner(node_id=1, status=status)
    assert (owner.serves, owner.takes_writes, owner.is_replica) == (serves, takes_writes, is_replica)


@pytest.mark.parametrize(
    ("privilege", "number", "allowed"),
    [
        (Privilege.NONE, 0, {Privilege.NONE}),
        (Privilege.READ, 1, {Privilege.NONE, Privilege.READ}),
        (Privilege.WRITE, 2, {Privilege.NONE, Privilege.WRITE}),
        (Privilege.ALL, 3, set(Privilege)),
    ],
)
def test_privileges(privilege: Privilege, number: int, allowed: set[Privilege]) -> None:
    assert privilege.number == number
    assert Privilege.from_number(number) is privilege
    assert {wanted for wanted in Privilege if privilege.allows(wanted)} == allowed


def test_unknown_privilege_number() -> None:
    with pytest.raises(ValueError, match="4"):
        Privilege.from_number(4)
