"""What a case works with: its client, an administrator's client, and the phases of the fault."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from itertools import count
from typing import Any, Literal

from coordd.client import AsyncClient, KvPair
from coordd.errors import CoorddError
from tests.e2e.clients.deployment import PREFIX, Deployment
from tests.e2e.clients.differences import AGENT_STOPS, WITHOUT_QUORUM, Situation, listed_errors
from tests.e2e.clients.facade import Library
from tests.e2e.clients.faults import Fault
from tests.e2e.clients.log import WARNINGS
from tests.support.waiting import TIMEOUT_S, eventually

LONG_TTL_S = 3600.0
_OUTAGE_TIMEOUT_S = 2.0
_PHASE_S = 3 * TIMEOUT_S
"""The deadline of a trial before, during and after the fault. Each call and each wait has an earlier one."""
_numbers = count(1)


@dataclass(frozen=True)
class Variant:
    """A client class, and its way to the cluster."""

    client: str
    route: Literal["", "proxy", "released_agent"] = ""

    @property
    def name(self) -> str:
        return f"{self.client}+{self.route}" if self.route else self.client

    @property
    def is_async(self) -> bool:
        return self.client.startswith("Async")

    @property
    def is_http(self) -> bool:
        return "Http" in self.client


@dataclass
class Round:
    """What the trials of one round share."""

    deployment: Deployment
    fault: Fault
    admin: AsyncClient
    began: asyncio.Event = field(default_factory=asyncio.Event)
    began_at: float = 0.0
    """The time of `began`, on the library's clock."""
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class Trial:
    """One case with one client. The case prepares, and awaits `fault_begins` and then `fault_ends`, or lets `read` or
    `write` do both. An outage lasts until all trials await `fault_ends`."""

    def __init__(self, round_: Round, variant: Variant) -> None:
        self.round, self.fault, self.admin, self.variant = round_, round_.fault, round_.admin, variant
        self.name = f"{PREFIX}{next(_numbers):05}"
        """The prefix of the trial's keys, locks, nodes and services."""
        self.ttl = 15.0 if self.fault.is_outage else 30.0
        """A TTL that is renewed during the round. It expires in an outage, and outlasts any other fault."""
        self.used: set[str] = set()
        self.raised: set[str] = set()
        """The names of the errors that the fault has caused."""
        self.failure: BaseException | None = None
        self.library: Any = Library(is_async=variant.is_async, used=self.used)
        self.is_prepared, self.awaits_recovery = asyncio.Event(), asyncio.Event()
        deployment = round_.deployment
        self.agent = deployment.released_agent if variant.route == "released_agent" else deployment.agent
        self.url = deployment.proxy_url if variant.route == "proxy" else self.agent.http
        address = {"COORD_HTTP": self.url} if variant.is_http else {"COORD_AGENT": str(self.agent.socket)}
        self.environment = address | {"COORD_TOKEN_FILE": str(deployment.token_file)}
        self.warnings: list[str] = []
        self.client: Any = None
        self.stack = AsyncExitStack()
        self._deadline = asyncio.timeout(None)

    async def run(self, case: Callable[[Trial], Awaitable[None]]) -> None:
        WARNINGS.set(self.warnings)
        try:
            self.client = self.library.connect(self.environment, timeout=TIMEOUT_S)
            async with self._deadline, self.client, self.stack:
                self._restart_deadline()
                assert type(self.client.target).__name__ == self.variant.client
                await case(self)
                assert self.awaits_recovery.is_set(), "the case has not gone through the fault"
        except BaseException as error:  # pytest's own failures are no `Exception`
            self.failure = error
            error.add_note(f"warnings: {self.warnings}")
        finally:
            self.is_prepared.set()
            self.awaits_recovery.set()

    # --- phases ------------------------------------------------------------------------------------------------------

    async def fault_begins(self) -> None:
        self.is_prepared.set()
        await self._wait_for_round(self.round.began)

    async def fault_ends(self) -> None:
        self.is_prepared.set()
        self.awaits_recovery.set()
        await self._wait_for_round(self.round.ended)

    def set_timeout(self, *, short: bool) -> None:
        if self.client is not None:
            self.client.target.timeout = _OUTAGE_TIMEOUT_S if short else TIMEOUT_S

    async def _wait_for_round(self, event: asyncio.Event) -> None:
        self._deadline.reschedule(None)
        await event.wait()
        self._restart_deadline()

    def _restart_deadline(self) -> None:
        self._deadline.reschedule(asyncio.get_running_loop().time() + _PHASE_S)

    # --- calls -------------------------------------------------------------------------------------------------------

    def listed_errors(self, *situations: Situation) -> frozenset[str]:
        return listed_errors(self.variant.client, *situations, outlasts_timeout=self.fault.is_outage)

    def accept(self, error: CoorddError) -> None:
        """Fail unless the manual lets this client raise this error under this fault."""
        permitted = WITHOUT_QUORUM if self.fault.stops_quorum else frozenset()
        if self.fault.stops_agent:
            permitted = self.listed_errors(*AGENT_STOPS)
        names = permitted & {kind.__name__ for kind in type(error).__mro__}
        assert names, f"{error!r} is not among the documented errors {sorted(permitted)}"
        self.raised |= names

    async def read[T](self, call: Callable[[], Awaitable[T]], *, needs_quorum: bool = True) -> T:
        """Make a call under the fault, and again after the recovery if it has failed. Return its result."""
        outcome = await self._call_under_fault(call, needs_quorum=needs_quorum)
        if not isinstance(outcome, CoorddError):
            return outcome
        assert not outcome.may_have_taken_effect, f"a read has raised {outcome!r}"
        return await call()

    async def write[T](
        self, call: Callable[[], Awaitable[T]], took_effect: Callable[[], Awaitable[object]] | None = None
    ) -> T | None:
        """Work like `read`, but return None in place of repeating a failed call that `took_effect`.
        Omit that for an idempotent call."""
        outcome = await self._call_under_fault(call, needs_quorum=True)
        if not isinstance(outcome, CoorddError):
            return outcome
        if took_effect is None or not await took_effect():
            return await call()
        assert outcome.may_have_taken_effect, f"the call took effect, although it raised {outcome!r}"
        return None

    async def outlast[T](self, call: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Make a call under the fault that retries by itself, and return its result after the recovery."""
        await self.fault_begins()
        task = self.start(call())
        await self.fault_ends()
        return await task

    async def _call_under_fault[T](self, call: Callable[[], Awaitable[T]], *, needs_quorum: bool) -> T | CoorddError:
        await self.fault_begins()
        must_fail = self.fault.is_outage and (needs_quorum or self.fault.stops_agent)
        outcome: T | CoorddError
        try:
            outcome = await call()
        except CoorddError as error:
            if self.fault.stops_quorum and not needs_quorum:
                raise
            self.accept(outcome := error)
        else:
            assert not must_fail, f"the call has returned {outcome!r} in an outage"
        await self.fault_ends()
        return outcome

    def start[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run `work` in the background, until the end of the trial at most."""
        task = asyncio.create_task(work)
        self.stack.push_async_callback(asyncio.gather, task, return_exceptions=True)
        self.stack.callback(task.cancel)
        return task

    def start_waiting[T](self, call: Callable[[], Awaitable[T]]) -> asyncio.Task[T]:
        """Start a call that blocks. If the fault makes it fail, repeat it after the recovery."""

        async def wait() -> T:
            while True:
                try:
                    return await call()
                except CoorddError as error:
                    self.accept(error)
                await self.round.ended.wait()
                await asyncio.sleep(0.1)

        return self.start(wait())

    # --- observations ------------------------------------------------------------------------------------------------

    async def until(self, condition: Callable[[], Any], what: str) -> Any:
        return await eventually(condition, what, interval_s=0.25)

    async def stored(self, suffix: str = "") -> KvPair | None:
        """Return one of the trial's keys, as the administrator reads it from the servers."""
        return await self.admin.kv_get(self.name + suffix)

    async def until_logged(self, pattern: str) -> None:
        await self.until(lambda: any(re.search(pattern, text) for text in self.warnings), f"a warning with {pattern!r}")

    async def until_reported(self, subject: Any, pattern: str = "") -> None:
        """Wait until an object with background work reports a failure in its `error`, and in a warning that matches
        `pattern`. By default the warning must name the trial's key, lock or service."""
        assert isinstance(await self.until(lambda: subject.error, "`error` to be set"), CoorddError)
        await self.until_logged(pattern or self.name)
