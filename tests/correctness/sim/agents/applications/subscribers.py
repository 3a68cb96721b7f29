"""Applications that subscribe over HTTP, and what every reader in a process must report.

Unlike the readers of the `views` simulation, these never retry: the library must do that.
"""

import contextlib
import math
import queue
import time
from collections.abc import Callable

from coordd.client import Freshness
from coordd.client.async_http_client import AsyncHttpClient
from coordd.client.http_client import HttpClient
from coordd.errors import CoorddError
from coordd.messages.client import View as Update
from tests.correctness.sim.agents.applications.processes import Process
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.readers import Reader
from tests.correctness.sim.agents.views import View
from tests.correctness.sim.randomness import SeededRandom

HTTP_AGE_TOLERANCE_S = 6.5
"""How much older than its reported age a view may be."""
WARN_S = 15.5
"""The deadline for a warning, with half a second for a leader to notice that it has lost its quorum."""
_OUTDATED, _RECOVERED = "may be outdated", "current again"


class ProcessReader(Reader):
    """A reader that must warn about an old view."""

    def __init__(
        self,
        cluster: SimulatedCluster,
        process: Process,
        view: View,
        rng: SeededRandom,
        fail: Callable[[Reader, str], None],
    ) -> None:
        super().__init__(cluster, [process.host], view, rng, fail)
        self.process = process
        self.cut_off_at = math.inf
        """When the reader's path to a leader was cut, if it still is."""
        self.started_at = math.inf

    @property
    def true_age_s(self) -> float:
        """Return a lower bound of the view's age. A cut-off view ages even if its value is still current."""
        return time.monotonic() - max(self.started_at, min(self.current_at, self.cut_off_at))

    @property
    def is_warning(self) -> bool:
        """Return whether the process has warned about an old view, and has not reported a recovery since."""
        for line in reversed(self.process.output):
            if _RECOVERED in line.text:
                return False
            if _OUTDATED in line.text:
                return True
        return False

    async def run(self) -> None:
        self.started_at = time.monotonic()
        try:
            await self._read()
        except CoorddError as error:
            self.last_error = repr(error)
        self._fail(self, f"has ended: {self.last_error}")

    def check_age(self) -> None:
        if self.true_age_s > WARN_S and not self.is_warning and not self._has_just_recovered():
            self._fail(self, f"has not warned about a view that is {self.true_age_s:.1f} s old")

    def _has_just_recovered(self) -> bool:
        """Return whether the output may still lag the report of a recovery, as a template's file briefly does."""
        return any(_RECOVERED in line.text and time.monotonic() - line.at < 0.5 for line in self.process.output)

    def check_recovered(self) -> None:
        """Check that nothing is left of a fault, once the view must be current."""
        if self.is_warning:
            self._fail(self, "still warns about a current view")


class _HttpSubscriber(ProcessReader):
    _freshness: Freshness | None = None

    def check_age(self) -> None:
        super().check_age()
        if self._freshness is not None and (hidden_s := self.true_age_s - self._freshness.age()) > HTTP_AGE_TOLERANCE_S:
            self._fail(self, f"has a view that is {hidden_s:.1f} s older than it claims")

    def check_recovered(self) -> None:
        super().check_recovered()
        if self._freshness is not None and (age_s := self._freshness.age()):
            self._fail(self, f"reports an age of {age_s:.1f} s in a healthy cluster")


class AsyncSubscriber(_HttpSubscriber):
    kind = "AsyncHttpClient"

    async def _read(self) -> None:
        await self.process.run_task(self._subscribe())

    async def _subscribe(self) -> None:
        self._freshness = Freshness()
        async with AsyncHttpClient(self.process.url, token=self.view.token) as client:
            updates = client.subscribe(self.view.subject.query, freshness=self._freshness)
            async with contextlib.aclosing(updates):
                async for update in updates:
                    self._observe(self.view.subject.from_result(update.value))


class ThreadSubscriber(_HttpSubscriber):
    kind = "HttpClient"

    async def _read(self) -> None:
        await self.process.run_threads(self._subscribe)

    def _subscribe(self) -> None:
        updates = queue.Queue[Update | CoorddError]()
        with HttpClient(self.process.url, token=self.view.token) as client:
            self._freshness = client.subscribe(self.view.subject.query, updates.put).freshness
            while isinstance(update := updates.get(), Update):
                self._observe(self.view.subject.from_result(update.value))
        self.last_error = repr(update)
