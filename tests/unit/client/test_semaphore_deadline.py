"""Servers that are slower than the wait must not make a free semaphore look taken."""

from itertools import count
from types import SimpleNamespace

import pytest

from coordd.client.recipes import semaphores
from coordd.messages.command import Done
from coordd.messages.query import KvPairs


def test_free_slot_is_acquired_even_if_the_first_write_outlasts_the_wait() -> None:
    steps = semaphores.take("jobs", "session", 2, 1.0, lambda: False, count(step=5).__next__)
    next(steps)
    steps.send(Done(1))
    steps.send(SimpleNamespace(index=1, value=KvPairs(())))
    with pytest.raises(StopIteration, match="2"):
        steps.send(Done(2))
