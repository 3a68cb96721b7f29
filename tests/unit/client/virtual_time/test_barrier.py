"""Checks the contract of a barrier with killed parties, lost replies and parties of version 0.9."""

import asyncio
import contextlib
import json
from collections.abc import Iterable
from typing import Any

import pytest

from coordd.client import AsyncBarrier, AsyncClient
from coordd.client.transactions import delete, put
from coordd.errors import ConflictError, OutcomeUnknownError, TimedOutError
from tests.unit.agent.support.cluster import UnitCluster

pytestmark = pytest.mark.slow

NAME = "import"


class Process:
    """A party's client, which has only the methods that need no permission besides that for the key.

    The start and the end of each request are steps. At the step `fault_at`, the process is killed, or
    with `survives`, the request fails. A paused process resumes when `running` is set.
    """

    def __init__(self, client: AsyncClient, fault_at: int = 0, *, survives: bool = False) -> None:
        self._client, self._fault_at, self._survives = client, fault_at, survives
        self._steps = 0
        self.writes = 0
        self.running = asyncio.Event()
        self.running.set()

    async def kv_get(self, key: str) -> Any:
        return await self._request("kv_get", key)

    async def kv_put(self, *arguments: Any, **options: Any) -> Any:
        self.writes += 1
        return await self._request("kv_put", *arguments, **options)

    async def read(self, *arguments: Any, **options: Any) -> Any:
        return await self._request("read", *arguments, **options)

    async def _request(self, method: str, *arguments: Any, **options: Any) -> Any:
        await self._step()
        result = await getattr(self._client, method)(*arguments, **options)
        await self._step()
        return result

    async def _step(self) -> None:
        self._steps += 1
        if self._steps == self._fault_at:
            if self._survives:
                raise OutcomeUnknownError("the connection was lost")
            self.running.clear()
        await self.running.wait()


class SlowLinkProcess(Process):
    """A party whose requests take 0.2 s."""

    async def _step(self) -> None:
        await asyncio.sleep(0.1)


class Parties:
    def __init__(self, cluster: UnitCluster) -> None:
        self.client = cluster.client()
        self.tasks: dict[asyncio.Task[None], Process] = {}

    async def arrive(
        self, party: str, count: int = 3, wait: float | None = None, process: Any = None
    ) -> asyncio.Task[None]:
        """Start a party, and give all parties time to react."""
        process = process or Process(self.client)
        task = asyncio.create_task(AsyncBarrier(process, NAME, count, party=party).arrive(wait))
        self.tasks[task] = process
        await asyncio.sleep(1)
        return task

    def kill(self, task: asyncio.Task[None]) -> None:
        self.tasks[task].running.clear()

    async def stored(self) -> Any:
        pair = await self.client.kv_get(NAME)
        return json.loads(pair.value or b"") if pair else None

    async def arrive_as_released(self, party: str) -> None:
        """Write what version 0.9 writes for one of three parties."""
        now = await self.stored() or {"round": 1, "arrived": []}
        value = {"round": now["round"], "arrived": [*now["arrived"], party], "parties": 3}
        if len(value["arrived"]) >= 3:
            value = {"round": now["round"] + 1, "arrived": [], "parties": 0}
        await self.client.kv_put(NAME, json.dumps(value))


@pytest.fixture
async def parties(cluster: UnitCluster) -> Any:
    yield (started := Parties(cluster))
    for task, process in started.tasks.items():
        task.cancel()
        process.running.set()
    await asyncio.gather(*started.tasks, return_exceptions=True)


def passed(tasks: Iterable[asyncio.Task[None]]) -> list[bool]:
    return [task.done() and task.result() is None for task in tasks]


@pytest.mark.parametrize("name", ["h1", ""])
async def test_killed_party_does_not_count_until_it_is_restarted(parties: Parties, name: str) -> None:
    parties.kill(await parties.arrive(name))
    others = [await parties.arrive(party) for party in ("h2", "h3")]
    await asyncio.sleep(100)
    assert passed(others) == [False, False]
    assert passed([await parties.arrive(name), *others]) == [True] * 3
    assert passed([await parties.arrive(party) for party in ("h1", "h2", "h3")]) == [True] * 3


async def test_timeout_names_the_killed_party(parties: Parties) -> None:
    parties.kill(await parties.arrive("h1", 2))
    with pytest.raises(TimedOutError, match="no answer from h1"):
        await (await parties.arrive("h2", 2, wait=10))


async def test_confirmation_of_a_killed_party_does_not_count_for_a_later_arrival(parties: Parties) -> None:
    parties.kill(await parties.arrive("h1"))
    second, third = await parties.arrive("h2"), await parties.arrive("h3")
    parties.kill(second)
    assert passed([await parties.arrive("h1"), third]) == [False, False]


@pytest.mark.parametrize("step", range(1, 15))
@pytest.mark.parametrize("position", range(3))
async def test_party_is_killed_at_any_step(parties: Parties, position: int, step: int) -> None:
    victim, others = Process(parties.client, step), []
    for number in range(3):
        if number == position:
            await parties.arrive("victim", process=victim)
            continue
        was_dead = not victim.running.is_set()
        others.append(await parties.arrive(f"h{number}"))
    if was_dead:
        assert passed(others) == [False, False]
    if not any(passed(others)):
        others.append(await parties.arrive("victim"))
    assert all(passed(others))
    assert (await parties.stored())["round"] == 2


@pytest.mark.parametrize("step", range(1, 15))
@pytest.mark.parametrize("position", range(3))
async def test_request_fails_at_any_step(parties: Parties, position: int, step: int) -> None:
    tasks: list[asyncio.Task[None]] = []
    for number in range(3):
        assert not any(passed(tasks))
        process = Process(parties.client, step if number == position else 0, survives=True)
        tasks.append(await parties.arrive(f"h{number}", wait=100, process=process))
    await asyncio.gather(*tasks)
    stored = await parties.stored()
    assert (stored["round"], stored["arrived"]) == (2, [])


async def test_paused_party_delays_the_others_until_it_resumes(parties: Parties) -> None:
    parties.kill(paused := await parties.arrive("h1", 2))
    last = await parties.arrive("h2", 2)
    await asyncio.sleep(200)
    assert not last.done()
    parties.tasks[paused].running.set()
    await asyncio.gather(paused, last)


async def test_last_party_passes_without_a_wait(parties: Parties) -> None:
    assert passed([await parties.arrive("h1", 2), await parties.arrive("h2", 2, wait=0)]) == [True, True]


async def test_surplus_party_waits_for_the_next_round(parties: Parties) -> None:
    parties.kill(slow := await parties.arrive("h1", 2))
    for _ in range(2):
        assert passed([await parties.arrive("h2", 2), await parties.arrive("h3", 2)]) == [True, True]
    parties.tasks[slow].running.set()
    await asyncio.sleep(1)
    assert not slow.done()
    assert passed([await parties.arrive("h4", 2), slow]) == [True, True]


async def test_many_parties_confirm_with_few_writes(parties: Parties) -> None:
    await asyncio.gather(*[await parties.arrive(f"h{number}", 40) for number in range(40)])
    assert sum(process.writes for process in parties.tasks.values()) < 5 * 40


@pytest.mark.parametrize("rounds", [0, 1])
@pytest.mark.parametrize("is_reused", [False, True])
async def test_deleted_key_raises(parties: Parties, rounds: int, is_reused: bool) -> None:
    for _ in range(rounds):
        await parties.arrive("h1", 1)
    parties.kill(waiting := await parties.arrive("h1", wait=100))
    await parties.client.kv_put(NAME, json.dumps(await parties.stored()))  # ends the pending blocking query
    await asyncio.sleep(1)
    await parties.client.kv_delete(NAME)
    for _ in range(2 * is_reused):
        await parties.arrive("h2", 1)
    parties.tasks[waiting].running.set()
    with pytest.raises(ConflictError, match="deleted or restored"):
        await waiting
    assert is_reused or await parties.stored() is None


async def test_key_that_is_restored_to_an_earlier_round_raises(parties: Parties) -> None:
    await parties.arrive("h1", 1)
    waiting = await parties.arrive("h1")
    await parties.client.kv_put(NAME, '{"round": 1}')
    with pytest.raises(ConflictError, match="deleted or restored"):
        await waiting


async def test_key_that_is_moved_with_its_value_stays_the_same_barrier(parties: Parties) -> None:
    waiting = await parties.arrive("h1", 2)
    assert (await parties.client.transact((delete(NAME), put(NAME, json.dumps(await parties.stored()))))).ok
    assert passed([await parties.arrive("h2", 2), waiting]) == [True, True]


async def test_party_arrives_again_if_its_previous_process_withdraws_their_name(parties: Parties) -> None:
    previous, restarted = await parties.arrive("h1", 2), await parties.arrive("h1", 2)
    previous.cancel()
    await asyncio.sleep(1)
    assert passed([await parties.arrive("h2", 2), restarted]) == [True, True]


@pytest.mark.parametrize("position", range(3))
async def test_party_of_the_previous_release_shares_the_barrier(parties: Parties, position: int) -> None:
    tasks: list[asyncio.Task[None]] = []
    for number in range(3):
        assert not any(passed(tasks))
        if number == position:
            await parties.arrive_as_released("old")
        else:
            tasks.append(await parties.arrive(f"h{number}"))
    await asyncio.gather(*tasks)
    assert (await parties.stored())["round"] == 2


async def test_party_zero_is_a_name(parties: Parties) -> None:
    zero: Any = 0
    assert AsyncBarrier(parties.client, NAME, 2, party=zero).party == "0"


async def test_parties_on_slow_links_pass_if_each_arrives_again_after_a_timeout(parties: Parties) -> None:
    async def arrive(number: int) -> None:
        process: Any = SlowLinkProcess(parties.client)
        await asyncio.sleep(number)
        while True:
            with contextlib.suppress(TimedOutError):
                return await AsyncBarrier(process, NAME, 25, party=f"h{number}").arrive(wait=10)

    async with asyncio.timeout(150):
        await asyncio.gather(*map(arrive, range(25)))


async def test_arrivals_beside_a_killed_party_do_not_prolong_a_wait_forever(parties: Parties) -> None:
    parties.kill(await parties.arrive("h1"))
    waiting = await parties.arrive("h2", wait=10)
    for _ in range(15):
        (await parties.arrive("h3")).cancel()
    assert isinstance(waiting.exception(), TimedOutError)
