"""Measures what three servers and an agent cost while nobody sends requests."""

import json
import statistics
import threading
import time
import urllib.request
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import psutil

from tests.bench.shared import cpu_seconds
from tests.bench.speed import deployments
from tests.bench.speed.deployments import Deployment
from tests.bench.workloads.stores import Results, Run
from tests.support.waiting import TIMEOUT_S, wait_for

SERVICES = 5
_SETTLE_S = 15.0
"""A cluster does more in the first seconds after its start and after a write."""


class _Healthy(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        """Log nothing."""


@contextmanager
def _check_target() -> Iterator[str]:
    with HTTPServer(("127.0.0.1", 0), _Healthy) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()


def _register_services(url: str, target: str) -> None:
    """Register the services, and wait until the catalog has their passing checks."""
    for number in range(SERVICES):
        body = json.dumps({"Name": f"s{number}", "Port": 8000, "Check": {"HTTP": target, "Interval": "10s"}}).encode()
        request = urllib.request.Request(f"{url}/v1/agent/service/register", body, method="PUT")
        urllib.request.urlopen(request, timeout=TIMEOUT_S).close()

    def passing() -> int:
        with urllib.request.urlopen(f"{url}/v1/health/state/passing", timeout=TIMEOUT_S) as response:
            return sum(bool(check["ServiceID"]) for check in json.load(response))

    wait_for(lambda: passing() == SERVICES, "the checks to pass")


def _wake_ups(pid: int) -> int:
    """Count how often the threads of a process have blocked."""
    total = 0
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(OSError):  # the thread has exited
            total += int((thread / "status").read_text().partition("\nvoluntary_ctxt_switches:")[2].split()[0])
    return total


def _deploy(run: Run) -> AbstractContextManager[Deployment]:
    if run.store == "etcd":
        return deployments.etcd()
    if run.store == "consul":
        return deployments.consul_agent()
    return deployments.coordd_agent(3, etcd_api=False, source=run.source)


def idle(run: Run) -> Results:
    with _check_target() as target, _deploy(run) as deployment:
        roles = deployment.roles()
        if "agent" in roles:
            _register_services(deployment.address, target)
        time.sleep(_SETTLE_S)
        before = {pid: (cpu_seconds(pid), _wake_ups(pid)) for pids in roles.values() for pid in pids}
        time.sleep(run.seconds)
        for role, pids in roles.items():
            percent = statistics.mean(cpu_seconds(pid) - before[pid][0] for pid in pids) / run.seconds * 100
            wake_ups = statistics.mean(_wake_ups(pid) - before[pid][1] for pid in pids) / run.seconds
            mib = statistics.mean(psutil.Process(pid).memory_info().rss for pid in pids) / (1 << 20)
            yield (
                f"idle {role}: share of a core; wake-ups a second; memory",
                (f"{percent:.2f} %; {wake_ups:.0f}; {mib:.0f} MiB"),
            )
