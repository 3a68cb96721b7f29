"""Measure what following many containers costs an agent: `python -m tests.bench.containers`.

The agent and three servers are real. The engine replays one recorded container under many names.
"""

import argparse
import asyncio
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import psutil

from tests.compat.engines.hosts import ENGINES
from tests.compat.engines.replay import Replay, state_of
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster
from tests.support.waiting import wait_for

EVENTS = 20


async def synced(agent: AgentProcess, services: int) -> None:
    def is_synced() -> bool:
        metrics = agent.metrics()
        return (metrics.get("services"), metrics.get("unsynced")) == (services, 0)

    await asyncio.to_thread(wait_for, is_synced, f"{services} services", timeout_s=120)


async def measure(agent: AgentProcess, engine: Replay, count: int, seconds: float) -> None:
    template = state_of(engine.recording, "two start", "web1")
    states = [template.cloned(number, {"coordd.name": f"web{number % 100}"}) for number in range(count)]
    engine.settle(states)
    begun = time.monotonic()
    await asyncio.to_thread(agent.start)
    await synced(agent, count)
    print(f"{count} containers are in the catalog {time.monotonic() - begun:.1f} s after the agent's start")
    process = psutil.Process(agent.pid)

    async def cpu_s(action: Callable[[int], None], times: int, interval_s: float) -> float:
        before = sum(process.cpu_times()[:2])
        for number in range(times):
            action(number)
            await asyncio.sleep(interval_s)
        return sum(process.cpu_times()[:2]) - before

    await asyncio.sleep(2)
    idle = await cpu_s(lambda _: None, 1, seconds) / seconds
    print(f"idle: {idle:.2%} of a core")
    for title, action in (
        ("an event without a change", lambda number: engine.announce(states[number].id)),
        ("a container stops", lambda number: engine.remove(states[number].id)),
    ):
        engine.requests.clear()
        cost_s = await cpu_s(action, EVENTS, 0.3) - idle * EVENTS * 0.3
        own = sum(engine.requests[f"/containers/{state.id}/json"] for state in states[:EVENTS])
        print(f"{title}: {cost_s / EVENTS * 1000:.1f} ms of CPU, {own / EVENTS:.1f} inspections of its container")
        await asyncio.sleep(1.5)
    await synced(agent, count - EVENTS)


async def main(options: argparse.Namespace) -> None:
    engine = Replay(options.engine)
    with (
        tempfile.TemporaryDirectory() as directory,
        ServerCluster(Path(directory) / "cluster") as cluster,
        AgentProcess(cluster, "a", sync_interval_s=60) as agent,
    ):
        cluster.bootstrap()
        agent.configure(f'[containers]\nsocket = "{directory}/engine.sock"')
        server = await asyncio.start_unix_server(engine.serve, f"{directory}/engine.sock")
        await measure(agent, engine, options.containers, options.seconds)
        server.close()
        engine.close_streams()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m tests.bench.containers", description=__doc__)
    parser.add_argument("--containers", type=int, default=1000)
    parser.add_argument("--seconds", type=float, default=120, help="how long to measure the idle agent")
    parser.add_argument("--engine", choices=ENGINES, default="docker")
    asyncio.run(main(parser.parse_args()))
