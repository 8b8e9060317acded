"""InfluxDB's series key and its hash, written as plainly as possible. The library's fast code must agree with them."""

from collections.abc import Mapping

FNV_OFFSET_BASIS = 0xCBF29CE484222325
FNV_PRIME = 0x100000001B3
MEASUREMENT_ESCAPES = str.maketrans({",": r"\,", " ": r"\ "})
TAG_ESCAPES = str.maketrans({",": r"\,", " ": r"\ ", "=": r"\="})


def plain_key(measurement: str, tags: Mapping[str, str]) -> bytes:
    escaped = sorted((_escape(key, TAG_ESCAPES), _escape(value, TAG_ESCAPES)) for key, value in tags.items() if value)
    return b",".join([_escape(measurement, MEASUREMENT_ESCAPES), *map(b"=".join, escaped)])


def plain_hash(key: bytes) -> int:
    result = FNV_OFFSET_BASIS
    for byte in key:
        result = (result ^ byte) * FNV_PRIME % 2**64
    return result


def _escape(text: str, escapes: Mapping[int, str]) -> bytes:
    return text.translate(escapes).encode("utf-8", "surrogateescape")
