"""Errors keep their reasons in replies."""

import copy
import pickle

import msgspec
import pytest

from coordd.errors import CompactedError, InvalidError, RequestError, reworded
from coordd.messages import reasons
from coordd.messages.client import Error, Reply, Written
from coordd.messages.codec import decode_reply, encode_reply
from coordd.messages.command import Failure
from coordd.messages.results import StepError
from tests.support.error_texts import REASONS

OTHERS = {name for name, value in vars(reasons).items() if value == name}


def test_reasons_of_the_state_and_the_others_have_different_names() -> None:
    assert not OTHERS & {reason.name for reason in REASONS}


def test_reason_is_not_inferred_from_the_text() -> None:
    assert reasons.error_of(Error("denied", "ACL token not found")).reason == ""


@pytest.mark.parametrize(
    "reply",
    [
        Error("invalid", "unreadable command", reason="NEWER"),
        Failure(7, "invalid", "unreadable command", "NEWER"),
        StepError(0, "invalid", "unreadable command", "NEWER"),
    ],
)
def test_unknown_reason_is_kept(reply: Error | Failure | StepError) -> None:
    error = reasons.error_of(reply)
    assert (type(error), error.text, error.reason) == (InvalidError, "unreadable command", "NEWER")


def test_reason_survives_a_reply_a_copy_and_a_rewording() -> None:
    error = CompactedError("compacted", "12", "REVISION_COMPACTED")
    reply = decode_reply(encode_reply(Reply(1, reasons.reply_of(error)))).body
    assert isinstance(reply, Error)
    copies: list[RequestError] = [reasons.error_of(reply), copy.copy(error), pickle.loads(pickle.dumps(error))]
    assert {(type(other), other.hint, other.reason) for other in copies} == {(CompactedError, "12", error.reason)}
    assert reworded(error, "other").reason == error.reason


def test_replies_without_a_reason_are_decoded() -> None:
    assert decode_reply(msgspec.msgpack.encode([1, ["er", "busy", "a", "", 0]])).body == Error("busy", "a")
    written = decode_reply(msgspec.msgpack.encode([1, ["wd", ["no", 7, "busy", "a"]]])).body
    assert written == Written(Failure(7, "busy", "a"))
