"""Converts the errors of `etcdmeta.errors` to ``google.rpc.Status``, and back.

The status has a gRPC code and the error's message, which is enough for clients in other languages. Its details are one
``google.rpc.ErrorInfo`` with the error's class (``reason``), ``value``, ``rule``, ``remedy``, ``operationId`` and
``incident``, an id for finding the error in the agent's log. Our client creates the same exception from that. If it is
older than the agent and does not know the class, it uses a general one for the gRPC code.

The status is sent in HTTP/2 trailers, which gRPC limits to 8 KiB by default. They contain the message twice:
percent-encoded and in base64. Therefore all texts are truncated.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from google.protobuf.message import DecodeError
from google.rpc import code_pb2, error_details_pb2, status_pb2

from etcdmeta import errors
from etcdmeta.errors import EtcdMetaError

ERROR_DOMAIN: Final = "etcdmeta"
DETAILS_KEY: Final = "grpc-status-details-bin"
"""The trailer that contains the status."""

MAX_TEXT_BYTES: Final = {"message": 768, "value": 512, "rule": 768, "remedy": 768, "operationId": 64, "incident": 64}
"""Maximum sizes in bytes of UTF-8. Even if percent-encoding triples the message, the trailers stay below 8 KiB."""

COMPACTED_REASON: Final = "COMPACTED"
FUTURE_REVISION_REASON: Final = "FUTURE_REVISION"
AMBIGUOUS_REASON: Final = "AMBIGUOUS"
"""Reasons for the exceptions of `etcdmeta.consensus.base`, which are not part of `etcdmeta.errors`."""
COMPACT_REVISION_KEY: Final = "compactRevision"

# The first class that matches decides. InvalidInput comes first: an error that is also `Refused` would be refused on
# any data, so the argument is at fault.
_CODES: Final[tuple[tuple[type[EtcdMetaError], int], ...]] = (
    (errors.InvalidInput, code_pb2.INVALID_ARGUMENT),
    (errors.NotFound, code_pb2.NOT_FOUND),
    (errors.AlreadyExists, code_pb2.ALREADY_EXISTS),
    (errors.Refused, code_pb2.FAILED_PRECONDITION),
    (errors.UnsupportedVersion, code_pb2.UNIMPLEMENTED),
    (errors.ClusterProblem, code_pb2.FAILED_PRECONDITION),
    (errors.Unavailable, code_pb2.UNAVAILABLE),
    (errors.Unauthenticated, code_pb2.UNAUTHENTICATED),
    (errors.PermissionDenied, code_pb2.PERMISSION_DENIED),
    (errors.AccessRefused, code_pb2.PERMISSION_DENIED),
    (errors.LimitReached, code_pb2.RESOURCE_EXHAUSTED),
    (errors.ConflictPersists, code_pb2.ABORTED),
    (errors.Fenced, code_pb2.ABORTED),
    (errors.OperationIdReused, code_pb2.FAILED_PRECONDITION),
    (errors.OutcomeUnknown, code_pb2.UNKNOWN),
    (errors.NotAcknowledged, code_pb2.UNAVAILABLE),
    (errors.DeletionIncomplete, code_pb2.UNAVAILABLE),
    (errors.WaitTimedOut, code_pb2.DEADLINE_EXCEEDED),
    (errors.StoreClosed, code_pb2.UNAVAILABLE),  # the agent is stopping; another one can answer
    (errors.Defect, code_pb2.INTERNAL),
    (EtcdMetaError, code_pb2.INTERNAL),
)

_CLASS_BY_CODE: Final = {code: kind for kind, code in reversed(_CODES)}
"""The class for an error whose reason this version does not know: the first of `_CODES` with the code."""
_INTEGER_TYPE: Final = "integer"


def error_to_status(error: BaseException, *, incident: str = "", operation_id: str = "") -> status_pb2.Status:
    """Converts an error to a status.

    An exception that is not an `EtcdMetaError` becomes a `Defect` without details, because its text is not meant for
    callers. ``operation_id``: id of the request, used if the error does not contain one.
    """
    if not isinstance(error, EtcdMetaError):
        error = _internal_error(incident)
    metadata = {
        "value": None if error.value is None else _format_value(error.value),
        "rule": error.rule,
        "remedy": error.remedy,
        "operationId": getattr(error, "operation_id", "") or operation_id,
        "incident": incident,
    }
    info = error_details_pb2.ErrorInfo(reason=error.reason, domain=ERROR_DOMAIN)
    for name, text in metadata.items():
        # An empty value is meaningful, for example as a name. An empty id is not.
        if text or (text is not None and name in {"value", "rule", "remedy"}):
            info.metadata[name] = _truncate(text, MAX_TEXT_BYTES[name])
    if _is_integer(error.value):
        info.metadata["valueType"] = _INTEGER_TYPE
    status = status_pb2.Status(code=grpc_code(error), message=_truncate(error.message, MAX_TEXT_BYTES["message"]))
    status.details.add().Pack(info)
    return status


def error_from_status(status: status_pb2.Status) -> EtcdMetaError:
    """Creates the exception that a status describes. The incident becomes a note, which tracebacks show.

    ``value`` is an int if it was one, and text otherwise.
    """
    info = _find_error_info(status)
    metadata = info.metadata if info is not None else {}
    operation_id = metadata.get("operationId", "")
    kind = (_class_by_reason(info.reason) if info is not None else None) or _class_by_code(status.code, operation_id)
    arguments: dict[str, str] = {"operation_id": operation_id} if issubclass(kind, errors.OutcomeUnknown) else {}
    error = kind(
        status.message,
        value=_parse_value(metadata.get("value"), metadata.get("valueType")),
        rule=metadata.get("rule"),
        remedy=metadata.get("remedy"),
        **arguments,
    )
    if incident := metadata.get("incident"):
        error.add_note(f"see incident {incident} in the agent's log")
    return error


def grpc_code(error: EtcdMetaError) -> int:
    """Returns the number in ``google.rpc.Code``."""
    return next(code for kind, code in _CODES if isinstance(error, kind))


def iter_error_classes(root: type[EtcdMetaError] = EtcdMetaError) -> Iterator[type[EtcdMetaError]]:
    """Yields ``root`` and all its subclasses, parents first. A class with two parents comes twice."""
    yield root
    for child in root.__subclasses__():
        yield from iter_error_classes(child)


def _class_by_reason(reason: str) -> type[EtcdMetaError] | None:
    return next((kind for kind in iter_error_classes() if kind.reason == reason), None)


def _class_by_code(code: int, operation_id: str) -> type[EtcdMetaError]:
    kind = _CLASS_BY_CODE.get(code, errors.Defect)
    # OutcomeUnknown is only useful with the id by which the caller can ask for the outcome.
    return errors.Defect if kind is errors.OutcomeUnknown and not operation_id else kind


def _find_error_info(status: status_pb2.Status) -> error_details_pb2.ErrorInfo | None:
    """Returns the details that an agent has added, or None."""
    for detail in status.details:
        info = error_details_pb2.ErrorInfo()
        if not detail.Is(info.DESCRIPTOR):
            continue
        try:
            info.ParseFromString(detail.value)
        except DecodeError:
            continue
        if info.domain == ERROR_DOMAIN:
            return info
    return None


def _internal_error(incident: str) -> errors.Defect:
    return errors.Defect(
        "internal error of the agent",
        remedy=f"see incident {incident} in the agent's log, and please report it" if incident else None,
    )


def _is_integer(value: object) -> bool:
    """Whether ``int(str(value))`` returns the same value."""
    return isinstance(value, int) and not isinstance(value, bool) and -(2**64) < value < 2**64


def _parse_value(text: str | None, kind: str | None) -> object:
    if text is None or kind != _INTEGER_TYPE:
        return text
    try:
        return int(text)
    except ValueError:
        return text


def _format_value(value: object) -> str:
    if isinstance(value, bytes):
        return value.decode("utf-8", "backslashreplace")
    # int() first, because subclasses such as Duration have another text.
    return str(int(value)) if isinstance(value, int) and _is_integer(value) else str(value)


def _truncate(text: str, max_bytes: int) -> str:
    """Cuts a text to ``max_bytes`` bytes of UTF-8, and escapes characters that protobuf strings cannot contain."""
    encoded = text[: max_bytes + 1].encode("utf-8", "backslashreplace")
    if len(encoded) <= max_bytes and len(text) <= max_bytes:
        return encoded.decode()
    return encoded[: max_bytes - 3].decode("utf-8", "ignore") + "…"
