"""After any changes of containers, lost events and faults, an agent equals a new one that saw only the last state.

Each container moves at random between the states that a real engine has recorded for it.
`COORDD_CONTAINER_SEEDS=500` runs more seeds.
"""

import asyncio
import os
import random

import pytest

from coordd.errors import DiskFullError
from coordd_agent.containers.engine import LIST_INTERVAL_S
from coordd_agent.services.registrations import remove_service
from tests.compat.engines.hosts import ENGINES
from tests.compat.engines.replay import Replay, State, states_after
from tests.support.seeds import SEED, seeds
from tests.unit.agent.containers.harness import Disk, Follower

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_time")]
SEEDS = int(os.environ.get("COORDD_CONTAINER_SEEDS", "25"))
FAMILIES = (("web", "old"), ("db",), ("api",), ("vpn", "guest"), ("member", "infra"), ("two", "local", "env", "six"))
"""A run uses few containers, so that they interact."""


def some_states(engine: Replay, rng: random.Random) -> list[State]:
    parts = [part for family in rng.sample(FAMILIES, 3) for part in family]
    states = (state for step in engine.recording.steps for state in states_after(step))
    return [state for state in states if any(part in state.name for part in parts)]


def change(engine: Replay, states: list[State], rng: random.Random, loss: float) -> None:
    state = rng.choice(states)
    for other in [other for other in engine.containers.values() if other.name == state.name and other.id != state.id]:
        engine.remove(other.id, event=rng.random() >= loss)
    if state.id in engine.containers and rng.random() < 0.2:
        engine.remove(state.id, event=False)
    else:
        engine.put(state, event=False)
    if rng.random() >= loss:
        engine.announce(state.id, rng.choice(("start", "die", "connect", "disconnect", "rename", "pause")))


def lag(engine: Replay, rng: random.Random) -> None:
    """Freeze the list, or let it catch up."""
    engine.lagging_rows = rng.choice((None, [state.row for state in engine.containers.values() if state.row]))


async def disturb(engine: Replay, agent: Follower, rng: random.Random) -> None:
    match rng.randrange(12):
        case 0:
            engine.close_streams()
        case 1:
            engine.is_up = rng.random() < 0.6
        case 2:
            engine.overrides = rng.choice([{}, {}, *({path: (500, b"")} for path in ("/containers/", "/net", "/ev"))])
        case 3:
            agent.disk.error = rng.choice((None, None, DiskFullError("full")))
        case 4 if agent.registry.services:
            key = rng.choice(sorted(agent.registry.services))
            await agent.registrar.change(lambda known: remove_service(known, key))
        case 5:
            for key, check in list(agent.registry.checks.items()):
                if not check.spec.ttl_ms:
                    agent.registry.report(key, "passing", "")


async def assert_equals_a_new_agent(agent: Follower, engine: Replay, name: str) -> None:
    registered, answers = agent.registry.registered, agent.answers()
    still = Replay(name)
    still.settle(engine.containers.values())
    async with Follower().following(still) as new:
        assert (registered, answers) == (new.registry.registered, new.answers())


@seeds(SEEDS)
@pytest.mark.parametrize("name", ENGINES)
async def test_agent_converges_after_lost_events_and_faults(name: str, seed: int) -> None:
    rng, engine, disk = random.Random(f"{SEED} {seed}"), Replay(name), Disk()
    states = some_states(engine, rng)
    for is_last in (False, False, True):
        engine.delay_s = lambda path: rng.choice((0.001, 0.001, 0.05, 0.3, 15 if rng.random() < 0.1 else 0.01))
        async with Follower(disk).following(engine, settle_s=0) as agent:
            for _ in range(rng.randrange(40)):
                change(engine, states, rng, loss=0.3)
                lag(engine, rng)
                await disturb(engine, agent, rng)
                await asyncio.sleep(rng.choice((0, 0.01, 0.2, 1, 6)))
            if is_last:
                engine.is_up, engine.overrides, engine.lagging_rows, disk.error = True, {}, None, None
                engine.delay_s = lambda path: 0.001
                await asyncio.sleep(120 + 4 * LIST_INTERVAL_S)  # after a slow list, the next one takes 120 s
    await assert_equals_a_new_agent(agent, engine, name)


@seeds(SEEDS)
@pytest.mark.parametrize("name", ENGINES)
async def test_agent_is_right_two_seconds_after_the_last_event(name: str, seed: int) -> None:
    """Replies overtake each other, and the list lags for as long as it likes."""
    rng, engine = random.Random(f"{SEED} {seed}"), Replay(name)
    states = some_states(engine, rng)
    async with Follower().following(engine) as agent:
        engine.delay_s = lambda path: rng.choice((0.001, 0.05, 0.3))
        for _ in range(rng.randrange(1, 60)):
            change(engine, states, rng, loss=0)
            lag(engine, rng)
            await asyncio.sleep(rng.choice((0, 0, 0.01, 0.2, 3)))
        await asyncio.sleep(2)
    await assert_equals_a_new_agent(agent, engine, name)
