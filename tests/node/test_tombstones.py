"""Which rows tombstones cover, and their file."""

import cProfile
import pstats
import shutil
from operator import attrgetter

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from etcdmeta.model.routing import series_key
from etcdmeta.node import Row, Selection
from etcdmeta.node.data.batches import from_rows, to_rows
from etcdmeta.node.data.selection import CheckedKeys
from etcdmeta.node.data.series_keys import SplitKeys, find_tag, has_measurement, make_label
from etcdmeta.node.data.tombstone_set import TombstoneSet
from etcdmeta.node.data.tombstones import make_tombstone
from etcdmeta.node.storage.tombstone_file import TombstoneFile
from tests.sizes import examples, soak

VALUES = ["", "x", "x,", ",x", "é"]
SERIES = [
    series_key(measurement, {name: value for name, value in (("a", a), ("b", b)) if value}).decode()
    for measurement in ("m", "m n")
    for a in VALUES
    for b in VALUES
]
ROWS = from_rows([Row(time, series, field, 2, "1") for time in range(3) for series in SERIES for field in "fg"])
FIRST, SECOND = (make_tombstone(Selection("cpu", tags={"host": host}), 1, 5, 9) for host in ("a", "b\n"))

MEASUREMENTS = ["m", "m n", "m,", "a=x", "m\\"]
NAMES = ["a", "b", "a=", ",b", "a\\"]
FIELDS = ["f", "g h", "g\\ h"]
ODD_VALUES = [*VALUES, "x=y", "x y", "x\\", "x\\,a", "\\x"]


def make_key(measurement, tags):
    return series_key(measurement, tags).decode()


values = st.sampled_from(["", "x"]) | st.sampled_from(ODD_VALUES)
names = st.sampled_from("ab") | st.sampled_from(NAMES)
measurements = st.just("m") | st.sampled_from(MEASUREMENTS)
keys = st.builds(make_key, measurements, st.dictionaries(names, values, max_size=3))
moments = st.integers(0, 4) | st.sampled_from([-(2**63), 2**63 - 1])
batches = st.lists(st.builds(Row, moments, keys, st.sampled_from(FIELDS), moments, st.just("1"), st.none()), min_size=2)
selections = st.builds(
    Selection,
    st.none() | measurements,
    tags=st.dictionaries(names, values | st.lists(values), max_size=2),
    series=st.none() | st.none() | st.lists(keys).map(CheckedKeys),
    fields=st.none() | st.lists(st.sampled_from(FIELDS)),
)
tombstones = st.builds(make_tombstone, selections, st.just(-9) | moments, st.just(9) | moments, moments)


def find_versions_one_by_one(tombstones, batch):
    rows, versions = to_rows(batch), [None] * len(batch)
    for each in sorted(tombstones, key=attrgetter("version")):
        selected = set(to_rows(each.selection.filter(batch)))
        for number, row in enumerate(rows):
            if row in selected and each.start <= row.time < each.end:
                versions[number] = each.version
    return versions


def check_against_one_by_one(together, batch):
    expected = find_versions_one_by_one(together, batch)
    assert together.find_versions(batch).to_pylist() == expected
    kept = [row for row, up_to in zip(to_rows(batch), expected, strict=True) if up_to is None or row.version > up_to]
    assert to_rows(together.remove_covered(batch)) == kept


@settings(max_examples=examples(75))
@given(st.lists(tombstones, max_size=8), batches, st.booleans())
def test_a_set_covers_what_its_tombstones_cover_one_by_one(some, rows, is_sorted):
    together, batch = TombstoneSet(), from_rows(sorted(rows) if is_sorted else rows)[1:]
    for each in some:
        together.update([each])
        check_against_one_by_one(together, batch)


@pytest.mark.long
@settings(max_examples=examples(75))
@given(st.lists(keys, min_size=1))
def test_keys_that_were_split_have_the_same_measurements_and_tags(some):
    array = pa.array(some)
    split = SplitKeys(array)
    present = split.find_labels(set(map(make_label, NAMES)))
    for name in NAMES:
        assert split.find_tag(name) == find_tag(array, name)
        assert make_label(name) in present or not find_tag(array, name).drop_null()
    for name in MEASUREMENTS:
        assert pc.equal(split.measurements, make_key(name, {})) == has_measurement(array, name)


KINDS = {
    "points": lambda n: (Selection("cpu", tags={"host": str(n % 7)}), n, n + 1),
    "series": lambda n: (Selection(series=f"cpu,host={n % 7}", fields="f"), n, n + 2),
    "windows": lambda n: (Selection(), 3 * n, 3 * n + 2),
    "measurements": lambda n: (Selection(f"m{n}"), 0, 9999),
    "hosts": lambda n: (Selection(tags={"host": str(n)}), 0, 9999),
    "fields": lambda n: (Selection(fields=f"f{n}"), 0, 9999),
    "names of tags": lambda n: (Selection(tags={f"t{n}": "x"}), 0, 9999),
}


def make_many_rows(rng):
    def make_row():
        number = rng.randrange(1500)
        key = rng.choice([f"cpu,host={number % 7}", f"cpu,host={number}", f"m{number}", f"cpu,t{number % 3}=x"])
        return Row(rng.randrange(4000), key, rng.choice(["f", f"f{number}"]), rng.randrange(1500), "1")

    return from_rows([make_row() for _ in range(150)])


@pytest.mark.long
def test_more_tombstones_than_one_index_has(rng):
    together, kinds = TombstoneSet(), list(KINDS.values())
    for count in (70, 1100):
        together.update(make_tombstone(*rng.choice(kinds)(n), rng.randrange(1500)) for n in range(len(together), count))
        check_against_one_by_one(together, make_many_rows(rng))


@pytest.mark.long
@pytest.mark.parametrize("kind", [kind if kind in ("points", "names of tags") else soak(kind) for kind in KINDS])
def test_a_batch_costs_no_python_call_for_each_tombstone(kind, rng):
    together = TombstoneSet(make_tombstone(*KINDS[kind](n), 1500) for n in range(1000))
    batch = make_many_rows(rng)
    assert together.find_covered(batch).true_count
    with cProfile.Profile() as profile:
        together.find_covered(batch)
    assert pstats.Stats(profile).total_calls < len(together)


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


@pytest.mark.long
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
