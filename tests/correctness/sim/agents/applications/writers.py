"""Applications that write over HTTP.

Each write creates a key of its own, on condition that the key does not exist. So a retry that is
applied again finds the key, and reports a failed condition. A plain put would leave no trace of that.
"""

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import Callable

from coordd.client.async_http_client import AsyncHttpClient
from coordd.client.http_client import HttpClient
from coordd.errors import CoorddError, OutcomeUnknownError
from coordd.messages.command import Done
from tests.correctness.sim.agents.applications.processes import Process
from tests.correctness.sim.agents.applications.workload import PROXY, WRITTEN_PREFIX
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost


class Writers:
    def __init__(self, cluster: SimulatedCluster, fail: Callable[[object, str], None]) -> None:
        self.counts: Counter[str] = Counter()
        self._cluster = cluster
        self._fail = fail
        self._numbers = itertools.count(1)
        self._errors: dict[str, CoorddError | None] = {}
        """The outcome of each completed write, by its key."""

    async def write(self, host: SimulatedHost, *, must_succeed: bool) -> None:
        """Write a new key with each of the two clients, at the same time."""
        keys = [f"{WRITTEN_PREFIX}{next(self._numbers)}" for _ in range(2)]
        process, began = Process(self._cluster, host, "writer"), time.monotonic()
        await asyncio.gather(
            process.run_task(self._write_async(process.url, keys[0])),
            process.run_threads(lambda: self._write_blocking(process.url, keys[1])),
        )
        for key in keys:
            error = self._errors[key]
            self._cluster.record(host.name, f"write of {key}: {error!r}")
            self.counts[f"HTTP writes: {type(error).__name__ if error else 'acknowledged'}"] += 1
            if error is not None and must_succeed:
                after_s = time.monotonic() - began
                self._fail(
                    f"a write at {host.name}", f"failed in a mere leader change: {error!r} after {after_s:.1f} s"
                )

    async def _write_async(self, url: str, key: str) -> None:
        try:
            async with AsyncHttpClient(url, token=PROXY) as client:
                self._acknowledged(key, await client.kv_put(key, b"", cas=0))
        except CoorddError as error:
            self._errors[key] = error

    def _write_blocking(self, url: str, key: str) -> None:
        try:
            with HttpClient(url, token=PROXY) as client:
                self._acknowledged(key, client.kv_put(key, b"", cas=0))
        except CoorddError as error:
            self._errors[key] = error

    def _acknowledged(self, key: str, result: Done) -> None:
        self._errors[key] = None
        if not result.ok:
            self._fail("a write", f"was applied twice: {key}")

    def forget(self) -> None:
        """Expect nothing of the writes so far, because the cluster has lost them."""
        self._errors = dict.fromkeys(self._errors, OutcomeUnknownError("the cluster's state was replaced"))

    async def check(self) -> None:
        """Compare the outcome of each write with the cluster's state."""
        errors = dict(self._errors)
        stored = {pair.key for pair in await self._cluster.client().kv_list(WRITTEN_PREFIX)}
        for key, error in errors.items():
            if error is None and key not in stored:
                self._fail("a write", f"was acknowledged and lost: {key}")
            elif error is not None and not isinstance(error, OutcomeUnknownError) and key in stored:
                self._fail("a write", f"was applied although it failed: {key} with {error!r}")
