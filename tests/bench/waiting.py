"""`python -m tests.bench.waiting`: what blocking queries cost an agent, in memory and in what their end leaves behind.

Starts a server and an agent with `coordctl dev`, and lets as many HTTP clients wait as asked for, each for a key of its own. Then
one key is changed: only its client may hear of it. At last all clients hang up.
"""

import argparse
import asyncio
import contextlib
import json
import resource
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

import psutil

from coordd.client import Client
from tests.support.ports import own_ports

MIB = 1024 * 1024
BATCH = 200
"""Connections that are opened at a time."""
SECONDS = 60.0
SETTLED_SECONDS = 2.0
"""Until a new agent has subscribed to what it always follows."""


@contextlib.contextmanager
def running() -> Iterator[tuple[dict[str, Any], psutil.Process]]:
    """`coordctl dev` on free ports: where its parts are, and the agent's process."""
    dns, http = own_ports(2)
    command = [sys.executable, "-m", "coordd_cli.main", "dev", "--output", "json"]
    command += ["--http-port", str(http), "--dns-port", str(dns)]
    dev = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    try:
        assert dev.stdout is not None
        text = ""
        while not text.endswith("}\n"):
            if not (line := dev.stdout.readline()):
                raise SystemExit(f"coordctl dev did not start: {text}")
            text += line
        children = psutil.Process(dev.pid).children()
        yield json.loads(text), next(one for one in children if "coordd_agent" in " ".join(one.cmdline()))
    finally:
        dev.terminate()
        dev.wait()


def metrics(where: dict[str, Any], name: str) -> dict[str, Any]:
    """Of the agent or the server."""
    if name == "agent":
        client = Client(agent=where["agent"])
    else:
        address, _, key = where["server"].partition("@")
        client = Client([(address, key)])
    with client:
        return dict(client.info().figures)


def wait_until(condition: Callable[[], bool], what: str) -> float:
    """Seconds that it took."""
    began = time.monotonic()
    while not condition():
        if time.monotonic() - began > SECONDS:
            raise SystemExit(f"{what} did not happen within {SECONDS:.0f} s")
        time.sleep(0.2)
    return time.monotonic() - began


async def open_one(port: int, key: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(f"GET /v1/kv/{key}?index=1&wait=10m HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
    return reader, writer


async def measure(where: dict[str, Any], process: psutil.Process, count: int) -> None:
    port = int(where["http"].rpartition(":")[2])
    before = process.memory_info().rss
    clients = []
    for first in range(0, count, BATCH):
        clients += await asyncio.gather(
            *(open_one(port, f"k{number}") for number in range(first, min(first + BATCH, count)))
        )
    took = await asyncio.to_thread(
        wait_until, lambda: metrics(where, "agent")["waiting_reads"] == count, f"waiting of {count} clients"
    )
    await asyncio.to_thread(wait_until, lambda: metrics(where, "server")["watches"] >= count, "watching of the server")
    memory = process.memory_info().rss
    print(f"{count} clients wait, each for its own key; {took:.1f} s after they had connected")
    print(f"the agent has {memory / MIB:.0f} MiB, {(memory - before) / count / 1024:.1f} KiB for each")
    began = time.monotonic()
    with Client(agent=where["agent"]) as client:
        await asyncio.to_thread(client.kv_put, "k7", b"new")
    await asyncio.wait_for(clients[7][0].readuntil(b"\r\n\r\n"), SECONDS)
    print(f"a change is heard after {(time.monotonic() - began) * 1000:.0f} ms")
    await asyncio.sleep(1)
    woken = sum(bool(reader._buffer) for reader, _ in clients)  # type: ignore[attr-defined]
    print(f"clients that heard of it: {woken}")
    for _, writer in clients:
        writer.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, default=10_000)
    count = parser.parse_args().clients
    _, descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, descriptors))
    with running() as (where, agent):
        time.sleep(SETTLED_SECONDS)
        idle = metrics(where, "server")["watches"]
        asyncio.run(measure(where, agent, count))
        took = wait_until(
            lambda: (
                (told := metrics(where, "agent"))["waiting_reads"]
                == told["subscriptions"]
                == told["http_connections"]
                == 0
                and metrics(where, "server")["watches"] <= idle
            ),
            "the end of all waiting",
        )
        print(f"{took:.0f} s after they hung up nothing is left of them at the agent and at the server")
        print(f"the agent has {agent.memory_info().rss / MIB:.0f} MiB")


if __name__ == "__main__":
    main()
