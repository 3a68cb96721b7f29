"""What a datacenter says before its keys are followed, and what the person hears who has asked for it."""

import msgspec
import pytest

from coordd.errors import BusyError, ConflictError, NoPathError, RequestError
from coordd.messages.client import Error, Ok, Read, ReplyBody
from coordd.messages.mirror import FollowKeys, ReadCopy
from coordd.server.requests.mirror_check import Reply, ask_source

FOLLOW = FollowKeys("app/", "dc1")


def told(reply: Reply) -> RequestError | None:
    found: list[RequestError | None] = []

    def ask(datacenter: str, question: Read, then: object) -> None:
        assert datacenter == "dc1"
        assert isinstance(question.query, ReadCopy)
        then(reply)  # type: ignore[operator]

    ask_source(FOLLOW, ask, found.append)
    return found[0]


def raw(body: ReplyBody) -> msgspec.Raw:
    return msgspec.Raw(msgspec.msgpack.encode(body))


@pytest.mark.parametrize(
    ("code", "kind"),
    [("no-leader", BusyError), ("no-path", NoPathError), ("outcome-unknown", NoPathError), ("denied", ConflictError)],
)
def test_follow_reports_the_reason_of_the_remote_side(code: str, kind: type) -> None:
    fault = told(Error(code, "its reason"))
    assert type(fault) is kind
    assert "dc1" in str(fault)
    assert "its reason" in str(fault)


def test_readable_prefix_is_followed() -> None:
    assert told(raw(Ok())) is None
    assert isinstance(told(msgspec.Raw(b"\xc1")), ConflictError)
