"""Tells the faults of a copy's source from those that its target may have caused."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from aiohttp import ClientError, SocketTimeoutError

from etcdmeta.copies.copy_failure import SourceFailed
from etcdmeta.errors import EtcdMetaError

_STOPPED_SENDING = (SocketTimeoutError, EOFError)


def is_link_failure(error: BaseException) -> bool:
    """Whether a request has failed because its connection was cut or silent, and not because of an answer."""
    if isinstance(error, SourceFailed) and error.__cause__ is not None:
        error = error.__cause__
    return isinstance(error, EtcdMetaError) and isinstance(error.__cause__, ClientError | OSError | EOFError)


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
