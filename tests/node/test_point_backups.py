"""A backup of points is ordinary Arrow for other libraries, and is refused unless it is complete and unchanged."""

import gzip
from pathlib import Path

import polars as pl
import pyarrow as pa
import pytest

from etcdmeta.errors import PointsRefused, ShardUnavailable
from etcdmeta.node.point_backups import check_points, save_points
from etcdmeta.node.tables import row_streams
from etcdmeta.node.tables.row_streams import STREAM_SCHEMA, StreamDecoder, StreamEncoder
from etcdmeta.reference.check_points import main

ROWS = [
    {"time": 1, "series": "cpu,host=a", "field": "load", "version": 7, "value": "1i"},
    {"time": 2, "series": "crc32:00000000", "field": "größe", "version": -1, "value": '"crc32:00000000\n"'},
    {"time": 3, "series": "cpu,host=b", "field": "load", "version": 2**63 - 1, "value": ""},
]


def encode(rows):
    """The parts of a stream that has a batch for each row."""
    encoder = StreamEncoder()
    return [*(encoder.encode(pa.RecordBatch.from_pylist([row], STREAM_SCHEMA)) for row in rows), encoder.finish()]


def decode(*chunks):
    decoder = StreamDecoder()
    for chunk in chunks:
        decoder.add(chunk)
        yield from decoder.take_rows().to_pylist()
    decoder.finish()


def rewrite_with_pyarrow(stream):
    table, sink = pa.ipc.open_stream(stream).read_all(), pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, table.schema) as writer:
        writer.write_table(table)
    return sink.getvalue().to_pybytes()


FIRST, SECOND, THIRD, END = encode(ROWS)
STREAM = FIRST + SECOND + THIRD + END


@pytest.fixture
def file(tmp_path):
    return tmp_path / "points.arrows"


@pytest.mark.parametrize("rows", [ROWS, []])
def test_other_libraries_load_the_stream(rows):
    stream = b"".join(encode(rows))
    assert pa.ipc.open_stream(stream).read_all().to_pylist() == rows
    assert pl.read_ipc_stream(stream).to_dicts() == rows
    assert list(decode(stream)) == rows


def test_a_file_of_the_first_format_stays_readable():
    stored = Path(__file__).with_name("points-format-1.arrows.gz")
    assert list(decode(gzip.decompress(stored.read_bytes()))) == ROWS


@pytest.mark.long
def test_a_stream_is_complete_only_with_its_last_byte():
    decoder, rows = StreamDecoder(), []
    for byte in STREAM:
        with pytest.raises(PointsRefused, match=r"cut off|empty"):
            decoder.finish()
        decoder.add(bytes([byte]))
        rows += decoder.take_rows().to_pylist()
    decoder.finish()
    assert rows == ROWS


@pytest.mark.long
def test_a_change_of_any_byte_is_refused_before_its_rows_are_returned(rng):
    first, end = encode(ROWS[:1])
    for position in range(len(first + end)):
        changed = bytearray(first + end)
        changed[position] ^= 1 << rng.randrange(8)
        rows = []
        with pytest.raises(PointsRefused):
            rows.extend(decode(changed[: len(first)], changed[len(first) :]))
        assert rows == ([] if position < len(first) else ROWS[:1])


BAD_FILES = {
    "empty": (b"", "is empty"),
    "a missing batch": (FIRST + THIRD + END, "checksum"),
    "without the last rows": (FIRST + SECOND + END, "checksum"),
    "closed early": (FIRST + END[-8:], "damaged"),
    "two backups": (STREAM + STREAM, "restore each by itself"),
    "a line end behind it": (STREAM + b"\n", "other data behind"),
    "sent as text": (STREAM.replace(b"\n", b"\r\n"), "damaged"),
    "saved by PowerShell": (STREAM.decode("latin-1").encode("utf-16"), "not a backup"),
    "an error": (b'{"error": "no owner"}', "no owner.*the read has failed"),
    "line protocol": (b"cpu load=1 1\n", "without format=arrow"),
    "rewritten": (rewrite_with_pyarrow(STREAM), "another program"),
    "cut gzip": (gzip.compress(STREAM)[:-1], "cut off"),
    "gzip of a cut stream": (gzip.compress(FIRST), "cut off"),
    "a null": (b"".join(encode([ROWS[0] | {"version": None}])), "no null"),
}


@pytest.mark.parametrize(("content", "words"), BAD_FILES.values(), ids=BAD_FILES)
def test_a_refusal_names_the_cause(file, content, words):
    file.write_bytes(content)
    with pytest.raises(PointsRefused, match=words):
        check_points(file)


def test_a_compressed_batch_is_not_unpacked(monkeypatch):
    monkeypatch.setattr(row_streams, "_WRITING", pa.ipc.IpcWriteOptions(compression="zstd"))
    with pytest.raises(PointsRefused, match="not be compressed"):
        list(decode(*encode(ROWS)))


def test_a_batch_that_is_too_large_is_refused_before_it_has_arrived():
    *_, batch = pa.ipc.MessageReader.open_stream(FIRST)
    size, huge = (number.to_bytes(8, "little") for number in (batch.body.size, 2**30))
    with pytest.raises(PointsRefused, match="at most 100 MB"):
        list(decode(FIRST.replace(size, huge)))


def test_rows_that_polars_has_filtered_become_a_backup_again(file):
    assert save_points(pl.read_ipc_stream(STREAM).filter(pl.col("time") > 1), file) == 2
    assert list(decode(file.read_bytes())) == ROWS[1:]


@pytest.mark.parametrize(
    "change",
    [
        lambda frame: frame.drop("version"),
        lambda frame: frame.with_columns(value=None),
        lambda frame: frame.with_columns(version=pl.lit("new")),
        lambda frame: frame.cast({"time": pl.Datetime("us")}),
    ],
)
def test_another_table_is_not_saved(file, change):
    with pytest.raises(PointsRefused, match="cannot save"):
        save_points(change(pl.read_ipc_stream(STREAM)), file)


def test_a_failed_read_leaves_the_older_backup(file):
    def read():
        yield pa.RecordBatch.from_pylist(ROWS, STREAM_SCHEMA)
        raise ShardUnavailable("no owner")

    file.write_bytes(STREAM)
    with pytest.raises(ShardUnavailable):
        save_points(pa.RecordBatchReader.from_batches(STREAM_SCHEMA, read()), file)
    assert [path.read_bytes() for path in file.parent.iterdir()] == [STREAM]


def test_the_command_checks_all_files_and_fails_for_one(file, capsys):
    file.write_bytes(gzip.compress(STREAM))
    assert main([f"{file}.missing", str(file)]) == 1
    printed = capsys.readouterr()
    assert printed.out == f"{file}: complete, 3 rows\n"
    assert printed.err.startswith(f"error: {file}.missing: ")
