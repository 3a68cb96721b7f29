"""Poller and Wakeup: no wake-up is lost, none is repeated."""

import os
import threading
from pathlib import Path

from coordd.transport.clients import ClientSocket, Connection
from coordd.transport.poller import Poller, Wakeup
from tests.support.waiting import wait_for
from tests.unit.transport.support import zmq_context


def test_a_wakeup_ends_a_sleep_of_another_thread() -> None:
    wakeup, poller = Wakeup(), Poller()
    poller.register(wakeup)
    threading.Timer(0.05, wakeup.wake).start()
    assert poller.poll(60) == {wakeup}
    wakeup.clear()
    assert poller.poll(0) == set()
    wakeup.close()


def test_wakeups_are_folded_and_come_again_after_clear() -> None:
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
        assert poller.poll(60) == {wakeup}, "an item waits, but nobody was woken"
        wakeup.clear()
        while taken < len(items):
            taken += 1
    producer.join()
    wakeup.close()


def test_descriptors_can_be_polled_and_left() -> None:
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
    """Its descriptor tells of a message once."""
    with zmq_context() as context:
        socket = ClientSocket.on_path(context, tmp_path / "socket")
        connection = Connection.to_path(context, tmp_path / "socket")
        wait_for(lambda: connection.up)
        assert socket.receive(10, 1000) == []
        poller = Poller()
        poller.register(socket)
        assert connection.send(b"one")
        wait_for(lambda: poller.poll(1) == {socket})  # a sleep may end early, when the connection is not quite made yet
        assert poller.poll(0) == {socket}, "nobody has taken it"
        assert len(socket.receive(10, 1000)) == 1
        assert poller.poll(0) == set()
        connection.close()
        socket.close()


def test_a_sleep_may_be_longer_than_the_kernel_allows() -> None:
    wakeup, poller = Wakeup(), Poller()
    poller.register(wakeup)
    wakeup.wake()
    assert poller.poll(30 * 24 * 3600) == {wakeup}
    wakeup.close()
