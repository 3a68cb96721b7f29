"""Measure the CPU share that an agent needs for HTTP checks: `python -m tests.bench.checks`.

`coordctl dev` and the checked HTTP server run in their own processes. The agent is measured idle, and again once all
checks pass.
"""

import argparse
import asyncio
import contextlib
import json
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil

from tests.support.check_targets import answering
from tests.support.ports import own_ports

START_S = 30


async def serve(port: int) -> None:
    server = await asyncio.start_server(closing, "127.0.0.1", port, backlog=1000)
    async with server:
        await server.serve_forever()


async def closing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(ConnectionError, asyncio.IncompleteReadError):
        await answering("200 OK", b"all is well")(reader, writer)
    writer.close()


@contextlib.contextmanager
def running(*command: str) -> Iterator[psutil.Popen]:
    process = psutil.Popen([sys.executable, "-m", *command], stdout=subprocess.DEVNULL)
    try:
        yield process
    finally:
        process.terminate()  # SIGINT is ignored by what a shell starts in the background
        process.wait(timeout=20)


def request_json(port: int, method: str, path: str, body: Any = None) -> Any:
    request = urllib.request.Request(
        f"http://127.0.0.1:{port}/v1/{path}", method=method, data=json.dumps(body).encode() if body else None
    )
    with urllib.request.urlopen(request, timeout=10) as reply:
        content = reply.read()
    return json.loads(content) if content else None


def agent_of(dev: psutil.Popen, port: int) -> psutil.Process:
    """Wait until the agent responds, and return its process."""
    deadline = time.monotonic() + START_S
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if request_json(port, "GET", "status/leader"):
                return next(
                    child
                    for child in dev.children()
                    if any("coordd_agent" in part or "coordd-agent" in part for part in child.cmdline())
                )
        time.sleep(0.2)
    raise SystemExit(f"no agent answered within {START_S} s")


def share(agent: psutil.Process, seconds: float) -> float:
    """Return the agent's CPU usage in percent of one core."""
    before, began = agent.cpu_times(), time.monotonic()
    time.sleep(seconds)
    after = agent.cpu_times()
    return 100 * (after.user + after.system - before.user - before.system) / (time.monotonic() - began)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--checks", type=int, default=500)
    parser.add_argument("--interval", type=int, default=10, help="seconds between two runs of a check")
    parser.add_argument("--seconds", type=float, default=60, help="length of each measurement")
    parser.add_argument("--serve", type=int, metavar="PORT", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        with contextlib.suppress(KeyboardInterrupt):
            asyncio.run(serve(options.serve))
        return
    http, dns, checked_port = own_ports(3)
    with (
        tempfile.TemporaryDirectory(prefix="coordd-bench-", dir="/tmp") as directory,
        running("tests.bench.checks", "--serve", str(checked_port)),
        running(
            "coordd_cli.main",
            "dev",
            "--http-port",
            str(http),
            "--dns-port",
            str(dns),
            "--data-dir",
            str(Path(directory) / "d"),
        ) as dev,
    ):
        agent = agent_of(dev, http)
        idle = share(agent, options.seconds / 4)
        for number in range(options.checks):
            check = {"HTTP": f"http://127.0.0.1:{checked_port}/", "Interval": f"{options.interval}s"}
            request_json(http, "PUT", "agent/service/register", {"Name": f"s{number}", "Check": check})
        while any(state["Status"] != "passing" for state in request_json(http, "GET", "agent/checks").values()):
            time.sleep(1)
        busy = share(agent, options.seconds)
        sys.stdout.write(
            f"{options.checks} HTTP checks every {options.interval} s: {busy:.1f} % of a core; idle {idle:.1f} %; "
            f"{agent.memory_info().rss / 2**20:.0f} MiB\n"
        )


if __name__ == "__main__":
    main()
