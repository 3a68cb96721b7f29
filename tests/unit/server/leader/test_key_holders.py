"""Tests that the forced release of a key ends only the session that it names."""

import msgspec
import pytest

from coordd.messages.client import Written
from coordd.messages.command import CreateSession, DestroySession, KvPut, RegisterClient
from coordd.messages.entry import decode_command
from coordd.messages.lock import ForceLockRelease
from tests.support.server.builders import write
from tests.support.server.harness import RequestHarness, run_until

KEY = "svc/leader"
RELEASE = ForceLockRelease(KEY, "it hangs", of_key=True, if_session="old")


@pytest.fixture
def leader(server: RequestHarness) -> RequestHarness:
    sessions = (
        CreateSession(name, "", name, ttl_ms=600_000, lock_delay_ms=0, node_checks=()) for name in ("old", "new")
    )
    server.write_all(*sessions, KvPut(KEY, b"", acquire="old"))
    return server


def outcome(server: RequestHarness, request: int) -> bool | str:
    (reply,) = server.replies.to(request)
    return reply.result.ok if isinstance(reply, Written) else reply.code


def test_holder_that_is_not_yet_applied_is_protected(leader: RequestHarness) -> None:
    leader.peers_respond = False
    commands = DestroySession("old"), KvPut(KEY, b"", acquire="new"), RELEASE
    _, acquisition, same_batch = (leader.enqueue(write(command)) for command in commands)
    leader.run()
    later_batch = leader.write(RELEASE)
    leader.peers_respond = True
    run_until(leader, lambda: bool(leader.replies.to(acquisition)))
    requests = acquisition, same_batch, later_batch, leader.write(RELEASE)
    assert [outcome(leader, request) for request in requests] == [True, "busy", "busy", False]
    assert leader.node.machine.key_session(KEY) == "new"


def test_retried_release_gets_its_first_result(leader: RequestHarness) -> None:
    leader.write_all(RegisterClient(id=7))
    first = leader.request(write(RELEASE, client=7, number=1, lowest=1))
    assert (first.result.ok, leader.node.machine.key_session(KEY)) == (True, "")
    assert leader.request(write(RELEASE, client=7, number=1, lowest=1)) == first


def test_session_is_not_logged(leader: RequestHarness) -> None:
    """A server of 0.9.0 stops at an entry with more fields."""
    leader.peers_respond = False
    leader.write(RELEASE)
    log = leader.node.raft.replica.log
    assert msgspec.msgpack.decode(decode_command(log.entry(log.last))[1]) == ["lo", KEY, "it hangs", 0, True]


def test_write_of_a_longer_key_does_not_delay_the_release(leader: RequestHarness) -> None:
    commands = KvPut(f"{KEY}-stats", f"see {KEY}".encode()), RELEASE
    _, release = (leader.enqueue(write(command)) for command in commands)
    run_until(leader, lambda: bool(leader.replies.to(release)))
    assert outcome(leader, release) is True


@pytest.mark.parametrize("length", [31, 32, 255, 256, 300])
def test_write_of_the_key_delays_the_release_at_any_length(leader: RequestHarness, length: int) -> None:
    key = "é" + "k" * (length - 2)
    leader.write_all(KvPut(key, b"", acquire="old"))
    leader.enqueue(write(KvPut(key, b"", acquire="new")))
    assert outcome(leader, leader.write(msgspec.structs.replace(RELEASE, name=key))) == "busy"
