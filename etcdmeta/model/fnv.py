"""The 64-bit FNV-1a hash. It comes from the package fnv-c, which is installed only where it needs no C compiler."""

from __future__ import annotations

from collections.abc import Callable

_OFFSET_BASIS = 0xCBF29CE484222325
_PRIME = 0x100000001B3
_LOWEST_64_BITS = 2**64 - 1


def _hash_in_python(data: bytes) -> int:
    result = _OFFSET_BASIS
    for byte in data:
        result = ((result ^ byte) * _PRIME) & _LOWEST_64_BITS
    return result


def _choose_implementation() -> Callable[[bytes], int]:
    try:
        import fnv_c  # noqa: PLC0415 - it may be missing
    except ImportError:
        return _hash_in_python
    in_c: Callable[[bytes], int] = fnv_c.fnv1a_64
    return in_c


fnv1a_64 = _choose_implementation()
