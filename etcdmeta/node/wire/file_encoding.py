"""How the requests for whole files and their pages look. "Whole files" in schemas/README.md describes it."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import Annotated, Self, TypeVar

from pydantic import ConfigDict, Field, NonNegativeInt, model_validator

from etcdmeta.errors import InvalidInput
from etcdmeta.model.bounded_json import JSON_LIMITS, BoundedModel
from etcdmeta.node.data.file_choice import BegunFile, FileRequest
from etcdmeta.node.data.row_json import Int64
from etcdmeta.node.data.whole_files import CheckedWindow, Fingerprints, OfferedDigest, WholeFile, WholeFiles
from etcdmeta.node.data.windows import DIGEST_BYTES, WINDOWS_PER_GROUP, Windows
from etcdmeta.node.storage.file_export import ExportEnd, SentFile
from etcdmeta.node.storage.window_check import CheckRequest

_FILE, _LAST, _WINDOWS = b"F", b"L", b"W"
_CHECKSUM_BYTES = 4

_Digest = Annotated[bytes, Field(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]


class _Body(BoundedModel):
    model_config = ConfigDict(ser_json_bytes="hex", val_json_bytes="hex")

    def encode(self) -> bytes:
        return self.model_dump_json().encode()


_Request = TypeVar("_Request", bound=_Body)


class _FileBody(_Body):
    checksum: bytes
    size: NonNegativeInt
    first_time: Int64
    last_time: Int64

    @model_validator(mode="after")
    def _require_order(self) -> Self:
        if self.first_time > self.last_time:
            raise ValueError("the file ends before it begins")
        return self

    @classmethod
    def of(cls, file: WholeFile) -> _FileBody:
        return cls(checksum=file.checksum, size=file.size, first_time=file.first_time, last_time=file.last_time)

    def to_file(self) -> WholeFile:
        return WholeFile("", self.checksum, self.size, self.first_time, self.last_time)


class _WindowsBody(_Body):
    start: Int64
    width: Annotated[Int64, Field(ge=1)]
    total: Annotated[int, Field(ge=1, le=WINDOWS_PER_GROUP)]

    def to_windows(self) -> Windows:
        return Windows(self.start, self.width, self.total)


class _BegunBody(_Body):
    file: _FileBody
    size: NonNegativeInt
    checksum: NonNegativeInt


class _ExportBody(_WindowsBody):
    format: str
    files: list[_FileBody]
    needed: list[NonNegativeInt]
    begun: _BegunBody | None = None
    knows_gaps: bool = False


class _CheckBody(_WindowsBody):
    fingerprints: list[_Digest]
    narrow_fingerprints: list[_Digest] | None = None
    is_urgent: bool


class _FileHeader(_FileBody):
    bytes_to_come: NonNegativeInt
    row_bytes: NonNegativeInt
    skipped: NonNegativeInt = 0


class _LastPage(_Body):
    left: list[NonNegativeInt]
    row_bytes: NonNegativeInt
    digests: list[tuple[NonNegativeInt, _Digest, _Digest, bool]]


class _WindowsPage(_Body):
    windows: list[tuple[_Digest | None, _Digest | None]]


# --- Requests. The functions that decode raise `InvalidInput`.


def encode_file_request(request: FileRequest) -> bytes:
    files, needed = list(map(_FileBody.of, request.present.files)), sorted(request.needed)
    body = _ExportBody(**request.windows._asdict(), format=request.present.format, files=files, needed=needed)
    body.knows_gaps = request.knows_gaps
    if (begun := request.begun) is not None:
        body.begun = _BegunBody(file=_FileBody.of(begun.file), size=begun.size, checksum=begun.checksum)
    return body.encode()


def decode_file_request(content: bytes) -> FileRequest:
    body = _decode_request(_ExportBody, content)
    if max(body.needed, default=0) >= body.total:
        raise _refuse_request()
    present = WholeFiles(body.format, [file.to_file() for file in body.files])
    begun = None if body.begun is None else BegunFile(body.begun.file.to_file(), body.begun.size, body.begun.checksum)
    return FileRequest(present, body.to_windows(), frozenset(body.needed), begun, body.knows_gaps)


def encode_check_request(request: CheckRequest) -> bytes:
    wide, narrow = map(list, request.fingerprints)
    body = _CheckBody(**request.windows._asdict(), fingerprints=wide, is_urgent=request.is_urgent)
    if narrow != wide:
        body.narrow_fingerprints = narrow
    return body.encode()


def decode_check_request(content: bytes) -> CheckRequest:
    body = _decode_request(_CheckBody, content)
    fingerprints = Fingerprints(wide=body.fingerprints, narrow=body.narrow_fingerprints or body.fingerprints)
    if any(len(each) != body.total for each in fingerprints):
        raise _refuse_request()
    return CheckRequest(body.to_windows(), fingerprints, body.is_urgent)


def _decode_request(kind: type[_Request], content: bytes) -> _Request:
    try:
        return kind.model_validate_json(content, strict=True)
    except ValueError:
        raise _refuse_request() from None


def _refuse_request() -> InvalidInput:
    rule = f"it describes up to {WINDOWS_PER_GROUP:,} windows of a shard, and the asker's files, in {JSON_LIMITS}"
    return InvalidInput("invalid request for whole files", rule=rule, remedy="see `etcdmeta help wire`")


# --- Pages. The functions that decode raise ValueError.


def encode_exported(part: SentFile | ExportEnd) -> bytes:
    if isinstance(part, ExportEnd):
        return _seal(_LAST, _LastPage(left=list(part.left), row_bytes=part.row_bytes, digests=list(part.digests)))
    described = _FileBody.of(part.file).model_dump()
    header = _FileHeader(**described, bytes_to_come=part.bytes_to_come, row_bytes=part.row_bytes, skipped=part.skipped)
    return _seal(_FILE, header, part.content)


def decode_exported(page: bytes, request: FileRequest) -> SentFile | ExportEnd:
    if page.startswith(_FILE):
        return _decode_file(*_unseal(_FILE, page), request)
    line, _ = _unseal(_LAST, page)
    last = _LastPage.model_validate_json(line, strict=True)
    digests = list(map(OfferedDigest._make, last.digests))
    if not request.needed.issuperset([*last.left, *(offer.window for offer in digests)]):
        raise ValueError("the request has no such window")
    return ExportEnd(last.left, last.row_bytes, digests)


def decode_cut_file(beginning: bytes, request: FileRequest) -> SentFile:
    """Returns what has arrived of a file's page. It has no checksum yet, so the source must confirm its content."""
    if not beginning.startswith(_FILE):
        raise ValueError("the page has no file")
    end = beginning.index(b"\n")
    # The last bytes may belong to the page's checksum.
    content = beginning[end + 1 : -_CHECKSUM_BYTES]
    return _decode_file(beginning[len(_FILE) : end], content, request)._replace(is_cut=True)


def _decode_file(line: bytes, content: bytes, request: FileRequest) -> SentFile:
    header, begun = _FileHeader.model_validate_json(line, strict=True), request.begun
    if header.skipped and (begun is None or (begun.file, begun.size) != (header.to_file(), header.skipped)):
        raise ValueError("the request has no such beginning of a file")
    return SentFile(header.to_file(), content, header.bytes_to_come, header.row_bytes, header.skipped)


def encode_checked(windows: Sequence[CheckedWindow]) -> bytes:
    return _seal(_WINDOWS, _WindowsPage(windows=list(windows)))


def decode_checked(page: bytes) -> list[CheckedWindow]:
    line, _ = _unseal(_WINDOWS, page)
    return list(map(CheckedWindow._make, _WindowsPage.model_validate_json(line, strict=True).windows))


def _seal(kind: bytes, header: _Body, content: bytes = b"") -> bytes:
    line = kind + header.encode() + b"\n"
    return b"".join([line, content, zlib.crc32(content, zlib.crc32(line)).to_bytes(_CHECKSUM_BYTES)])


def _unseal(kind: bytes, page: bytes) -> tuple[bytes, bytes]:
    """Returns the header's JSON, and the content."""
    sealed, checksum = memoryview(page)[:-_CHECKSUM_BYTES], page[-_CHECKSUM_BYTES:]
    if not page.startswith(kind) or zlib.crc32(sealed) != int.from_bytes(checksum):
        raise ValueError("the page does not match its checksum")
    end = page.index(b"\n")
    return page[len(kind) : end], page[end + 1 : -_CHECKSUM_BYTES]
