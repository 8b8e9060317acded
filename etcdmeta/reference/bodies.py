"""The bodies of requests: each is read whole and within a limit, or refused."""

import gzip
import io
import zlib

from etcdmeta.errors import PointsRefused

MAX_WRITE_BYTES = 25_000_000


def decompress(body: bytes, encoding: str) -> bytes:
    """aiohttp would take a gzip stream that was cut off for the whole."""
    try:
        if encoding.lower() not in ("", "identity"):
            body = gzip.GzipFile(fileobj=io.BytesIO(body)).read(MAX_WRITE_BYTES + 1)
    except (OSError, EOFError, zlib.error) as error:
        raise PointsRefused(f"the body is not valid gzip: {error}") from None
    if len(body) > MAX_WRITE_BYTES:
        raise PointsRefused("the body is too large", rule=f"at most {MAX_WRITE_BYTES:,} bytes", remedy="split it")
    return body
