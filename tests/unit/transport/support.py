"""Helpers for the transport's tests: ZeroMQ contexts, addresses and receiving."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from coordd.transport.security import Gate
from coordd.transport.sockets import Context, close_context, open_context
from tests.support.ports import own_ports
from tests.support.waiting import wait_for


def own_address() -> str:
    """Return an address that is reserved for this process, so that a server can bind it again."""
    return f"127.0.0.1:{own_ports(1)[0]}"


def collect[T](receive: Callable[[], list[T]], count: int = 1) -> list[T]:
    """Call `receive` until it has returned `count` items in all."""
    items: list[T] = []

    def complete() -> bool:
        items.extend(receive())
        return len(items) >= count

    wait_for(complete)
    return items


def stays_false(condition: Callable[[], bool], seconds: float = 0.5) -> bool:
    """Return whether the condition stays false for this long. Use it for something that must not happen."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        if condition():
            return False
        time.sleep(0.005)
    return True


@contextmanager
def zmq_context() -> Iterator[Context]:
    context = open_context()
    try:
        yield context
    finally:
        close_context(context)


@contextmanager
def gated_context(refused: Callable[[str, str], None] | None = None) -> Iterator[tuple[Context, Gate]]:
    with zmq_context() as context:
        gate = Gate(context, refused)
        try:
            yield context, gate
        finally:
            gate.close()
