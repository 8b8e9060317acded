"""Which files a copy gets, and what their fingerprints and pages show."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from etcdmeta.errors import InvalidInput
from etcdmeta.node.data.file_choice import FileRequest, choose_files
from etcdmeta.node.data.whole_files import (
    NO_FILES,
    Fingerprints,
    WholeFile,
    WholeFiles,
    find_windows,
    make_fingerprints,
    remove_name,
)
from etcdmeta.node.data.windows import Windows
from etcdmeta.node.storage.file_export import SentFile
from etcdmeta.node.wire import file_encoding

WINDOWS = Windows(start=0, width=10, total=8)
ALL = range(WINDOWS.total)


def make_file(name, first_window, last_window, megabytes_per_window=2.0):
    size = int(megabytes_per_window * 1e6 * (last_window - first_window + 1))
    return WholeFile(name, name.encode(), size, 10 * first_window, 10 * last_window + 9)


EARLY, LATE, WIDE = make_file("early", 0, 2), make_file("late", 3, 5), make_file("wide", 0, 5, 0.001)


def make_request(present=(), needed=ALL):
    return FileRequest(WholeFiles("test", list(map(remove_name, present))), WINDOWS, frozenset(needed))


@pytest.mark.parametrize(
    ("present", "needed", "files", "left"),
    [
        pytest.param([], ALL, [WIDE, EARLY, LATE], [], id="a new owner"),
        pytest.param([make_file("own", 5, 6, 0.1)], ALL, [WIDE, EARLY, LATE], [], id="direct writes"),
        pytest.param([EARLY, WIDE], ALL, [LATE], [], id="a repeated copy"),
        pytest.param([EARLY, LATE, make_file("own", 0, 5, 0.001)], ALL, [WIDE], [], id="own late points"),
        pytest.param([make_file("own", 0, 5)], ALL, [], range(6), id="after a salvage"),
        pytest.param([make_file("own", 0, 2)], ALL, [WIDE, LATE], range(3), id="a former owner"),
        pytest.param([make_file("own", 0, 2)], range(3, 8), [LATE], range(3, 6), id="beside equal digests"),
    ],
)
def test_files_travel_where_the_target_has_little(present, needed, files, left):
    choice = choose_files([WIDE, EARLY, LATE], make_request(present, needed))
    assert (choice.files, sorted(choice.left)) == (files, list(left))


def test_a_few_missed_points_come_as_rows():
    choice = choose_files([EARLY, make_file("new", 4, 4, 0.1)], make_request([make_file("own", 0, 2)], needed=[4]))
    assert (choice.files, choice.left) == ([], {4})


def test_a_file_travels_if_the_windows_that_are_not_needed_are_in_its_gap():
    request = make_request([make_file("own", 0, 4)], needed=[0, 5])
    assert choose_files([WIDE, make_file("new", 5, 5)], request).left == {0, 5}
    choice = choose_files([WIDE, make_file("new", 5, 5)], request, {WIDE: [(5, 55)]})
    assert (WIDE in choice.files, choice.left) == (True, set())
    assert request.find_times(WIDE) == WINDOWS.join_neighbours([0, 5])


@given(st.sets(st.integers(-15, 95), min_size=1), st.randoms())
def test_a_file_reaches_into_exactly_the_windows_of_its_rows(times, random):
    file = WholeFile("", b"", 1, min(times), max(times))
    gaps = [(earlier + 1, later) for earlier, later in pairwise(sorted(times))]
    gaps += [(start, random.randint(start, end)) for start, end in gaps]  # A storage may list gaps that overlap.
    random.shuffle(gaps)
    reached = [index for run in find_windows(file, WINDOWS, {file: gaps}) for index in run]
    assert reached == sorted(set(map(WINDOWS.index_at, times)))


def test_gaps_leave_the_wide_fingerprints_as_they_are():
    ours = Fingerprints.of(WholeFiles("test", [EARLY, WIDE]), WINDOWS, {WIDE: [(5, 55)]})
    assert ours.wide[1].hex() == "d9b5d972237ce8a51f09fd2e45e1bd26"  # Commit d184e961 has computed it.
    without = make_fingerprints(WholeFiles("test", [EARLY]), WINDOWS)
    assert [index for index in ALL if ours.narrow[index] != without[index]] == [0, 5]


def test_a_fingerprint_stands_for_the_files_of_its_window():
    def find_differences(files, file_format="test"):
        theirs = make_fingerprints(WholeFiles(file_format, files), WINDOWS)
        return [index for index in ALL if ours[index] != theirs[index]]

    ours = make_fingerprints(WholeFiles("test", [EARLY, LATE]), WINDOWS)
    assert ours[6:] == [NO_FILES, NO_FILES]
    assert find_differences([LATE, EARLY, EARLY._replace(name="a second one")]) == []
    assert find_differences([EARLY, LATE._replace(checksum=b"other")]) == [3, 4, 5]
    assert find_differences([EARLY, LATE, make_file("point", 1, 1)]) == [1]
    assert find_differences([EARLY, LATE], "another format") == [0, 1, 2, 3, 4, 5]


def test_no_changed_byte_of_a_page_passes_and_no_name_travels():
    sent = SentFile(EARLY._replace(name="../gate"), b"the\ncontent", bytes_to_come=5, row_bytes=0)
    page = file_encoding.encode_exported(sent)
    assert file_encoding.decode_exported(page, make_request()) == sent._replace(file=remove_name(EARLY))
    for place in range(len(page)):
        with pytest.raises(ValueError, match="checksum"):
            file_encoding.decode_exported(page[:place] + bytes([page[place] ^ 4]) + page[place + 1 :], make_request())


@pytest.mark.parametrize(
    "change",
    [(b'"total":8', b'"total":4096'), (b'"total":8', b'"total":7'), (b'"width":10', b'"width":0'), (b":29", b":-1")],
)
def test_an_invalid_request_is_refused(change):
    body = file_encoding.encode_file_request(make_request([EARLY]))
    assert file_encoding.decode_file_request(body) == make_request([EARLY])
    with pytest.raises(InvalidInput, match="whole files"):
        file_encoding.decode_file_request(body.replace(*change))
