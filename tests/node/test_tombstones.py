"""Which rows tombstones cover, and their file."""

import shutil

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from etcdmeta.model.routing import series_key
from etcdmeta.node import Row, Selection
from etcdmeta.node.batches import from_rows, to_rows
from etcdmeta.node.storage.tombstone_file import TombstoneFile
from etcdmeta.node.tombstone_set import TombstoneSet
from etcdmeta.node.tombstones import make_tombstone
from tests.sizes import examples

VALUES = ["", "x", "x,", ",x", "é"]
SERIES = [
    series_key(measurement, {name: value for name, value in (("a", a), ("b", b)) if value}).decode()
    for measurement in ("m", "m n")
    for a in VALUES
    for b in VALUES
]
ROWS = from_rows([Row(time, series, field, 2, "1") for time in range(3) for series in SERIES for field in "fg"])
FIRST, SECOND = (make_tombstone(Selection("cpu", tags={"host": host}), 1, 5, 9) for host in ("a", "b\n"))

selections = st.builds(
    Selection,
    st.sampled_from([None, "m"]),
    tags=st.dictionaries(st.sampled_from("ab"), st.sampled_from(VALUES) | st.lists(st.sampled_from(VALUES))),
    series=st.none() | st.lists(st.sampled_from(SERIES)),
    fields=st.sampled_from([None, None, "f", ()]),
)
tombstones = st.builds(make_tombstone, selections, st.integers(0, 2), st.integers(1, 3), st.integers(1, 3))


@settings(max_examples=examples(400))
@given(st.lists(tombstones, max_size=8))
def test_a_set_covers_what_its_tombstones_cover_one_by_one(some):
    together, kept = TombstoneSet(), set(to_rows(ROWS))
    for each in some:
        selected = to_rows(each.selection.filter(ROWS))
        kept -= {row for row in selected if each.start <= row.time < each.end and row.version <= each.version}
        together.update([each])
        assert set(to_rows(together.remove_covered(ROWS))) == kept


@pytest.mark.parametrize("other_values", [0, 3, 10_000])
def test_the_values_of_two_tags_are_not_mixed_up(other_values):
    others = list(map(str, range(other_values)))
    selection = Selection(tags={"a": ["x,", *others], "b": ["x", *others]})
    covered = TombstoneSet([make_tombstone(selection, 0, 3, 2)]).find_covered(ROWS)
    assert to_rows(ROWS.filter(covered)) == to_rows(selection.filter(ROWS)) != []


@pytest.mark.parametrize("later", [(1, 3, 2), (0, 2, 2), (0, 3, 1), (0, 3, 3)])
def test_a_later_tombstone_of_the_same_selection_uncovers_nothing(later):
    both = TombstoneSet([make_tombstone(Selection(), 0, 3, 2), make_tombstone(Selection(), *later)])
    assert not both.remove_covered(ROWS)


@pytest.fixture
def path(tmp_path):
    file = TombstoneFile(tmp_path, 7)
    file.add([FIRST])
    shutil.copy(tmp_path / "gate.tombstones" / "7", tmp_path / "older")
    file.note_erased([FIRST])
    file.add([SECOND, FIRST])
    return tmp_path / "gate.tombstones" / "7"


def test_format_1_stays_as_it_is(tmp_path, path):
    assert path.read_text().splitlines() == [
        'b04fd209 {"measurement":"cpu","tags":{"host":["a"]},"start":1,"end":5,"version":9}',
        'f2468222 {"measurement":"cpu","tags":{"host":["b\\n"]},"start":1,"end":5,"version":9}',
        "c19a5448 format 1, count 2",
    ]
    assert (tmp_path / "gate.erased" / "7").read_text() == "96a429d3 2 1"
    file = TombstoneFile(tmp_path, 7)
    assert (list(file.all), file.list_unerased(), file.damage) == ([FIRST, SECOND], [SECOND], "")


def test_each_change_of_the_file_is_damage_and_invents_no_tombstone(tmp_path, path):
    good = path.read_bytes()
    flipped = [good[:at] + bytes([good[at] ^ 1]) + good[at + 1 :] for at in range(len(good))]
    cut = [good[:length] for length in range(len(good) - 1)]
    for content in [*flipped, *cut, (tmp_path / "older").read_bytes()]:
        path.write_bytes(content)
        file = TombstoneFile(tmp_path, 7)
        assert file.damage
        assert set(file.all) <= {FIRST, SECOND}


def test_the_file_of_another_shard_deletes_nothing(tmp_path, path):
    shutil.copy(path, path.with_name("8"))
    file = TombstoneFile(tmp_path, 8)
    assert file.damage
    assert not file.all


def test_only_healing_ends_the_damage(tmp_path, path):
    shutil.rmtree(path.parent)
    TombstoneFile(tmp_path, 7).add([SECOND])
    file = TombstoneFile(tmp_path, 7)
    assert file.damage
    file.end_damage()
    healed = TombstoneFile(tmp_path, 7)
    assert (healed.damage, healed.list_unerased()) == ("", [SECOND])


def test_unreadable_counts_only_repeat_the_erasure(tmp_path, path):
    (tmp_path / "gate.erased" / "7").write_bytes(b"\xff")
    file = TombstoneFile(tmp_path, 7)
    assert (file.damage, file.list_unerased()) == ("", [FIRST, SECOND])


@pytest.mark.usefixtures("path")
def test_a_row_that_returns_during_another_erasure_is_erased_again(tmp_path):
    file = TombstoneFile(tmp_path, 7)
    assert not file.hide_deleted(from_rows([Row(1, "cpu,host=a", "f", 1, "1")]))
    file.note_erased([SECOND])
    assert file.list_unerased() == [FIRST, SECOND]
