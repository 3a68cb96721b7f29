"""Tests that `Poller` and `Wakeup` neither lose nor repeat a wakeup."""

import os
import threading
from pathlib import Path

from coordd.transport.clients import ClientSocket, Connection
from coordd.transport.poller import Poller, Wakeup
from tests.support.waiting import wait_for
from tests.unit.transport.support import zmq_context


def test_wakeup_interrupts_a_poll_on_another_thread() -> None:
    wakeup, poller = Wakeup(), Poller()
    poller.register(wakeup)
    threading.Timer(0.05, wakeup.wake).start()
    assert poller.poll(60) == {wakeup}
    wakeup.clear()
    assert poller.poll(0) == set()
    wakeup.close()


def test_wakeups_are_coalesced_until_cleared() -> None:
    wakeup, poller = Wakeup(), Poller()
    poller.register(wakeup)
    for _ in range(3):
        for _ in range(1000):
            wakeup.wake()
        assert poller.poll(60) == {wakeup}
        wakeup.clear()
        assert poller.poll(0) == set()
    wakeup.clear()
    wakeup.wake()
    assert poller.poll(60) == {wakeup}
    wakeup.close()
    wakeup.wake()


def test_no_item_is_skipped() -> None:
    wakeup, poller, items, taken = Wakeup(), Poller(), list[int](), 0
    poller.register(wakeup)

    def produce() -> None:
        for number in range(20_000):
            items.append(number)
            wakeup.wake()

    producer = threading.Thread(target=produce)
    producer.start()
    while taken < 20_000:
        assert poller.poll(60) == {wakeup}, "an item is waiting without a wakeup"
        wakeup.clear()
        while taken < len(items):
            taken += 1
    producer.join()
    wakeup.close()


def test_descriptors_can_be_registered_and_unregistered() -> None:
    read, write = os.pipe()
    poller = Poller()
    poller.register(read)
    assert poller.poll(0) == set()
    os.write(write, b"x")
    assert poller.poll(60) == {read}
    poller.unregister(read)
    poller.unregister(read)
    assert poller.poll(0) == set()
    os.close(read)
    os.close(write)


def test_socket_is_reported_until_it_is_drained(tmp_path: Path) -> None:
    """ZeroMQ's descriptor signals a message only once."""
    with zmq_context() as context:
        socket = ClientSocket.on_path(context, tmp_path / "socket")
        connection = Connection.to_path(context, tmp_path / "socket")
        wait_for(lambda: connection.up)
        assert socket.receive(10, 1000) == []
        poller = Poller()
        poller.register(socket)
        assert connection.send(b"one")
        wait_for(lambda: poller.poll(1) == {socket})  # a poll may return early while the connection is being set up
        assert poller.poll(0) == {socket}, "the message is still unread"
        assert len(socket.receive(10, 1000)) == 1
        assert poller.poll(0) == set()
        connection.close()
        socket.close()


def test_timeout_may_exceed_the_kernels_maximum() -> None:
    wakeup, poller = Wakeup(), Poller()
    poller.register(wakeup)
    wakeup.wake()
    assert poller.poll(30 * 24 * 3600) == {wakeup}
    wakeup.close()
