"""Messages between a process and its child: whole, in order, bounded, and the end is noticed."""

import socket

import pytest

from coordd.transport import pipe
from coordd.transport.pipe import Pipe


def pair() -> tuple[Pipe, Pipe]:
    return tuple(map(Pipe, socket.socketpair()))  # type: ignore[return-value]


def test_messages_of_any_length_arrive_whole_and_in_order() -> None:
    one, other = pair()
    sent = [b"", b"a", bytes(5_000_000), b"last"]
    assert all(map(one.send, sent))
    assert one.unsent  # the kernel holds less than that
    found: list[bytes] = []
    while len(found) < len(sent):
        found += other.receive()
        one.flush()
    assert found == sent
    assert not one.unsent
    assert other.receive() == []
    one.close()
    other.close()


def test_what_a_slow_reader_leaves_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pipe, "MAX_UNSENT_BYTES", 1_000_000)
    one, other = pair()
    sent = 0
    while one.send(bytes(100_000)):
        sent += 1
    assert 9 <= sent < 100
    found = 0
    while found < sent:
        found += len(other.receive())
        one.flush()
    assert one.send(b"again")
    one.close()
    other.close()


def test_the_end_of_one_side_is_noticed_by_the_other() -> None:
    one, other = pair()
    one.send(b"last")
    one.close()
    assert other.receive() == [b"last"]
    assert other.receive() == []
    assert other.ended
    assert not other.send(b"nobody")
    other.close()
