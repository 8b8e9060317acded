"""All errors survive the conversion to ``google.rpc.Status`` and back."""

from __future__ import annotations

import base64
import inspect
from typing import Any
from urllib.parse import quote

import pytest
from google.rpc import code_pb2, error_details_pb2, status_pb2
from hypothesis import example, given
from hypothesis import strategies as st

from etcdmeta import errors
from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.durations import Duration
from etcdmeta.rpc.errors import (
    ERROR_DOMAIN,
    MAX_TEXT_BYTES,
    error_from_status,
    error_to_status,
    grpc_code,
    iter_error_classes,
)

ID = "0190a5b0-0000-7000-8000-000000000001"
ERROR_CLASSES = sorted(
    {cls for cls in iter_error_classes() if cls.__module__ == errors.__name__}, key=lambda cls: cls.__name__
)


def create_error(cls: type[EtcdMetaError], message: str = "it failed", **arguments: Any) -> EtcdMetaError:
    if issubclass(cls, errors.OutcomeUnknown):
        arguments["operation_id"] = ID
    return cls(message, **arguments)


def send(error: BaseException, **arguments: str) -> EtcdMetaError:
    """Serializes an error and reads it again, as a client does."""
    return error_from_status(status_pb2.Status.FromString(error_to_status(error, **arguments).SerializeToString()))


def test_all_error_classes_are_found() -> None:
    expected = {
        member
        for _, member in inspect.getmembers(errors, inspect.isclass)
        if issubclass(member, EtcdMetaError) and member.__module__ == errors.__name__
    }
    assert set(ERROR_CLASSES) == expected
    assert len(ERROR_CLASSES) > 60


@pytest.mark.parametrize("cls", ERROR_CLASSES, ids=lambda cls: cls.__name__)
def test_every_error_survives_the_conversion(cls: type[EtcdMetaError]) -> None:
    error = create_error(cls, value="n1", rule="names are unique", remedy="use another one")

    arrived = send(error)

    assert type(arrived) is cls
    assert (arrived.message, arrived.value, arrived.rule, arrived.remedy) == (
        "it failed",
        "n1",
        "names are unique",
        "use another one",
    )
    assert str(arrived) == str(error)
    assert arrived.reason == error.reason
    assert getattr(arrived, "operation_id", None) == getattr(error, "operation_id", None)


def test_missing_texts_stay_missing() -> None:
    for cls in ERROR_CLASSES:
        arrived = send(create_error(cls))
        assert (arrived.value, arrived.rule, arrived.remedy) == (None, None, None), cls


def test_reasons_are_unique() -> None:
    reasons = [cls.reason for cls in ERROR_CLASSES]
    assert len(reasons) == len(set(reasons))


CODES = {
    "InvalidName": "INVALID_ARGUMENT",
    "DurationTooLow": "INVALID_ARGUMENT",
    "UnreadableRequest": "INVALID_ARGUMENT",
    "DatabaseNotFound": "NOT_FOUND",
    "DatabaseExists": "ALREADY_EXISTS",
    "ServiceWouldEnd": "FAILED_PRECONDITION",
    "NodeRemoved": "FAILED_PRECONDITION",
    "ClusterRestored": "FAILED_PRECONDITION",
    "UnsupportedVersion": "UNIMPLEMENTED",
    "Unavailable": "UNAVAILABLE",
    "AgentBehind": "UNAVAILABLE",
    "StoreClosed": "UNAVAILABLE",
    "Unauthenticated": "UNAUTHENTICATED",
    "PermissionDenied": "PERMISSION_DENIED",
    "TooManyStreams": "RESOURCE_EXHAUSTED",
    "ConflictPersists": "ABORTED",
    "Fenced": "ABORTED",
    "OutcomeUnknown": "UNKNOWN",
    "WaitTimedOut": "DEADLINE_EXCEEDED",
    "Defect": "INTERNAL",
}


@pytest.mark.parametrize(("name", "code"), CODES.items())
def test_grpc_codes(name: str, code: str) -> None:
    assert code_pb2.Code.Name(error_to_status(create_error(getattr(errors, name))).code) == code


def test_an_unknown_reason_becomes_a_general_error() -> None:
    """A client that does not know the reason creates an error for the gRPC code, with the same texts."""
    for cls in ERROR_CLASSES:
        status = error_to_status(create_error(cls, value=7, rule="a rule", remedy="a remedy"))
        info = _info(status)
        info.reason = "UNKNOWN_REASON"
        _replace(status, info)

        arrived = error_from_status(status)

        assert grpc_code(arrived) == status.code or status.code == code_pb2.UNKNOWN, cls
        assert (arrived.message, arrived.value, arrived.rule, arrived.remedy) == (
            "it failed",
            7,
            "a rule",
            "a remedy",
        ), cls


@pytest.mark.parametrize("code", code_pb2.Code.values())
def test_a_status_without_details_becomes_an_error(code: int) -> None:
    arrived = error_from_status(status_pb2.Status(code=code, message="from a proxy"))
    assert isinstance(arrived, EtcdMetaError)
    assert arrived.message == "from a proxy"
    assert not isinstance(arrived, errors.OutcomeUnknown)


def test_an_unknown_outcome_keeps_its_operation_id() -> None:
    status = status_pb2.Status(code=code_pb2.UNKNOWN, message="unknown outcome")
    info = error_details_pb2.ErrorInfo(reason="MAYBE", domain=ERROR_DOMAIN, metadata={"operationId": ID})
    status.details.add().Pack(info)
    arrived = error_from_status(status)
    assert isinstance(arrived, errors.OutcomeUnknown)
    assert arrived.operation_id == ID


def test_foreign_and_invalid_details_are_ignored() -> None:
    status = error_to_status(errors.DatabaseNotFound("no database"))
    ours = status.details[0]
    other = error_details_pb2.ErrorInfo(reason="USER_EXISTS", domain="other")
    status.ClearField("details")
    status.details.add().Pack(other)
    status.details.add(type_url=ours.type_url, value=b"\xff\xff")
    status.details.append(ours)
    assert type(error_from_status(status)) is errors.DatabaseNotFound


@pytest.mark.parametrize(
    ("value", "arrived"),
    [
        (0, 0),
        (-1, -1),
        (2**64 - 1, 2**64 - 1),
        (Duration.parse("1h"), 3_600_000_000_000),
        ("", ""),
        ("17", "17"),
        (True, "True"),
        (2**70, str(2**70)),
        (b"state/db/\xff", "state/db/\\xff"),
        ("caf\udce9", "caf\\udce9"),
        ((1, 2), "(1, 2)"),
        (None, None),
    ],
)
def test_value_keeps_its_type_if_it_is_an_integer(value: object, arrived: object) -> None:
    received = send(errors.Refused("no", value=value)).value
    assert received == arrived
    assert type(received) is type(arrived)


def test_the_operation_id_of_the_request_is_included() -> None:
    assert _info(error_to_status(errors.Refused("no"), operation_id=ID)).metadata["operationId"] == ID


def test_an_unexpected_exception_becomes_a_defect_without_details() -> None:
    status = error_to_status(RuntimeError("password=hunter2 at line 7"), incident="f00d")
    assert b"hunter2" not in status.SerializeToString()
    assert b"RuntimeError" not in status.SerializeToString()
    arrived = error_from_status(status)
    assert type(arrived) is errors.Defect
    assert "f00d" in str(arrived)
    assert error_from_status(status).__notes__ == ["see incident f00d in the agent's log"]
    assert arrived.__notes__ == ["see incident f00d in the agent's log"]


@pytest.mark.parametrize("exception", [KeyboardInterrupt(), SystemExit(3), TimeoutError("x"), ValueError()], ids=repr)
def test_every_other_exception_becomes_a_defect(exception: BaseException) -> None:
    assert type(send(exception)) is errors.Defect


LONG = ["ü" * 4000, "\udcff" * 4000, "🦀" * 4000, "%" * 9000]
TEXTS = st.text(st.characters(), max_size=3000) | st.sampled_from(LONG)


@given(message=TEXTS, value=st.none() | TEXTS | st.integers() | st.binary(max_size=4000), rule=TEXTS, remedy=TEXTS)
@example(message="🦀" * 4000, value="🦀" * 4000, rule="🦀" * 4000, remedy="🦀" * 4000)
def test_long_texts_fit_into_the_trailers(message: str, value: object, rule: str, remedy: str) -> None:
    status = error_to_status(
        errors.OutcomeUnknown(message, operation_id=ID, value=value, rule=rule, remedy=remedy), incident="0" * 32
    )
    details = len(base64.b64encode(status.SerializeToString()))
    sent = details + len(quote(status.message)) + len("grpc-status-details-bingrpc-messagegrpc-status") + 3 * 32
    assert sent < 8 * 1024
    arrived = error_from_status(status)
    assert isinstance(arrived, errors.OutcomeUnknown)
    assert len(arrived.message.encode()) <= MAX_TEXT_BYTES["message"]
    if len(message.encode("utf-8", "backslashreplace")) <= MAX_TEXT_BYTES["message"]:
        assert arrived.message == message.encode("utf-8", "backslashreplace").decode()
    else:
        assert arrived.message.endswith("…")


def _info(status: status_pb2.Status) -> error_details_pb2.ErrorInfo:
    info = error_details_pb2.ErrorInfo()
    assert status.details[0].Unpack(info)
    return info


def _replace(status: status_pb2.Status, info: error_details_pb2.ErrorInfo) -> None:
    status.ClearField("details")
    status.details.add().Pack(info)
