"""The errors that a program gets when its agent, which is a client too, gives up."""

import pytest

from coordd.errors import NoAnswerError, NoLeaderError, RequestError
from coordd.messages.client import AgentBeat, Error, Read
from coordd.messages.query import KvGet
from tests.unit.client.core_harness import CoreHarness, put

AGENT = "ipc:///agent"
NO_LEADER = Error("no-leader", "no leader was elected before the deadline")
NO_RESPONSE = Error("timed-out", "no response before the deadline")


def error_after(*replies: Error, is_write: bool = False) -> BaseException:
    """Answer a call's attempts with these errors, and return its error at the deadline."""
    harness = CoreHarness(AGENT, agent=True)
    call = harness.submit(put() if is_write else Read(KvGet("k")), timeout=2, numbered=is_write)
    if is_write:
        harness.registered()
    for reply in replies:
        harness.fetch()
        harness.reply(*harness.sent[-1], reply)
        harness.advance(0.3)
    harness.advance(2)
    return harness.error(call)


@pytest.mark.parametrize(
    ("replies", "kind"), [((NO_LEADER, NO_RESPONSE), NoLeaderError), ((NO_RESPONSE, NO_RESPONSE), NoAnswerError)]
)
def test_timeout_of_a_retry_does_not_hide_a_missing_leader(
    replies: tuple[Error, ...], kind: type[RequestError]
) -> None:
    assert type(error_after(*replies)) is kind


def test_unknown_outcome_is_explained_once() -> None:
    text = "no response before the deadline; the write may or may not have taken effect"
    assert str(error_after(Error("outcome-unknown", text, reason="UNCONFIRMED_WRITE"), is_write=True)) == text


def test_refusal_is_not_quoted_after_its_server_has_disconnected() -> None:
    harness = CoreHarness("a")
    harness.submit(Read(KvGet("k")), timeout=1)
    harness.reply(*harness.fetch_one(), Error("no-leader", "this server is cut off from the leader"))
    harness.core.lost("a", harness.now)
    call = harness.submit(Read(KvGet("k")), timeout=2)
    harness.advance(3)
    assert str(harness.error(call)) == "no server could be reached before the deadline: a"


def test_refusal_of_a_heartbeat_is_not_quoted_for_a_write() -> None:
    harness = CoreHarness("a")
    call = harness.submit(put(), timeout=1, numbered=True)
    harness.reply(*harness.fetch_one(), NO_LEADER)
    harness.submit(AgentBeat("h1"))
    harness.reply(*harness.fetch_one(), Error("no-leader", "no leader to forward the heartbeat to"))
    harness.advance(2)
    assert str(harness.error(call)) == NO_LEADER.text
