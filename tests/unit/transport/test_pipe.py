"""Tests the pipe between a process and its child: framing, order, bounds and end of file."""

import socket

import pytest

from coordd.transport import pipe
from coordd.transport.pipe import Pipe


def pair() -> tuple[Pipe, Pipe]:
    return tuple(map(Pipe, socket.socketpair()))


def test_messages_of_any_length_arrive_whole_and_in_order() -> None:
    sender, receiver = pair()
    sent = [b"", b"a", bytes(5_000_000), b"last"]
    assert all(map(sender.send, sent))
    assert sender.unsent  # the kernel holds less than that
    received: list[bytes] = []
    while len(received) < len(sent):
        received += receiver.receive()
        sender.flush()
    assert received == sent
    assert not sender.unsent
    assert receiver.receive() == []
    sender.close()
    receiver.close()


def test_send_buffer_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pipe, "MAX_UNSENT_BYTES", 1_000_000)
    sender, receiver = pair()
    sent = 0
    while sender.send(bytes(100_000)):
        sent += 1
    assert 9 <= sent < 100
    received = 0
    while received < sent:
        received += len(receiver.receive())
        sender.flush()
    assert sender.send(b"again")
    sender.close()
    receiver.close()


def test_close_is_detected_by_the_other_side() -> None:
    sender, receiver = pair()
    sender.send(b"last")
    sender.close()
    assert receiver.receive() == [b"last"]
    assert receiver.receive() == []
    assert receiver.ended
    assert not receiver.send(b"too late")
    receiver.close()
