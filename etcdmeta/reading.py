"""Reads files and standard input: within a limit, and text in the encodings that editors and shells write.

``etcdmeta help input`` lists the limits. The errors here are also the ones of Python's own functions (`OSError`,
`ValueError`), so that each caller reports them as it reports a missing or damaged file.
"""

from __future__ import annotations

import errno
import io
import json
import os
import re
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import IO, Any, Final

MIB: Final = 1 << 20
MAX_PASSWORD_BYTES: Final = 4096
MAX_SETTINGS_BYTES: Final = MIB
"""The configuration file, and the small files that agents and commands keep."""
MAX_TEXT_BYTES: Final = 16 * MIB
"""Certificates, and statements on standard input."""
MAX_INFLUXDB_BYTES: Final = 256 * MIB
MAX_BACKUP_BYTES: Final = 2048 * MIB
"""Also for cache files."""
MAX_DOCUMENT_BYTES: Final = 4096 * MIB
MAX_JSON_KEYS: Final = 1000
"""In one object."""
MAX_NESTING: Final = 64

Limit = int | Callable[[bytes], int]
"""Bytes, or a function that gets the beginning of the content and returns them. It may raise for a wrong file."""


def read_file(path: str | os.PathLike[str], limit: Limit) -> bytes:
    """Return the content. Raises `OSError`, also if it exceeds the limit or the memory."""
    with open(path, "rb") as file:
        return read_stream(file, limit)


_PACKINGS: Final = (
    (0, b"\x1f\x8b", "compressed with gzip"),
    (0, b"\x28\xb5\x2f\xfd", "compressed with zstd"),
    (0, b"\xfd7zXZ\0", "compressed with xz"),
    (0, b"BZh", "compressed with bzip2"),
    (0, b"PK\x03\x04", "a zip archive"),
    (257, b"ustar", "a tar archive"),
)


def describe_packing(head: bytes) -> str:
    """What a file with this beginning is, such as "a tar archive". Empty if it is not packed."""
    return next((name for offset, magic, name in _PACKINGS if head.startswith(magic, offset)), "")


def is_bolt_database(head: bytes) -> bool:
    """Whether a file has the format of etcd's snapshots and of InfluxDB's raft log."""
    return head.startswith((0xED0CDAED).to_bytes(4, "little"), 16)


def expand_home(path: str | Path) -> Path:
    """Expand ``~`` and ``~user``. As in a shell, the name of an unknown user stays as it is."""
    return Path(os.path.expanduser(path))


def read_stream(stream: IO[bytes], limit: Limit) -> bytes:
    """Like `read_file`. Memory is taken only for what has arrived, and a file that is too large is not read."""
    chunk, size = stream.read(MIB), 0
    most = limit if isinstance(limit, int) else limit(chunk)
    with suppress(OSError):  # a stream in memory
        size = os.fstat(stream.fileno()).st_size
    with io.BytesIO() as content:
        try:
            while max(size, content.tell() + len(chunk)) <= most:
                content.write(chunk)
                if len(chunk) < MIB:
                    return content.getvalue()
                chunk = stream.read(MIB)
        except MemoryError:
            raise OSError(errno.ENOMEM, "it does not fit into the memory of this process") from None
    raise OSError(errno.EFBIG, f"it is larger than the limit of {most // MIB:,} MiB")


def as_binary(stream: IO[str]) -> IO[bytes]:
    """The bytes behind a text stream such as stdin, whose own encoding depends on the locale."""
    return getattr(stream, "buffer", None) or io.BytesIO(stream.read().encode("utf-8", "surrogateescape"))


def decode_text(content: bytes, errors: str = "strict") -> str:
    """Decode UTF-8, UTF-16 or UTF-32, without the byte order mark. Raises `UnicodeDecodeError`."""
    return content.decode(json.detect_encoding(content), errors).lstrip("\ufeff")


def read_text(stream: IO[bytes], limit: int) -> str:
    r"""Return the text with ``\n`` at the end of lines. Raises `OSError`, also for another encoding."""
    try:
        return re.sub(r"\r\n?", "\n", decode_text(read_stream(stream, limit)))
    except UnicodeDecodeError as error:
        raise OSError(errno.EILSEQ, f"byte {error.start + 1} is not UTF-8; save it as UTF-8") from None


def read_password(stream: IO[bytes]) -> str:
    """Return the first line. In UTF-8 the rest stays in the stream. Raises `OSError`, `UnicodeDecodeError`."""
    line = stream.readline(MAX_PASSWORD_BYTES + 1)
    if len(line) > MAX_PASSWORD_BYTES:
        raise OSError(errno.EFBIG, f"its first line is longer than the limit of {MAX_PASSWORD_BYTES} bytes")
    if not json.detect_encoding(line[:4].ljust(4, b" ")).startswith("utf-8"):  # the byte 0A was part of a character
        line += stream.read(2 * MAX_PASSWORD_BYTES - len(line))
    return re.split(r"[\r\n]", decode_text(line))[0]


def read_pem(path: str | os.PathLike[str]) -> bytes:
    """Return certificates or a key as plain ASCII, which is all that gRPC reads. Raises `OSError`."""
    text = decode_text(read_file(path, MAX_TEXT_BYTES), "replace").replace("\ufeff", "")  # of joined files
    return re.sub(r"\r\n?", "\n", text).encode("ascii", "replace")


def read_json(path: str | os.PathLike[str]) -> Any:
    """Return the value in a small file. Raises `OSError`, `ValueError`."""
    value = parse_json(read_file(path, MAX_SETTINGS_BYTES))
    check_nesting(value)
    return value


def parse_json(content: bytes) -> Any:
    """Raises `ValueError`, also for a key that is given twice, and for numbers that are not finite."""
    # Parsed, an empty object takes 25 times its size. Those of real files take at least 10 bytes.
    most = 100_000 + len(content) // 8
    text = decode_text(content)
    brackets = _count_brackets(text)
    if brackets > most:
        # Those in strings, such as the values of custom records, cost nothing. Finding them is too slow for every file.
        brackets -= sum(_count_brackets(string[0]) for string in _JSON_STRING.finditer(text))
    if brackets > most:
        raise ValueError("it consists of empty objects or lists")
    try:
        return json.loads(text, object_pairs_hook=_to_object, parse_float=_to_finite, parse_constant=_to_finite)
    except RecursionError:
        raise ValueError(_TOO_DEEP) from None


def _count_brackets(text: str) -> int:
    return text.count("{") + text.count("[")


_JSON_STRING: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"?')
_TOO_DEEP: Final = f"it is nested deeper than the limit of {MAX_NESTING} levels"


def check_nesting(value: object) -> None:
    """Raises `ValueError` if lists and dicts are nested too deeply."""
    level = [value]
    for _ in range(MAX_NESTING + 1):
        containers = [each for each in level if isinstance(each, dict | list)]
        if not containers:
            return
        level = [item for each in containers for item in (each.values() if isinstance(each, dict) else each)]
    raise ValueError(_TOO_DEEP)


def parse_toml(text: str) -> dict[str, Any]:
    """Raises `ValueError`."""
    import tomllib  # noqa: PLC0415 - most processes read no such file

    # The parser needs quadratic memory for the parts of a dotted key.
    part = r"""[ \t]*+(?:[\w-]++|"(?:\\.|[^"\\\n])*+"|'[^'\n]*+')[ \t]*+"""
    if re.search(rf"\.(?:{part}\.){{{MAX_NESTING}}}", text):
        raise ValueError(_TOO_DEEP)
    try:
        value = tomllib.loads(text)
    except RecursionError:
        raise ValueError(_TOO_DEEP) from None
    check_nesting(value)
    return value


def _to_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(pairs) > MAX_JSON_KEYS:
        raise ValueError(f"an object has more than the limit of {MAX_JSON_KEYS} keys")
    result = dict(pairs)
    if len(result) < len(pairs):
        key, _ = Counter(key for key, _ in pairs).most_common(1)[0]
        raise ValueError(f"an object has the key {key[:60]!r} twice")
    return result


def _to_finite(text: str) -> float:
    if abs(number := float(text)) < float("inf"):
        return number
    raise ValueError(f"{text[:60]} is not a finite number")
