"""An application's process, which cancels and repeats its calls."""

import asyncio
import re
import sys
from collections import Counter
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any

from coordd.client import AsyncClient, AsyncHttpClient
from coordd.errors import CoorddError, DeniedError
from tests.correctness.sim.agents.applications.processes import Process
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.holders.proxy import ProxiedConnection, Proxy
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.randomness import SeededRandom

HTTP, SOCKET, THREADS = "HTTP", "socket", "threads"
_RECIPES = Path(__file__).parents[5] / "docs" / "recipes.md"
_CANCEL_RATE = 0.25
_REQUESTS_S = 0.02
"""About the time that an acquisition or a release takes without a fault."""


class App(Process):
    def __init__(
        self, cluster: SimulatedCluster, host: SimulatedHost, token: str, number: int, kind: str, rng: SeededRandom
    ) -> None:
        super().__init__(cluster, host, f"{token}-{number} ({kind})")
        self.number = number
        self.kind = kind
        self.rng = rng
        self.counts: Counter[str] = Counter()
        self.proxy = Proxy(rng.branch("proxy"), self.record_fault)
        self.environ = {"COORD_HTTP": self.url, "COORD_TOKEN": token}
        timeout = rng.choice([0.3, 0.5, 1.0, 10.0])
        self.client: AsyncClient | AsyncHttpClient = (
            host.client(token, timeout=timeout)
            if kind == SOCKET
            else AsyncHttpClient(self.url, token=token, timeout=timeout)
        )
        self.may_be_denied = False
        self._is_stopped = False
        self._call: asyncio.Task[None] | None = None

    def connect(self, address: tuple[str, int], protocol: asyncio.Protocol) -> ProxiedConnection:
        return ProxiedConnection(self.proxy, self.host.listener(*address), self.loop, protocol)

    def record_fault(self, fault: str) -> None:
        self.counts[f"fault: {fault}"] += 1
        self._cluster.record(self.name, f"fault: {fault}")

    def stop(self) -> None:
        """Cancel the current call, and begin no other. An asyncio client stays open."""
        self._is_stopped = True
        if self._call is not None:
            self._call.cancel()

    async def repeat(self, call: Callable[[], Coroutine[None, None, None]]) -> None:
        """Run `call` again and again until `stop`."""
        while not self._is_stopped:
            await self.attempt(call)

    async def attempt(self, call: Callable[[], Coroutine[None, None, None]]) -> None:
        """Run `call` once, and pause. Raise only errors that no fault explains. After `stop`, wait forever."""
        if self._is_stopped:
            await asyncio.Event().wait()
        task = asyncio.create_task(call())
        self._call = task
        await asyncio.wait([task])
        if not task.cancelled() and (error := task.exception()) is not None:
            if not self._is_explained(error):
                raise error
            self.print(repr(error))
        await asyncio.sleep(self.rng.choice([0.0, 0.3, 1.0]))

    def _is_explained(self, error: BaseException) -> bool:
        return isinstance(error, CoorddError) and (self.may_be_denied or not isinstance(error, DeniedError))

    def maybe_cancel(self, task: asyncio.Task[Any] | None = None) -> None:
        """Perhaps cancel a task, by default the current one, soon, during its next requests or its wait."""
        if self.proxy.fault_rate and self.rng.happens(_CANCEL_RATE):
            task = task or asyncio.current_task()
            assert task is not None
            self.loop.call_later(self.rng.uniform(0, self.rng.choice([_REQUESTS_S, 2.0])), self._cancel, task)

    def _cancel(self, task: asyncio.Task[Any]) -> None:
        if task.cancel():
            self.record_fault("call cancelled")
            if self.kind == HTTP and self.rng.happens(self.proxy.fault_rate):
                self.proxy.cut_off(self.rng.uniform(0.0, 2.0))  # so that the cleanup fails too

    def draw_wait(self) -> float | None:
        return self.rng.choice([None, 0.0, 0.3, 3.0])

    def draw_work_s(self) -> float:
        return self.rng.choice([0.1, 0.3, 1.0, 2.0, 6.0]) * self.rng.uniform(0.5, 1.5)

    async def work(self) -> None:
        await asyncio.sleep(self.draw_work_s())
        self.maybe_cancel(self._call)  # a loop runs its work in another task

    async def run_recipe(self, heading: str, on_print: Callable[..., None], edit: Callable[[str], str]) -> None:
        """Run the first program under a heading of recipes.md. `on_print` gets its variables and what it prints."""
        match = re.search(rf"^## {heading}\n.*?^```python\n(.*?)^```", _RECIPES.read_text(), re.DOTALL | re.MULTILINE)
        assert match, f"recipes.md has no program under {heading!r}"
        names: dict[str, Any] = {}
        names["print"] = lambda *words, flush=False: on_print({**names, **sys._getframe(1).f_locals}, *words)
        await self.run_threads(partial(self._execute, edit(match[1]), names))

    def _execute(self, source: str, names: dict[str, Any]) -> None:
        try:
            exec(source, names)
        except CoorddError as error:
            if not self._is_explained(error):
                raise
            self.print(f"exits with {error!r}")
