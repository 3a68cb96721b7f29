"""What the transport's tests share: a context with a gate, and waiting for a condition."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

from coordd.transport.security import Gate
from coordd.transport.sockets import Context, close_context, open_context
from tests.support.ports import own_ports
from tests.support.waiting import wait_for

T = TypeVar("T")


def own_address() -> str:
    """Nobody else gets it while nobody listens there: a server can come back to it."""
    return f"127.0.0.1:{own_ports(1)[0]}"


def collect(receive: Callable[[], list[T]], count: int = 1) -> list[T]:
    """Receive again and again until there are `count` items."""
    got: list[T] = []

    def complete() -> bool:
        got.extend(receive())
        return len(got) >= count

    wait_for(complete)
    return got


def stays_false(condition: Callable[[], bool], seconds: float = 0.5) -> bool:
    """True if it never held during that time: for what must *not* happen, where there is nothing to wait for."""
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
