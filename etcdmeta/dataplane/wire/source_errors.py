"""Tells the faults of a copy's source from those that its target may have caused."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from aiohttp import SocketTimeoutError

from etcdmeta.copies.copy_failure import SourceFailed
from etcdmeta.errors import EtcdMetaError

_STOPPED_SENDING = (SocketTimeoutError, EOFError)


@contextmanager
def blaming_source(*, unless: type[EtcdMetaError] | tuple[()] = ()) -> Iterator[None]:
    """Raises `SourceFailed` if the source has refused a request, or has stopped sending.

    An error of the connection stays as it is: it may be the target that cannot connect, and then another one helps.
    ``unless``: a refusal that the caller handles.
    """
    try:
        yield
    except unless:
        raise
    except EtcdMetaError as error:
        if error.__cause__ is None or isinstance(error.__cause__, _STOPPED_SENDING):
            raise SourceFailed(error.message) from error
        raise
