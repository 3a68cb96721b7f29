"""Compare the agent's cached DNS responses per second with unbound's, under dnsperf: `python -m tests.bench.dns`.

Each server runs in its own process on loopback, and serves the same services. One client sends A and SRV queries in
random order. The rounds alternate between the servers, and between the values of `--services`, and the medians are
printed. The servers are pinned to one core and dnsperf to the others, because thread placement matters more than the
difference between the servers.

The command fails below 40,000 responses per second or 0.8 of unbound's rate, unless `--no-thresholds` is given. It
needs Debian's dnsperf and unbound.
"""

import argparse
import asyncio
import contextlib
import itertools
import os
import random
import re
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import psutil

from coordd.messages.command import ServiceDefinition
from coordd_agent.dns.resolver import Resolver
from coordd_agent.dns.server import DnsServer, bind_pair
from coordd_agent.main import loop_factory
from coordd_agent.settings import DnsSettings
from tests.support.dns_catalog import HandmadeCatalog, node
from tests.support.ports import own_ports

SERVERS = ("coordd-agent", "unbound")
INSTANCES = 3
MIN_ANSWERS = 40_000
MIN_SHARE = 0.8
START_S = 10


def address(service: int, instance: int) -> str:
    return f"10.{instance + 1}.{service >> 8}.{service & 255}"


def catalog(services: int) -> HandmadeCatalog:
    result = HandmadeCatalog()
    for service in range(services):
        for instance in range(INSTANCES):
            host = node(f"h{service}-{instance}", address(service, instance))
            result.add(host, ServiceDefinition(f"s{service}", f"s{service}", port=8000 + service % 1000), "passing")
    return result


async def serve(port: int, services: int) -> None:
    """Run the agent's DNS server with a fixed catalog until SIGTERM."""
    stopped = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
    settings = DnsSettings()
    async with (
        asyncio.TaskGroup() as group,
        DnsServer(Resolver(catalog(services), settings), bind_pair("127.0.0.1", port, "bench"), group.create_task),
    ):
        await stopped.wait()


def unbound_configuration(port: int, directory: Path, services: int) -> str:
    records = []
    for service in range(services):
        name = f"s{service}.service.coord."
        for instance in range(INSTANCES):
            target = f"h{service}-{instance}.node.dc1.coord."
            records.append(f'local-data: "{name} 0 IN A {address(service, instance)}"')
            records.append(f'local-data: "{name} 0 IN SRV 1 1 {8000 + service % 1000} {target}"')
            records.append(f'local-data: "{target} 0 IN A {address(service, instance)}"')
    return "\n".join(
        [
            "server:",
            "so-rcvbuf: 1m",
            f"interface: 127.0.0.1\nport: {port}\ndo-daemonize: no\nuse-syslog: no\nverbosity: 0\nnum-threads: 1",
            f'chroot: ""\nusername: ""\ndirectory: "{directory}"\npidfile: ""\nmodule-config: "iterator"',
            "access-control: 127.0.0.0/8 allow",
            'local-zone: "coord." static',
            *records,
            "remote-control:\ncontrol-enable: no",
        ]
    )


@contextlib.contextmanager
def running(command: list[str], port: int) -> Iterator[psutil.Process]:
    """Start the command, and yield its process once it responds on `port`."""
    process = subprocess.Popen(command)
    try:
        wait_until_serving(port, process)
        yield psutil.Process(process.pid)
    finally:
        process.terminate()
        process.wait(timeout=10)


def wait_until_serving(port: int, process: subprocess.Popen[bytes]) -> None:
    question = b"\0\1\1\0\0\1\0\0\0\0\0\0\2s0\7service\5coord\0\0\1\0\1"
    deadline = time.monotonic() + START_S
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.settimeout(0.2)
        client.connect(("127.0.0.1", port))
        while time.monotonic() < deadline and process.poll() is None:
            with contextlib.suppress(TimeoutError, ConnectionRefusedError):
                client.send(question)
                if client.recv(4096)[7] == INSTANCES:
                    return
    raise SystemExit(f"no answer on port {port} within {START_S} s")


def measure(server: str, process: psutil.Process, port: int, questions: Path, seconds: float) -> tuple[float, float]:
    """Return the responses per second, and the CPU µs for each. Every response must be NOERROR."""
    command = [
        "dnsperf",
        "-s",
        "127.0.0.1",
        "-p",
        str(port),
        "-d",
        str(questions),
        "-l",
        f"{seconds:g}",
        "-q",
        "200",
        "-b",
        "2048",
    ]
    before = process.cpu_times()
    output = subprocess.run(command, capture_output=True, text=True, check=True, timeout=seconds + 60).stdout
    after = process.cpu_times()
    answered = re.search(r"Queries completed:\s+(\d+)", output)
    rate = re.search(r"Queries per second:\s+([\d.]+)", output)
    codes = re.search(r"Response codes:\s+(.*)", output)
    lost = re.search(r"Queries lost:\s+(\d+)", output)
    if (
        rate is None
        or codes is None
        or lost is None
        or answered is None
        or "NOERROR" not in codes[1]
        or "," in codes[1]
    ):
        raise SystemExit(f"dnsperf did not get its answers:\n{output}")
    if int(lost[1]):
        sys.stdout.write(f"  dnsperf lost {lost[1]} questions to {server}\n")
    used = after.user + after.system - before.user - before.system
    return float(rate[1]), 1e6 * used / int(answered[1])


def compare(seconds: float, rounds: int, counts: list[int]) -> dict[tuple[str, int, str], list[tuple[float, float]]]:
    """Return the result of `measure` for each round, by query type, number of services and server."""
    results: dict[tuple[str, int, str], list[tuple[float, float]]] = {}
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        running_on = {}
        for (services, server), port in zip(
            itertools.product(counts, SERVERS), own_ports(2 * len(counts)), strict=True
        ):
            command = start_command(server, port, services, Path(name))
            running_on[services, server] = port, stack.enter_context(running(command, port))
        separate([process for _, process in running_on.values()])
        for qtype in ("A", "SRV"):
            questions = {services: questions_for(qtype, services, Path(name)) for services in counts}
            for (services, _), (port, _) in running_on.items():
                warm = ["dnsperf", "-s", "127.0.0.1", "-p", str(port), "-d", str(questions[services]), "-n", "3"]
                subprocess.run(warm, capture_output=True, check=True, timeout=120)
            for _ in range(rounds):
                for (services, server), (port, process) in running_on.items():
                    sample = measure(server, process, port, questions[services], seconds)
                    results.setdefault((qtype, services, server), []).append(sample)
    return results


def separate(servers: list[psutil.Process]) -> None:
    """Pin the servers to one core, and this process to the others."""
    *others, last = sorted(os.sched_getaffinity(0))
    if others:
        os.sched_setaffinity(0, others)
        for server in servers:
            server.cpu_affinity([last])


def start_command(server: str, port: int, services: int, directory: Path) -> list[str]:
    if server == "unbound":
        configuration = directory / f"unbound-{services}.conf"
        configuration.write_text(unbound_configuration(port, directory, services))
        return ["unbound", "-d", "-c", str(configuration)]
    return [sys.executable, "-m", "tests.bench.dns", "--serve", str(port), "--services", str(services)]


def questions_for(qtype: str, services: int, directory: Path) -> Path:
    questions = directory / f"{qtype}-{services}.txt"
    names = random.sample(range(services), services)
    questions.write_text("".join(f"s{number}.service.coord {qtype}\n" for number in names))
    return questions


def _medians(values: list[tuple[float, float]]) -> tuple[float, float]:
    rates, costs = zip(*values, strict=True)
    return statistics.median(rates), statistics.median(costs)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=5, help="length of each measurement")
    parser.add_argument("--services", type=int, default=[20], nargs="+", help="the number of names to query")
    parser.add_argument("--rounds", type=int, default=3, help="measurements of each server and type")
    parser.add_argument("--no-thresholds", action="store_true", help="only print the results")
    parser.add_argument("--serve", type=int, metavar="PORT", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        with asyncio.Runner(loop_factory=loop_factory()) as runner:
            runner.run(serve(options.serve, *options.services))
        return 0
    for program in ("dnsperf", "unbound"):
        if shutil.which(program) is None:
            raise SystemExit(f"{program} is not installed: apt-get install dnsperf unbound")
    failed = False
    results = compare(options.seconds, options.rounds, options.services)
    for qtype, services in dict.fromkeys((qtype, services) for qtype, services, _ in results):
        (agent, agent_us), (unbound, unbound_us) = (_medians(results[qtype, services, server]) for server in SERVERS)
        enough = agent >= MIN_ANSWERS and agent >= MIN_SHARE * unbound
        failed |= not enough and not options.no_thresholds
        sys.stdout.write(
            f"{qtype:4}{services:6,} services   coordd-agent {agent:9,.0f} answers/s, {agent_us:.1f} µs of CPU time "
            f"each   unbound {unbound:9,.0f} answers/s, {unbound_us:.1f} µs   ratio {agent / unbound:.2f}\n"
        )
    few, *_, many = [options.services[0], *options.services]
    for qtype in ("A", "SRV") if many != few else ():
        pairs = zip(results[qtype, many, SERVERS[0]], results[qtype, few, SERVERS[0]], strict=True)
        share = statistics.median(many_rate / few_rate for (many_rate, _), (few_rate, _) in pairs)
        sys.stdout.write(f"{qtype:4}{many:6,} services   {share:.2f} of the agent's answers with {few:,}\n")
    return int(failed)


if __name__ == "__main__":
    raise SystemExit(main())
