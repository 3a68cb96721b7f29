"""A loop whose clock goes on at once to the next timer: what depends on time alone is the same on a machine that stands still."""

import asyncio
import selectors
from collections.abc import Coroutine
from typing import Any

__all__ = ["run_without_waiting"]


def run_without_waiting(main: Coroutine[Any, Any, None]) -> None:
    """For what waits for timers alone: nothing from a socket or a thread would come in time."""
    now = 0.0

    class Selector(selectors.DefaultSelector):
        def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
            nonlocal now
            now += timeout or 0.0
            return super().select(0)

    class Loop(asyncio.SelectorEventLoop):
        def time(self) -> float:
            return now

    with asyncio.Runner(loop_factory=lambda: Loop(Selector())) as runner:
        runner.run(main)
