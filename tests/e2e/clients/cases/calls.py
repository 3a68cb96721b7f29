"""Cases for single calls: keys, sessions, the catalog, and the client itself."""

import asyncio
from collections.abc import Awaitable
from itertools import count
from typing import Any

import pytest

from coordd.client import KvGet
from coordd.errors import CoorddError, DeniedError, NotFoundError
from coordd.messages.command import CheckDefinition, KvPut, Register, ServiceDefinition
from coordd.messages.key_versions import EnableVersions
from coordd.messages.query import ListSessions, Transacted
from tests.e2e.clients.deployment import PREFIX
from tests.e2e.clients.differences import Situation
from tests.e2e.clients.trial import LONG_TTL_S, Trial
from tests.support.counting_proxy import CountingProxy
from tests.support.waiting import TIMEOUT_S


async def _assert_written_once(t: Trial, value: bytes, suffix: str = "") -> None:
    pair = await t.stored(suffix)
    assert pair is not None
    assert (pair.value, pair.version) == (value, 1)


async def _is_deleted(t: Trial) -> bool:
    return await t.stored() is None


async def _register_instances(t: Trial) -> None:
    """Register a node with the passing instance `up` and the critical instance `down`."""
    services = tuple(ServiceDefinition(name, t.name, tags=("V2",), port=80) for name in ("up", "down"))
    check = CheckDefinition("check", "check", "critical", service_id="down")
    await t.admin.write(Register(t.name, "192.0.2.1", services=services, checks=(check,)))


async def _assert_raises_as_listed(t: Trial, situation: Situation, call: Awaitable[object]) -> None:
    raised = set()
    try:
        await call
    except CoorddError as error:
        raised.add(type(error).__name__)
    assert raised == t.listed_errors(situation)


async def calls_share_a_connection(t: Trial) -> None:
    await t.read(lambda: t.client.kv_get(t.name))
    if not t.variant.is_http:
        return
    async with CountingProxy(t.url) as proxy:
        client = t.library.connect(t.environment | {"COORD_HTTP": proxy.url}, timeout=TIMEOUT_S)
        async with client:
            for _ in range(10):
                await client.kv_get(t.name)
            assert proxy.accepted <= 3  # on a busy machine, a probe may time out
        await t.until(lambda: not proxy.open, "the connections to close")


async def put_is_applied_once(t: Trial) -> None:
    done = await t.write(lambda: t.client.kv_put(t.name, "1", flags=7), t.stored)
    await _assert_written_once(t, b"1")
    pair = await t.client.kv_get(t.name)
    assert pair.flags == 7
    assert done is None or (done.ok, done.index) == (True, pair.modify_index)


async def command_is_applied_once(t: Trial) -> None:
    await t.write(lambda: t.client.write(KvPut(t.name, b"1")), t.stored)
    await _assert_written_once(t, b"1")


async def swap_reports_its_own_result(t: Trial) -> None:
    done = await t.write(lambda: t.client.kv_put(t.name, "1", cas=0), t.stored)
    assert done is None or done.ok
    refused = await t.client.kv_put(t.name, "2", cas=0)
    assert not refused.ok
    await _assert_written_once(t, b"1")


async def delete_is_applied(t: Trial) -> None:
    index = (await t.client.kv_put(t.name, "1")).index
    assert not (await t.client.kv_delete(t.name, cas=index - 1)).ok
    done = await t.write(lambda: t.client.kv_delete(t.name, cas=index), lambda: _is_deleted(t))
    assert done is None or done.ok
    assert await _is_deleted(t)


async def prefix_is_deleted(t: Trial) -> None:
    await asyncio.gather(*(t.admin.kv_put(t.name + suffix, "") for suffix in ("", "/a", "/b")))
    await t.write(lambda: t.client.kv_delete_prefix(f"{t.name}/"))
    assert await t.admin.kv_keys(t.name) == (t.name,)


async def transaction_is_applied_once(t: Trial) -> None:
    await _register_instances(t)
    await t.admin.kv_put(f"{t.name}/old", "")
    library = t.library
    steps = (
        library.if_key(t.name, index=0),
        library.if_node(t.name, exists=True),
        library.if_service(t.name, "down", exists=True),
        library.if_check(t.name, "check", exists=True),
        library.put(t.name, "1"),
        library.delete(f"{t.name}/old"),
        library.deregister(t.name, service="up"),
        library.get(t.name),
    )
    done = await t.write(lambda: t.client.transact(steps), t.stored)
    if isinstance(done, Transacted):
        assert (done.errors, done.keys[-1][1].value) == ((), b"1")
    else:  # the reply was lost, and the servers keep only the outcome for a retry
        assert done is None or done.ok
    assert [error.step for error in (await t.client.transact(steps)).errors] == [0]
    await _assert_written_once(t, b"1")
    assert (await t.stored("/old"), await t.admin.instances(t.name)) == (None, ())


async def continuous_writes_are_applied_once(t: Trial) -> None:
    """A write is in flight when the fault begins, and others follow during it."""
    versions: dict[str, set[int]] = {}
    """The versions that each key may have in the end. 0 means that it does not exist."""

    async def write() -> None:
        for number in count():
            key, is_last = f"{t.name}/{number}", t.round.ended.is_set()
            try:
                await t.client.kv_put(key, "")
                versions[key] = {1}
            except CoorddError as error:
                if is_last:
                    raise
                t.accept(error)
                versions[key] = {0, 1} if error.may_have_taken_effect else {0}
            if is_last:
                return
            await asyncio.sleep(0.1)

    writer = t.start(write())
    await t.fault_ends()
    await writer
    stored = {pair.key: pair.version for pair in await t.admin.kv_list(t.name)}
    assert {key: stored.get(key, 0) for key in versions if stored.get(key, 0) not in versions[key]} == {}


async def reads_return_the_latest_write(t: Trial) -> None:
    await asyncio.gather(*(t.admin.kv_put(f"{t.name}/{key}", key) for key in ("a/x", "a/y", "b")))
    assert (await t.read(lambda: t.client.kv_get(f"{t.name}/b"))).value == b"b"
    await t.admin.kv_put(f"{t.name}/b", "new")
    assert [pair.value for pair in await t.client.kv_list(t.name, consistency="consistent")] == [b"a/x", b"a/y", b"new"]
    assert await t.client.kv_keys(f"{t.name}/", "/") == (f"{t.name}/a/", f"{t.name}/b")
    assert await t.client.kv_get(t.name) is None


async def versions_are_read(t: Trial) -> None:
    prefix = f"{PREFIX}versions/"  # one for all trials, because the number of such prefixes is limited
    await t.admin.write(EnableVersions(prefix))
    for value in ("old", "new"):
        await t.admin.kv_put(prefix + t.name, value)
    versions = await t.read(lambda: t.client.kv_history(prefix + t.name))
    assert [version.value for version in versions] == [b"new", b"old"]


async def stale_read_needs_no_quorum(t: Trial) -> None:
    await t.admin.kv_put(t.name, "1")
    await t.until(lambda: t.client.kv_get(t.name, consistency="stale"), "the key")
    await t.read(lambda: t.client.kv_get(t.name, consistency="stale"), needs_quorum=False)
    assert (await t.until(lambda: t.client.kv_get(t.name, consistency="stale"), "the key")).value == b"1"


async def blocking_read_returns_the_next_change(t: Trial) -> None:
    index = (await t.client.kv_put(t.name, "1")).index
    reading = t.start_waiting(lambda: t.client.read(KvGet(t.name), index=index, wait=600))
    await t.fault_ends()
    await t.admin.kv_put(t.name, "2")
    assert [pair.value for pair in (await reading).value.pairs] == [b"2"]


async def token_is_restricted(t: Trial) -> None:
    await t.fault_ends()
    with pytest.raises(DeniedError, match="secret"):
        await t.client.kv_put("secret", "1")
    with pytest.raises(DeniedError, match="secret"):
        await t.client.kv_get("secret")
    assert await t.admin.kv_get("secret") is None


async def session_is_created_once(t: Trial) -> None:
    async def find() -> list[str]:
        result: Any = await t.admin.read(ListSessions())
        return [session.id for session in result.value.sessions if session.name == t.name]

    created = await t.write(lambda: t.client.create_session(ttl=LONG_TTL_S, name=t.name), find)
    (session,) = await find()
    assert created in (None, session)
    await t.client.destroy_session(session)
    assert await find() == []


async def session_is_renewed_and_keeps_its_key(t: Trial) -> None:
    session = await t.client.create_session(ttl=LONG_TTL_S, behavior="delete")
    assert (await t.client.kv_put(t.name, "1", acquire=session)).ok
    assert await t.write(lambda: t.client.renew_session(session)) == LONG_TTL_S
    assert (await t.client.kv_get(t.name)).session == session
    await t.client.destroy_session(session)
    assert await _is_deleted(t)
    with pytest.raises(NotFoundError):
        await t.client.renew_session(session)


async def instances_omit_critical_ones(t: Trial) -> None:
    await _register_instances(t)
    instances = await t.read(lambda: t.client.instances(t.name))
    assert [(entry.service.service.id, entry.address, entry.port) for entry in instances] == [("up", "192.0.2.1", 80)]
    assert await t.client.instances(t.name, tag="v2") == instances
    assert await t.client.instances(t.name, tag="v1") == ()


async def put_sets_and_removes_a_ttl(t: Trial) -> None:
    await t.write(lambda: t.client.kv_put(t.name, "1", ttl=3600), t.stored)
    assert 0 < await t.client.kv_ttl(t.name) < 3700
    await t.client.kv_put(t.name, "2")
    assert await t.client.kv_ttl(t.name) is None


async def drain_hides_instances_until_it_ends(t: Trial) -> None:
    await _register_instances(t)
    await t.write(lambda: t.client.drain(t.name, reason="new disk"))
    await t.client.drain(t.name, service="up")
    for selection in ({}, {"service": "up"}):
        assert await t.admin.instances(t.name) == ()
        assert [await t.client.end_drain(t.name, **selection) for _ in range(2)] == [True, False]
    assert len(await t.admin.instances(t.name)) == 1
    with pytest.raises(NotFoundError):
        await t.client.drain(t.name, service="none")


async def servers_are_listed(t: Trial) -> None:
    listed = await t.read(t.client.servers, needs_quorum=False)
    assert {server.client_address for server in listed.servers} == dict(t.round.deployment.cluster.seeds).keys()


async def info_needs_permission_as_listed(t: Trial) -> None:
    await t.fault_ends()
    await _assert_raises_as_listed(t, Situation.INFO, t.client.info())


async def close_ends_calls_as_listed(t: Trial) -> None:
    await t.read(lambda: t.client.kv_get(t.name))
    assert t.client.timeout == TIMEOUT_S
    await t.until(lambda: len(t.client.connected) == 1, "a connection to the agent")
    t.client.close()
    await _assert_raises_as_listed(t, Situation.CLOSED, t.client.kv_get(t.name))


async def constructors_take_a_token_file(t: Trial) -> None:
    kind = type(t.client.target)
    address = {"address": t.url} if t.variant.is_http else {"agent": str(t.agent.socket)}
    clients = [t.library.wrap(kind(**address, token_file=t.round.deployment.token_file, timeout=TIMEOUT_S))]
    if not t.variant.is_http:
        clients.append(t.client.from_environment(t.environment, timeout=TIMEOUT_S))
    for client in clients:
        await t.stack.enter_async_context(client)
        assert await client.kv_get(t.name) is None
    await t.fault_ends()
    for client in clients:
        assert (await client.kv_put(t.name, "1")).ok
