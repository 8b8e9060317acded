"""What the next try of a copy may skip: compared times, the beginning of a file, and nothing that has not arrived."""

import asyncio
import zlib

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from etcdmeta.copies.copying import CopyJob, CopySource
from etcdmeta.copies.headway import Headway
from etcdmeta.dataplane.wire import read_ahead
from etcdmeta.dataplane.wire.read_ahead import ReadAhead
from etcdmeta.node.data.file_choice import BegunFile
from etcdmeta.node.data.whole_files import remove_name
from etcdmeta.node.data.windows import TimeRange
from etcdmeta.node.repair.resumption import Resumption, Resumptions
from etcdmeta.node.storage.file_export import SentFile
from etcdmeta.node.wire import file_encoding
from etcdmeta.replication.tickets import Ticket
from tests.node.test_file_choice import EARLY, LATE, make_request
from tests.sizes import examples

RANGES = st.lists(st.builds(TimeRange, st.integers(0, 20), st.integers(0, 20)), max_size=6)


@settings(max_examples=examples(500))
@given(RANGES, st.integers(0, 20), st.integers(0, 20))
def test_exactly_the_compared_beginning_is_skipped(compared, start, end):
    resumption = Resumption()
    for times in compared:
        resumption.note_compared(times)
    open_times = set(range(start, end)).difference(*(range(*times) for times in compared))
    expected = [TimeRange(min(open_times), end)] if open_times else []
    assert resumption.skip_compared([TimeRange(start, end)]) == expected


def make_job(headway, attempt=3, source=1, epoch=1):
    ticket = Ticket(1, epoch, source, 7, attempt, 1)
    return CopyJob(None, None, CopySource(source, "", ""), attempt, None, ticket, None, headway)


@pytest.mark.parametrize(
    ("change", "skips"), [({}, True), ({"attempt": 4}, False), ({"epoch": 2}, False), ({"source": 2}, False)]
)
def test_compared_times_count_only_while_the_node_gets_all_writes(change, skips):
    resumptions, times, copies = Resumptions(), TimeRange(0, 10), [Headway() for _ in range(20)]
    for headway in copies:
        resumptions.begin_try(make_job(headway)).note_compared(times)
    for headway in copies:
        assert resumptions.begin_try(make_job(headway, **change)).skip_compared([times]) == ([] if skips else [times])


def test_a_merge_begins_anew():
    resumptions, times = Resumptions(), TimeRange(0, 10)
    resumptions.begin_try(make_job(None, attempt=0)).note_compared(times)
    assert resumptions.begin_try(make_job(None, attempt=0)).skip_compared([times]) == [times]


def test_the_memory_for_cut_files_is_limited_and_returns_with_the_end_of_a_copy(monkeypatch):
    monkeypatch.setattr("etcdmeta.node.repair.resumption._MAX_CUT_BYTES", 3)
    resumptions, first, second = Resumptions(), Headway(), Headway()
    resumptions.begin_try(make_job(first)).cut_file = SentFile(EARLY, b"the", bytes_to_come=0, row_bytes=0)
    assert not resumptions.begin_try(make_job(second)).has_room_for_cut_file
    next_attempt = resumptions.begin_try(make_job(first, attempt=4))
    assert (next_attempt.cut_file.content, next_attempt.has_room_for_cut_file) == (b"the", True)
    del first
    assert resumptions.begin_try(make_job(second)).has_room_for_cut_file


def test_a_cut_page_gives_only_bytes_of_the_content():
    sent = SentFile(remove_name(EARLY), b"the\ncontent", bytes_to_come=5, row_bytes=0)
    page = file_encoding.encode_exported(sent)
    header_bytes = page.index(b"\n")
    for size in range(header_bytes + 1):
        with pytest.raises(ValueError, match=r"no file|not found"):
            file_encoding.decode_cut_file(page[:size], make_request())
    cuts = [file_encoding.decode_cut_file(page[:size], make_request()) for size in range(header_bytes + 1, len(page))]
    assert all(cut.is_cut and sent.content.startswith(cut.content) for cut in cuts)
    assert cuts[-1].content == b"the\nconten"


def test_a_source_skips_only_the_bytes_that_the_target_has():
    begun = BegunFile(remove_name(EARLY), 3, zlib.crc32(b"the"))
    request = make_request()._replace(begun=begun)
    assert file_encoding.decode_file_request(file_encoding.encode_file_request(request)) == request
    assert begun.matches(EARLY, b"the content")
    assert not any([begun.matches(EARLY, b"new content"), begun.matches(EARLY, b"th"), begun.matches(LATE, b"the")])
    page = file_encoding.encode_exported(SentFile(EARLY, b" content", bytes_to_come=0, row_bytes=0, skipped=3))
    assert file_encoding.decode_exported(page, request).skipped == 3
    with pytest.raises(ValueError, match="no such beginning"):
        file_encoding.decode_exported(page, make_request())


class Stream:
    """Returns so many chunks of three bytes, and is then reset."""

    def __init__(self, chunks):
        self.left = chunks

    async def readany(self):
        if not self.left:
            raise ConnectionResetError
        self.left -= 1
        return b"abc"


def test_reading_ahead_is_bounded_and_an_error_comes_after_all_bytes(monkeypatch):
    async def read():
        source = Stream(chunks=10)
        async with ReadAhead(source) as stream:
            await asyncio.sleep(0)
            assert source.left == 8
            assert await stream.readexactly(20) == (7 * b"abc")[:20]
            assert await stream.readexactly(0) == b""
            with pytest.raises(ConnectionResetError):
                await stream.readexactly(11)
            assert stream.rest == b"cabcabcabc"

    monkeypatch.setattr(read_ahead, "_MAX_BYTES", 5)
    asyncio.run(read())
