"""Tests how the source datacenter's response to a new mirror is reported to the caller."""

import msgspec
import pytest

from coordd.errors import BusyError, ConflictError, NoPathError, RequestError
from coordd.messages.client import Error, Ok, Read, ReplyBody
from coordd.messages.mirror import FollowKeys, ReadCopy
from coordd.server.requests.mirror_check import Reply, check_source

FOLLOW = FollowKeys("app/", "dc1")


def error_for(reply: Reply) -> RequestError | None:
    errors: list[RequestError | None] = []

    def ask(datacenter: str, question: Read, then: object) -> None:
        assert datacenter == "dc1"
        assert isinstance(question.query, ReadCopy)
        then(reply)

    check_source(FOLLOW, ask, errors.append)
    return errors[0]


def raw(body: ReplyBody) -> msgspec.Raw:
    return msgspec.Raw(msgspec.msgpack.encode(body))


@pytest.mark.parametrize(
    ("code", "kind"),
    [("no-leader", BusyError), ("no-path", NoPathError), ("outcome-unknown", NoPathError), ("denied", ConflictError)],
)
def test_follow_reports_the_reason_of_the_remote_side(code: str, kind: type) -> None:
    error = error_for(Error(code, "its reason"))
    assert type(error) is kind
    assert "dc1" in str(error)
    assert "its reason" in str(error)


def test_readable_prefix_is_followed() -> None:
    assert error_for(raw(Ok())) is None
    assert isinstance(error_for(msgspec.Raw(b"\xc1")), ConflictError)
