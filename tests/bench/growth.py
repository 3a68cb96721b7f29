"""What large lists and many watchers cost one server: `python -m tests.bench.growth [--keys 100000] [--watchers 100]`.

A real `coordd` process with that many keys under one prefix. Told are the CPU time that the server spends, and how long somebody
else's read of one key has to wait meanwhile.
"""

import argparse
import asyncio
import contextlib
import os
import tempfile
import time
from collections.abc import Awaitable, Callable
from multiprocessing import Pipe, Process
from multiprocessing.connection import Connection
from pathlib import Path

from coordd.client import Client
from coordd.client.aio import AsyncClient
from coordd.errors import CoorddError
from coordd.messages.command import AclPutPolicy, CheckDefinition, KvPut, Register, ServiceDefinition
from coordd.messages.query import KvList, ListChecks, Query, ServiceHealth
from tests.e2e.cluster import ServerCluster

AT_ONCE = 256
TICKS = os.sysconf("SC_CLK_TCK")


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS


async def in_parallel(count: int, work: Callable[[int], Awaitable[object]]) -> None:
    numbers = iter(range(count))

    async def worker() -> None:
        for number in numbers:
            await work(number)

    await asyncio.gather(*(worker() for _ in range(AT_ONCE)))


def read_for_others(address: list[tuple[str, str]], pipe: Connection) -> None:
    """In a process of its own: read one key again and again, and tell the longest wait when asked."""
    with Client(address, timeout=60.0) as client:
        longest = 0.0
        while True:
            began = time.perf_counter()
            with contextlib.suppress(CoorddError):
                client.kv_get("one")
            longest = max(longest, time.perf_counter() - began)
            if pipe.poll(0.001):
                if not pipe.recv():
                    return
                pipe.send(longest)
                longest = 0.0


class Bench:
    def __init__(self, pid: int, pipe: Connection) -> None:
        self._pid, self._pipe = pid, pipe

    async def measure(self, what: str, work: Callable[[], Awaitable[object]], times: int = 1) -> None:
        await self._longest_wait()
        cpu, began = cpu_seconds(self._pid), time.perf_counter()
        outcome = ""
        try:
            for _ in range(times):
                await work()
        except CoorddError as error:
            outcome = f"  refused: {error}"
        spent = time.perf_counter() - began
        wait = await self._longest_wait()
        cpu = cpu_seconds(self._pid) - cpu
        print(
            f"{what:40} {1000 * spent / times:8.1f} ms, {1000 * cpu / times:8.1f} ms CPU,"
            f" another read waits {1000 * wait:6.1f} ms{outcome}",
            flush=True,
        )

    async def _longest_wait(self) -> float:
        self._pipe.send(True)
        return float(await asyncio.to_thread(self._pipe.recv))


async def watch(client: AsyncClient, query: Query, ready: asyncio.Semaphore) -> None:
    async with contextlib.aclosing(client.subscribe(query)) as views:
        async for _ in views:
            ready.release()


async def taken(ready: asyncio.Semaphore, count: int) -> None:
    for _ in range(count):
        await ready.acquire()


async def run(cluster: ServerCluster, keys: int, watchers: int) -> None:
    server = cluster.servers[0]
    address = [(server.client_address, server.keys.public)]
    async with contextlib.AsyncExitStack() as stack:
        client = await stack.enter_async_context(AsyncClient(address, timeout=60.0))
        await client.kv_put("one", b"1")
        here, there = Pipe()
        Process(target=read_for_others, args=(address, there), daemon=True).start()
        stack.callback(here.send, False)
        bench = Bench(server.process.pid, here)
        await in_parallel(keys, lambda number: client.write(KvPut(f"many/{number:07}", b"x" * 64)))
        await bench.measure(f"list {keys} keys", lambda: client.kv_list("many/"), 3)
        await bench.measure(f"list the names of {keys} keys", lambda: client.kv_keys("many/"), 3)
        services = tuple(ServiceDefinition(f"s{n}", f"s{n}") for n in range(500))
        await client.write(Register("n", "10.0.0.1", services=services))
        checks = tuple(CheckDefinition(f"c{n}", "", "passing", output="x" * 200) for n in range(500))
        for node in range(keys // 2000):
            await client.write(Register(f"n{node}", "10.0.0.1", checks=checks))
        await bench.measure(f"list {keys // 4} checks", lambda: client.read(ListChecks()), 3)

        tasks: list[asyncio.Task[None]] = []
        ready = asyncio.Semaphore(0)
        for _ in range(watchers):
            tasks.append(asyncio.create_task(watch(client, KvList("many/", only_index=True), ready)))
        await taken(ready, watchers)

        async def change() -> None:
            await client.kv_put("many/0000007", os.urandom(8))
            await taken(ready, watchers)

        await bench.measure(f"a write, shown to {watchers} watchers", change, 3)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        tasks = [asyncio.create_task(watch(client, ServiceHealth(f"s{n}"), ready)) for n in range(500)]
        await taken(ready, len(tasks))
        await bench.measure(
            "a change of access rights, 500 views",
            lambda: client.write(AclPutPolicy("p", "{}", os.urandom(4).hex())),
            3,
        )
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--watchers", type=int, default=100)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, ServerCluster(Path(directory) / "cluster", 1) as cluster:
        cluster.bootstrap()
        asyncio.run(run(cluster, options.keys, options.watchers))


if __name__ == "__main__":
    main()
