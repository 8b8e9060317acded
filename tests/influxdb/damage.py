"""Damages InfluxDB's files in thousands of random ways, and imports and exports each.

The reader must either raise a typed error, or return data and report every problem in it. What it does not refuse must
be imported and exported without an error. Everything must stay within limits for time and memory.

Run it with ``scripts/damage --mutations 100000 --seed 7``. Seed and number determine a mutation, so a single one can be
repeated: ``--first NUMBER --mutations 1``. `tests/influxdb/test_damage.py` runs a short version.
"""

from __future__ import annotations

import argparse
import random
import re
import resource
import secrets
import time
from collections import Counter
from collections.abc import Callable, Iterator
from io import BytesIO
from typing import NamedTuple

from google.protobuf.descriptor import Descriptor, FieldDescriptor

from etcdmeta.backup.create import read_metadata as read_cluster
from etcdmeta.backup.document import read_document, write_document
from etcdmeta.backup.expired import find_expired
from etcdmeta.backup.import_source import read_source
from etcdmeta.cache.metadata import replace_records
from etcdmeta.cli.commands.import_ import format_preview, format_problems
from etcdmeta.errors import InvalidInput
from etcdmeta.influxdb import Data, Dialect, Rule, SourceUnreadable, decode, detect_source, export_data, read_metadata
from etcdmeta.store.importer import ImportRequest, preview_import, run_import
from etcdmeta.testing import local_store
from tests.influxdb.expected_problems import find_expected_problems
from tests.influxdb.fixture_files import FIXTURES, MESSAGE_FILES

MAX_SECONDS = 10.0
"""CPU time for one mutation. This is far more than any needs."""
MAX_GROWTH_KIB = 64 << 10
"""Memory by which the process may grow, after it has read the undamaged files."""

_PATH_PART = r"(?:[A-Z][A-Za-z]+|#[0-9]+)"
_PATH = re.compile(rf"(?:{_PATH_PART}\[[0-9]+\]\.)*{_PATH_PART}(?:\[[0-9]+\])?")
_WITH_LENGTH = {FieldDescriptor.TYPE_MESSAGE, FieldDescriptor.TYPE_BYTES}

EXTREMES = [0, 1, 2, 2**31 - 1, 2**31, 2**32 - 1, 2**32, 2**63 - 1, 2**63, 2**63 + 1, 2**64 - 1]
TEXTS = [b"", b"\xff\xfe", b"a", b"autogen", b"telegraf", b"\0", b"../x", b"y" * 300, "\u202e".encode(), b"$2a$10$"]
LENGTHS = [b"\xff\xff\xff\xff\x07", b"\xff" * 9 + b"\x01", b"\xff" * 11, b"\x80\x80\x80\x80\x08", b"\x7f", b"\x80\x00"]


class Span(NamedTuple):
    """The position of one field in a file: of its tag, of its length (or number), and of its value."""

    parent: Span | None
    field: FieldDescriptor
    start: int
    length_offset: int
    value_offset: int
    end: int


class Original(NamedTuple):
    """An undamaged file. ``spans`` has its fields if the file is a bare message, and is empty otherwise."""

    name: str
    content: bytes
    spans: list[Span]


def read_originals() -> list[Original]:
    """Reads all files that InfluxDB wrote, without those in ``negative``, which are damaged already."""
    bare = [path for path, _ in MESSAGE_FILES] + [FIXTURES / "v1.6-upgraded-from-0.9" / "meta.db"]
    wrapped = [*FIXTURES.glob("v0.9-server*/fetchdata-response.bin"), *FIXTURES.glob("v1.6/backup-*/*meta*")]
    files = []
    for path in sorted({*bare, *wrapped}):
        content = path.read_bytes()
        spans = list(_find_spans(content, 0, len(content), Data.DESCRIPTOR, None)) if path in bare else []
        files.append(Original(str(path.relative_to(FIXTURES)), content, spans))
    return files


def mutate(number: int, seed: int, files: list[Original]) -> tuple[str, bytes]:
    """Returns a description of the damage, and the damaged content."""
    rng = random.Random(f"{seed}:{number}")
    name, change = rng.choice(CHANGES)
    original = rng.choice(files)
    if change in FIELD_CHANGES and not original.spans:
        name, change = CHANGES[0]
    return f"{name} of {original.name}", change(original, files, rng)


# --- Damage to bytes


def _flip_bits(original: Original, files: list[Original], rng: random.Random) -> bytes:
    changed = bytearray(original.content)
    for _ in range(rng.randint(1, 3)):
        changed[rng.randrange(len(changed))] ^= 1 << rng.randrange(8)
    return bytes(changed)


def _truncate(original: Original, files: list[Original], rng: random.Random) -> bytes:
    return original.content[: rng.randrange(len(original.content))]


def _splice(original: Original, files: list[Original], rng: random.Random) -> bytes:
    b, other = original.content, rng.choice(files).content
    begin = rng.randrange(len(other))
    return b[: rng.randrange(len(b))] + other[begin : begin + rng.randint(1, 200)] + b[rng.randrange(len(b)) :]


def _swap_bytes(original: Original, files: list[Original], rng: random.Random) -> bytes:
    b, size = original.content, rng.randint(1, 8)
    one, other = sorted((rng.randrange(len(b)), rng.randrange(len(b))))
    return b[:one] + b[other : other + size] + b[one + size : other] + b[one : one + size] + b[other + size :]


def _insert_varint(original: Original, files: list[Original], rng: random.Random) -> bytes:
    at = rng.randrange(len(original.content))
    return original.content[:at] + rng.choice(LENGTHS) + original.content[at + 1 :]


def _delete_bytes(original: Original, files: list[Original], rng: random.Random) -> bytes:
    at = rng.randrange(len(original.content))
    return original.content[:at] + original.content[at + rng.randint(1, 20) :]


# --- Damage to fields. The result is usually a well-formed message.


def _swap_fields(original: Original, files: list[Original], rng: random.Random) -> bytes:
    """Swaps two fields. In half of the cases they are in the same message, so all lengths stay correct."""
    one = rng.choice(original.spans)
    near = rng.random() < 0.5
    others = [span for span in original.spans if span.parent is one.parent] if near else original.spans
    other = rng.choice(others)
    one, other = sorted((one, other), key=lambda span: span.start)
    if other.start < one.end:  # the same field, or a part of it
        return _repeat_field(original, files, rng)
    b = original.content
    return b[: one.start] + _bytes_of(b, other) + b[one.end : other.start] + _bytes_of(b, one) + b[other.end :]


def _repeat_field(original: Original, files: list[Original], rng: random.Random) -> bytes:
    span = rng.choice(original.spans)
    return _replace(original.content, span, _bytes_of(original.content, span) * 2)


def _remove_field(original: Original, files: list[Original], rng: random.Random) -> bytes:
    return _replace(original.content, rng.choice(original.spans), b"")


def _copy_field(original: Original, files: list[Original], rng: random.Random) -> bytes:
    """Replaces a field with one from any file. In half of the cases it is the same field of another message."""
    span, donor = rng.choice(original.spans), rng.choice([other for other in files if other.spans])
    alike = [other for other in donor.spans if other.field is span.field] if rng.random() < 0.5 else []
    return _replace(original.content, span, _bytes_of(donor.content, rng.choice(alike or donor.spans)))


def _change_value(original: Original, files: list[Original], rng: random.Random) -> bytes:
    """Changes a number or text, and corrects the lengths of the messages around it."""
    span = rng.choice([span for span in original.spans if span.field.type != FieldDescriptor.TYPE_MESSAGE])
    tag = original.content[span.start : span.length_offset]
    if span.field.type == FieldDescriptor.TYPE_BYTES:
        text = rng.choice(TEXTS)
        return _replace(original.content, span, tag + _varint(len(text)) + text)
    return _replace(original.content, span, tag + _varint(rng.choice(EXTREMES)))


def _change_length(original: Original, files: list[Original], rng: random.Random) -> bytes:
    """Replaces the length of a field, mostly with one that exceeds the input."""
    long = [span for span in original.spans if span.field.type in _WITH_LENGTH]
    if not long:  # the file has only counters
        return _insert_varint(original, files, rng)
    b, span = original.content, rng.choice(long)
    return b[: span.length_offset] + rng.choice(LENGTHS) + b[span.value_offset :]


FIELD_CHANGES: list[Callable[[Original, list[Original], random.Random], bytes]] = [
    _swap_fields, _repeat_field, _remove_field, _copy_field, _change_value, _change_length,
]  # fmt: skip
CHANGES = [
    (change.__name__[1:], change)
    for change in (_flip_bits, _truncate, _splice, _swap_bytes, _insert_varint, _delete_bytes, *FIELD_CHANGES)
]


def _bytes_of(content: bytes, span: Span) -> bytes:
    return content[span.start : span.end]


def _replace(content: bytes, span: Span, new: bytes) -> bytes:
    """Replaces the bytes of a field and corrects the lengths of the messages around it."""
    start, end = span.start, span.end
    parent = span.parent
    while parent is not None:
        inner = content[parent.value_offset : start] + new + content[end : parent.end]
        new = content[parent.start : parent.length_offset] + _varint(len(inner)) + inner
        start, end, parent = parent.start, parent.end, parent.parent
    return content[:start] + new + content[end:]


def _varint(number: int) -> bytes:
    out = bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*out, number])


def _read_varint(content: bytes, at: int) -> tuple[int, int]:
    number = shift = 0
    while True:
        byte = content[at]
        number |= (byte & 0x7F) << shift
        at, shift = at + 1, shift + 7
        if byte < 0x80:
            return number, at


def _find_spans(content: bytes, at: int, end: int, message: Descriptor, parent: Span | None) -> Iterator[Span]:
    while at < end:
        tag, length_offset = _read_varint(content, at)
        field = message.fields_by_number[tag >> 3]
        number, value_offset = _read_varint(content, length_offset)
        after = value_offset + number if field.type in _WITH_LENGTH else value_offset
        span = Span(parent, field, at, length_offset, value_offset, after)
        yield span
        if field.message_type is not None:
            yield from _find_spans(content, value_offset, after, field.message_type, span)
        at = after


# --- Checking the outcome


def check_outcome(content: bytes) -> str:
    """Reads the content and returns the outcome in a few words. Raises `AssertionError` if it is not allowed."""
    try:
        source = detect_source(content)
        metadata, problems = read_metadata(source.data, now=1)
    except SourceUnreadable as unreadable:
        if not (unreadable.rule and unreadable.remedy):
            raise AssertionError("the error has no rule or no remedy") from unreadable
        return "unreadable"
    assert metadata.snapshot.cluster is not None
    data = decode(source.data)
    known = Data.FromString(source.data)
    known.DiscardUnknownFields()
    if known.SerializeToString() != source.data:
        assert problems.counts[Rule.ODD_ENCODING], "part of the encoding was skipped without a note"
    for problem in problems:
        assert problem.description
        assert problem.rule.resolution
        assert _PATH.fullmatch(problem.path), problem
    missing = find_expected_problems(data) - problems.counts.keys()
    assert not missing, f"not reported: {missing}"
    if problems.has_refused:
        return "import refused"
    return "imported with problems" if problems.counts else "imported"


def check_import(content: bytes) -> None:
    """Previews, imports and exports the content, as the command line does. Raises every error but a refusal."""
    try:
        source = read_source("-", BytesIO(content), now=1, timeout=1)
    except InvalidInput:
        return
    _, unlimited_policies = find_expired(source.metadata.snapshot, keep=True)
    request = ImportRequest(source.name, source.digest, replace_records(source.metadata, unlimited_policies))
    with local_store(init=False) as store:
        preview = preview_import(store, request)
        assert format_preview(preview, source)
        assert format_problems(source.problems, every=True) or not source.problems
        if preview.conflicts or source.problems.has_refused:
            return
        run_import(store, request)
        assert not store.snapshot().unreadable
        metadata = read_cluster(store)
    read_document(write_document(metadata))
    for dialect in Dialect:
        export_data(metadata, dialect)[0].SerializeToString()


def run(mutations: int, seed: int, *, first: int = 0) -> Counter[str]:
    """Checks many mutations, and counts the outcomes and the kinds of damage.

    Raises `AssertionError` with the number of the mutation that failed.
    """
    files = read_originals()
    for original in files:
        check_outcome(original.content)
    initial = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    tally: Counter[str] = Counter()
    for number in range(first, first + mutations):
        what, content = mutate(number, seed, files)
        start = time.process_time()
        try:
            outcome = check_outcome(content)
            check_import(content)
            seconds = time.process_time() - start
            assert seconds < MAX_SECONDS, f"it took {seconds:.1f} s"
            growth = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - initial
            assert growth < MAX_GROWTH_KIB, f"it took {growth} KiB of memory"
        except Exception as failure:
            raise AssertionError(f"mutation {number} of seed {seed} ({what}): {failure!r}") from failure
        tally[outcome] += 1
        tally[what.split()[0]] += 1
        tally["longest ms"] = max(tally["longest ms"], round(seconds * 1000))
        tally["memory KiB"] = max(tally["memory KiB"], growth)
    return tally


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n\n")[0])
    parser.add_argument("--mutations", type=int, default=100_000, help="how many damaged files to check")
    parser.add_argument("--seed", type=int, default=None, help="seed of the random generator (default: a new one)")
    parser.add_argument("--first", type=int, default=0, help="number of the first mutation")
    options = parser.parse_args()
    seed = secrets.randbelow(2**32) if options.seed is None else options.seed
    print(f"seed {seed}, {options.mutations} mutations from {options.first}", flush=True)
    for what, count in sorted(run(options.mutations, seed, first=options.first).items()):
        print(f"{count:8} {what}")


if __name__ == "__main__":
    main()
