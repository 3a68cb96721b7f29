"""Errors keep their reasons in replies, and get them from the texts of older versions."""

import copy
import pickle
import string
from collections.abc import Iterator

import msgspec
import pytest

from coordd.errors import CompactedError, InvalidError, RequestError, reworded
from coordd.messages import reasons
from coordd.messages.client import Error, Reply, Written
from coordd.messages.codec import decode_reply, encode_reply
from coordd.messages.command import Failure
from coordd.messages.refusals import Conflict, Invalid, NotFound, Reason, Refused
from coordd.messages.results import StepError
from coordd.state.limits import MAX_FAILURE_TEXT
from coordd.state.refusals import FORMER_TEXTS
from tests.support.error_texts import ALL_PHRASES, MATCHED_PHRASES, REASONS

DERIVED = {name for texts in reasons.RELEASED_TEXTS.values() for name in texts}
SAME_TEXT = {Invalid.UNKNOWN_QUERY_SESSION: Invalid.UNKNOWN_SESSION}
USERS_STRING_IN: dict[Reason, str] = {
    Conflict.OBJECT_EXISTS: 'key "{}"',
    Conflict.OBJECT_MISSING: 'key "{}"',
    Conflict.SET_INDEX_STALE: '"{}"',
    Conflict.TEMPLATE_EXISTS: "{}",
    Conflict.QUERY_NAME_TAKEN: "{}",
    Invalid.UNKNOWN_QUERY_SESSION: "{}",
    NotFound.NO_SUCH_OBJECT: 'key "{}"',
    NotFound.UNKNOWN_QUERY: "{}",
}
"""Texts whose plain `{}` has a user's string. Elsewhere it has a number or a validated name."""


def texts_of(reason: Reason, argument: str) -> Iterator[str]:
    """Yield a refusal's text in each released wording, with `argument` for the user's strings."""
    plain = USERS_STRING_IN.get(reason, "9").format(argument)
    for template in {reason.value, FORMER_TEXTS.get(reason.name, reason.value)}:
        fields = string.Formatter().parse(template)
        yield "".join(
            literal + ("" if field is None else ascii(argument) if conversion else plain)
            for literal, field, _, conversion in fields
        )


def expected(reason: Reason) -> str:
    name = SAME_TEXT.get(reason, reason).name
    return str(name) if name in DERIVED else ""


def test_users_strings_do_not_change_the_derived_reason() -> None:
    for reason in REASONS:
        code = Refused(reason).code
        has_string = reason in USERS_STRING_IN or "!a" in reason.value
        phrases = ALL_PHRASES if reason in USERS_STRING_IN or expected(reason) else MATCHED_PHRASES
        for phrase in ("a", "it's", 'a "b"', "'\"\\\n", "ключ", *phrases) if has_string else ("a",):
            for text in texts_of(reason, phrase[:64]):
                assert reasons.derive(code, text) == expected(reason), text


def test_text_that_is_cut_off_inside_a_users_string_gets_no_other_reason() -> None:
    ending = '" does not exist: it has neither value nor lease to keep'
    key = ending.rjust(MAX_FAILURE_TEXT - len('key "'), "k")
    (text,) = texts_of(NotFound.NO_SUCH_OBJECT, key)
    assert text[:MAX_FAILURE_TEXT].endswith(ending)
    assert reasons.derive("not-found", text[:MAX_FAILURE_TEXT]) == ""


@pytest.mark.parametrize(
    "reason", [NotFound.NO_KEY_TO_KEEP, Invalid.TXN_DUPLICATE_KEY, Invalid.UNKNOWN_SESSION, Invalid.MISSING_CHECK]
)
def test_text_that_is_cut_off_is_recognized_by_its_beginning(reason: Reason) -> None:
    refusal = Refused(reason, "\U0001f511" * 64)
    assert reasons.derive(refusal.code, str(refusal)[:MAX_FAILURE_TEXT]) == reason.name


@pytest.mark.parametrize(
    ("code", "text", "reason"),
    [
        ("denied", "ACL token not found: it is unknown here, or was deleted", reasons.UNKNOWN_TOKEN),
        ("denied", "ACL token not found: it is unknown, or was deleted", reasons.UNKNOWN_TOKEN),
        ("denied", "ACL token not found: there is no such auth method", reasons.UNKNOWN_LOGIN_METHOD),
        ("invalid", "unreadable command: Invalid value 'zz' - at `$[0]`", reasons.UNREADABLE_COMMAND),
        ("invalid", "unreadable request: Invalid value 'zz' - at `$[4][0]`", reasons.UNREADABLE_REQUEST),
        ("invalid", "the command has 9 bytes, 8 are allowed", reasons.COMMAND_TOO_LARGE),
        ("invalid", "the command has 9 bytes, more than the 8 allowed", reasons.COMMAND_TOO_LARGE),
        ("conflict", "KvPut needs feature level 5, the cluster is at 4: not until", reasons.FEATURE_LEVEL_TOO_LOW),
        ("conflict", "a standby needs feature level 5, the cluster is at 4: not until", reasons.FEATURE_LEVEL_TOO_LOW),
        ("no-leader", "this is a join port: send requests to a client port", reasons.JOIN_PORT),
        ("outcome-unknown", "no response; the write may or may not have taken effect", reasons.UNCONFIRMED_WRITE),
    ],
)
def test_released_text_is_recognized_only_as_a_whole_and_with_its_code(code: str, text: str, reason: str) -> None:
    assert reasons.derive(code, text) == reason
    assert reasons.derive("busy", text) == ""
    for quoting_code in ("denied", "invalid", "conflict", "not-found"):
        assert reasons.derive(quoting_code, f'permission denied: token lacks permission on "{text}"') == ""


def test_reasons_of_the_state_and_the_others_have_different_names() -> None:
    others = {name for name, value in vars(reasons).items() if value == name}
    of_state = {reason.name for reason in REASONS}
    assert not others & of_state
    assert others | of_state >= DERIVED


@pytest.mark.parametrize(
    "reply",
    [
        Error("invalid", "unreadable command", reason="NEWER"),
        Failure(7, "invalid", "unreadable command", "NEWER"),
        StepError(0, "invalid", "unreadable command", "NEWER"),
    ],
)
def test_sent_reason_is_preferred_to_the_text(reply: Error | Failure | StepError) -> None:
    error = reasons.error_of(reply)
    assert (type(error), error.text, error.reason) == (InvalidError, "unreadable command", "NEWER")


def test_reason_survives_a_reply_a_copy_and_a_rewording() -> None:
    error = CompactedError("compacted", "12", "REVISION_COMPACTED")
    reply = decode_reply(encode_reply(Reply(1, reasons.reply_of(error)))).body
    assert isinstance(reply, Error)
    copies: list[RequestError] = [reasons.error_of(reply), copy.copy(error), pickle.loads(pickle.dumps(error))]
    assert {(type(other), other.hint, other.reason) for other in copies} == {(CompactedError, "12", error.reason)}
    assert reworded(error, "other").reason == error.reason


def test_replies_of_older_versions_are_decoded() -> None:
    assert decode_reply(msgspec.msgpack.encode([1, ["er", "busy", "a", "", 0]])).body == Error("busy", "a")
    written = decode_reply(msgspec.msgpack.encode([1, ["wd", ["no", 7, "busy", "a"]]])).body
    assert written == Written(Failure(7, "busy", "a"))
