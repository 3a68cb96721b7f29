"""During a disturbance, each client's cache equals a direct read or reports that it may not. Afterwards it equals the read."""

import asyncio
import json
import signal
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from coordd import limits
from coordd.client import KvGet
from coordd.errors import (
    ConfigError,
    CoorddError,
    DeniedError,
    InvalidError,
    NoPathError,
    OutcomeUnknownError,
    TransportError,
)
from coordd.messages.command import AclPutPolicy
from tests.e2e.clients.deployment import PREFIX, ROOT_TOKEN, Deployment, deploy
from tests.e2e.clients.facade import Library
from tests.e2e.clients.rounds import CLIENTS
from tests.e2e.clients.trial import Variant
from tests.e2e.datacenters.support import datacenter, get_remote, join, wait_for_remote
from tests.support.agents import AgentProcess
from tests.support.waiting import TIMEOUT_S, eventually, wait_for

pytestmark = pytest.mark.xdist_group("cache-recovery")

_numbers = count(1)


class Program:
    """An application with a cache, and with its own prefix, token file and policy."""

    def __init__(self, deployment: Deployment, variant: Variant, stack: AsyncExitStack) -> None:
        self.deployment, self.variant, self.stack = deployment, variant, stack
        self.admin = deployment.admin
        self.name = f"{PREFIX}{next(_numbers):05}"
        self.prefix = f"{self.name}/"
        self.token_file = deployment.cluster.directory / f"{self.name}.token"
        self.library: Any = Library(is_async=variant.is_async, used=set())
        self.client: Any = None
        self.cache: Any = None

    def allow(self, policy: str, *suffixes: str) -> None:
        rules = {"key_prefix": {self.prefix + suffix: "read" for suffix in suffixes}}
        self.admin.write(AclPutPolicy(f"{self.name}-{policy}", json.dumps(rules)))

    def use_new_token(self, policy: str, *suffixes: str) -> None:
        self.allow(policy, *suffixes)
        self.token_file.write_text(self.deployment.create_token(f"{self.name}-{policy}"))

    async def start(self, **options: Any) -> None:
        agent = options.pop("agent", self.deployment.agent)
        options |= {"address": agent.http} if self.variant.is_http else {"agent": str(agent.socket)}
        kind = getattr(self.library, self.variant.client)
        self.client = await self.stack.enter_async_context(kind(**options, token_file=self.token_file))
        self.cache = await self.stack.enter_async_context(self.library.KvCache(self.client, self.prefix))

    async def start_filled(self, **options: Any) -> None:
        self.use_new_token("old", "")
        self.write()
        await self.start(**options)
        await self.until_current()

    def write(self) -> None:
        for key in "ab":
            self.admin.kv_put(self.prefix + key, str(next(_numbers)))

    def is_current(self) -> bool:
        stored = {pair.key.removeprefix(self.prefix): pair.value.decode() for pair in self.admin.kv_list(self.prefix)}
        return (self.cache.values, self.cache.error, self.cache.freshness.age()) == (stored, None, 0)

    async def until_current(self) -> None:
        await eventually(self.is_current, f"a current cache of {self.variant.name}", interval_s=0.1)

    async def until_reported(self, kind: type[CoorddError] = CoorddError) -> None:
        def is_reported() -> bool:
            return isinstance(self.cache.error, kind) and self.cache.freshness.age() > 0

        await eventually(is_reported, f"an error and an age of {self.variant.name}", interval_s=0.1)


Disturbance = Callable[[Program], AbstractAsyncContextManager[None]]


@asynccontextmanager
async def callback_blocks(program: Program) -> AsyncIterator[None]:
    await program.start_filled()
    entered, released = threading.Event(), threading.Event()
    program.stack.callback(released.set)
    if program.variant.is_async:
        await anext(views := program.client.subscribe(KvGet(program.prefix)))
        program.stack.push_async_callback(views.aclose)
    else:
        program.client.subscribe(KvGet(program.prefix), lambda _: (entered.set(), released.wait()))
        await eventually(entered.is_set)
    yield


@asynccontextmanager
async def callback_exits(program: Program) -> AsyncIterator[None]:
    await program.start_filled()
    if not program.variant.is_async:
        subscribed = program.client.subscribe(KvGet(program.prefix), lambda _: sys.exit(1))
        await eventually(lambda: subscribed.ended and "SystemExit" in str(subscribed.error))
        program.client.subscribe(KvGet(program.prefix), (views := []).append)
        await eventually(lambda: views)
    yield


@asynccontextmanager
async def token_is_replaced(program: Program, *still_readable: str) -> AsyncIterator[None]:
    await program.start_filled()
    program.use_new_token("new", "")
    program.allow("old", *still_readable)
    yield


def token_is_replaced_and_the_old_one_sees_a_part(program: Program) -> AbstractAsyncContextManager[None]:
    return token_is_replaced(program, "a")


@asynccontextmanager
async def token_is_replaced_while_the_prefix_is_empty(program: Program) -> AsyncIterator[None]:
    program.use_new_token("old", "other")
    await program.start()
    program.use_new_token("new", "")
    yield


@asynccontextmanager
async def token_file_is_filled_late(program: Program) -> AsyncIterator[None]:
    program.token_file.touch()
    with pytest.raises(ConfigError, match="is empty"):
        await program.start()
    program.use_new_token("new", "")
    await program.start()
    yield


@asynccontextmanager
async def policy_is_emptied(program: Program) -> AsyncIterator[None]:
    await program.start_filled()
    before = program.cache.values
    program.allow("old")
    await program.until_reported(DeniedError)
    yield
    assert program.cache.values == before
    program.allow("old", "")


@asynccontextmanager
async def result_is_too_large(program: Program) -> AsyncIterator[None]:
    await program.start_filled()
    keys = [f"{program.prefix}large/{number}" for number in range(10)]
    for key in keys:
        await asyncio.to_thread(program.admin.kv_put, key, "x" * 500_000)
    if not program.variant.is_http:
        await program.until_reported(InvalidError)
    yield
    for key in keys:
        program.admin.kv_delete(key)


HARMLESS: tuple[Disturbance, ...] = (
    callback_blocks,
    callback_exits,
    token_is_replaced,
    token_is_replaced_and_the_old_one_sees_a_part,
    token_is_replaced_while_the_prefix_is_empty,
    token_file_is_filled_late,
)
"""The disturbances during which a cache must be current."""
SLOW = (token_is_replaced, token_file_is_filled_late)
"""The disturbances that wait for the next check of the token's rules."""


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    with deploy(tmp_path_factory.mktemp("cache-recovery")) as deployed:
        yield deployed


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")  # SystemExit over HTTP
@pytest.mark.parametrize(
    "disturbance",
    [
        pytest.param(disturbance, marks=[pytest.mark.extended] if disturbance in SLOW else [])
        for disturbance in (*HARMLESS, policy_is_emptied, result_is_too_large)
    ],
)
async def test_cache_converges_or_reports(
    deployment: Deployment, disturbance: Disturbance, caplog: pytest.LogCaptureFixture
) -> None:
    async def run(variant: Variant) -> None:
        async with AsyncExitStack() as stack:
            program = Program(deployment, variant, stack)
            async with disturbance(program):
                program.write()
                if disturbance in HARMLESS:
                    await program.until_current()
                await eventually(lambda: program.cache.error or program.is_current(), interval_s=0.1)
            program.write()
            await program.until_current()

    async with asyncio.TaskGroup() as tasks:
        for variant in CLIENTS:
            tasks.create_task(run(variant))
    assert disturbance is callback_exits or "a subscription has ended" not in caplog.text, "each retry would log it"


@pytest.mark.parametrize("variant", CLIENTS, ids=lambda variant: variant.name)
async def test_parse_keeps_its_value_while_a_part_of_the_prefix_is_lost(
    deployment: Deployment, variant: Variant
) -> None:
    async with AsyncExitStack() as stack:
        program, seen = Program(deployment, variant, stack), []
        await program.start_filled()
        cache = program.library.KvCache(program.client, program.prefix, parse=lambda values: seen.append(set(values)))
        program.cache = await stack.enter_async_context(cache)
        before = program.cache.values
        program.allow("old", "a")
        await program.until_reported(DeniedError)
        program.write()
        assert program.cache.values == before
        program.allow("old", "a", "b")  # the views stay filtered
        await program.until_current()
        assert all(keys == {"a", "b"} for keys in seen)
        program.admin.kv_delete(f"{program.prefix}b")
        await program.until_current()


@pytest.mark.parametrize("variant", [each for each in CLIENTS if each.is_http], ids=lambda variant: variant.name)
async def test_response_above_the_limit_recommends_the_socket(
    deployment: Deployment, variant: Variant, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with AsyncExitStack() as stack:
        await (program := Program(deployment, variant, stack)).start_filled()
        library, client = program.library, program.client
        with monkeypatch.context() as patch:
            patch.setattr(limits, "AGENT_RESPONSE", limits.AGENT_RESPONSE._replace(size=10))
            await program.until_reported(InvalidError)
            for cache in library.ServiceCache(client, "web"), library.KvCache(client, program.prefix):
                with pytest.raises(InvalidError, match=r"^an agent's response exceeds .* use the agent's socket"):
                    await asyncio.wait_for(cache.start(), TIMEOUT_S)
            with pytest.raises(OutcomeUnknownError, match="exceeds"):
                await client.kv_put(program.prefix, "a")
        await program.until_current()


@pytest.mark.extended
async def test_cache_recovers_from_a_cut_link_to_its_agent(deployment: Deployment) -> None:
    async with AsyncExitStack() as stack:
        programs = [Program(deployment, variant, stack) for variant in CLIENTS]
        for program in programs:
            await program.start_filled()
        deployment.agent.process.send_signal(signal.SIGSTOP)
        try:
            for program in programs:
                program.write()
                await program.until_reported()
        finally:
            deployment.agent.process.send_signal(signal.SIGCONT)
        for program in programs:
            await program.until_current()


@pytest.mark.extended
async def test_cache_recovers_from_an_outage_of_its_remote_datacenter(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Only the clients for HTTP can follow a remote datacenter."""

    async def start_cache(library: Any, client: Any) -> Any:
        with suppress(NoPathError):  # a stall cuts the WAN link
            return await stack.enter_async_context(library.KvCache(client, ""))
        return None

    async with AsyncExitStack() as stack:
        local, remote = (stack.enter_context(datacenter(name)) for name in ("dc1", "dc2"))
        join(local, remote, tmp_path / "invitation")
        (agent := stack.enter_context(AgentProcess(local, "host"))).start()
        admin = stack.enter_context(remote.client(timeout=TIMEOUT_S))
        admin.kv_put("a", "1")
        with local.client(timeout=TIMEOUT_S) as client:
            wait_for_remote(lambda: get_remote(client, "dc2"), b"1")
        caches = []
        for variant in (variant for variant in CLIENTS if variant.is_http):
            library: Any = Library(is_async=variant.is_async, used=set())
            client = await stack.enter_async_context(getattr(library, variant.client)(agent.http, datacenter="dc2"))
            caches.append(await eventually(partial(start_cache, library, client), "the WAN link", interval_s=0.1))
        remote.servers[0].kill()
        await eventually(lambda: all(isinstance(cache.error, NoPathError) for cache in caches))
        assert all(cache.values == {"a": "1"} and cache.freshness.age() for cache in caches)
        remote.servers[0].start()
        admin.kv_put("a", "2")
        await eventually(lambda: all((cache.values, cache.error) == ({"a": "2"}, None) for cache in caches))
    assert "a subscription has ended" not in caplog.text


@pytest.mark.parametrize("variant", CLIENTS, ids=lambda variant: variant.name)
async def test_cache_reports_that_its_client_was_closed(deployment: Deployment, variant: Variant) -> None:
    async with AsyncExitStack() as stack:
        await (program := Program(deployment, variant, stack)).start_filled()
        program.client.close()
        await program.until_reported(TransportError)


@pytest.mark.extended
def test_subscription_ages_while_its_view_waits_for_another_callback(deployment: Deployment) -> None:
    entered, released = threading.Event(), threading.Event()
    with deployment.cluster.client(token=ROOT_TOKEN) as client:
        try:
            waiting = client.subscribe(KvGet("waiting"), lambda _: None)
            wait_for(waiting.freshness.is_current)
            blocking = client.subscribe(KvGet("blocking"), lambda _: (entered.set(), released.wait()))
            wait_for(entered.is_set)
            client.kv_put("waiting", "1")
            wait_for(lambda: waiting.freshness.age() and "callback" in str(waiting.error))
            # After a stall, a new server sends this subscription a view too.
            wait_for(lambda: blocking.freshness.is_current() or (blocking.state and blocking.state.queued_at))
        finally:
            released.set()
        wait_for(lambda: waiting.error is None)
