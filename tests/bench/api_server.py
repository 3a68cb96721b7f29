"""`python -m tests.bench.api_server`: Kubernetes' API server on an agent of coordd, beside another one on etcd, in turns.

Three servers below each. The same clients speak to both API servers: one that updates config maps and renews a lease, and many
that create, update and read. Prints the medians and those of the ratios, above 1 where coordd is faster, and the processor time
that coordd's servers and agent, or etcd's servers, spend on a request, without what they need while nobody asks.

Needs root: all of it runs in a network of its own. Takes `kube-apiserver` from conda-forge.
"""

import argparse
import http.client
import json
import os
import ssl
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from typing import Any

import psutil

from coordd.processes.children import free_ports
from tests.bench.etcd_api import SIDES
from tests.compat.clients.kubernetes_cluster import installed
from tests.compat.clients.packages import debian_program

TOKEN = "admin"
OPTIONS = (
    "--bind-address=127.0.0.1 --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --cert-dir=certificates"
    " --authorization-mode=AlwaysAllow --token-auth-file=tokens --service-cluster-ip-range=10.96.0.0/16"
    " --service-account-key-file=account.key --service-account-signing-key-file=account.key"
    " --service-account-issuer=https://kubernetes.default.svc"
)
MAPS = "/api/v1/namespaces/default/configmaps"
LEASES = "/apis/coordination.k8s.io/v1/namespaces/default/leases"
PATIENCE_S, IDLE_S = 60.0, 10.0
_TLS = ssl._create_unverified_context()


class Client:
    """One connection to an API server."""

    def __init__(self, port: int) -> None:
        self._link = http.client.HTTPSConnection("127.0.0.1", port, context=_TLS, timeout=PATIENCE_S)

    def ask(self, method: str, path: str, body: object = None) -> Any:
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": kind}
        self._link.request(method, path, None if body is None else json.dumps(body), headers)
        reply = self._link.getresponse()
        content = json.loads(reply.read())
        if reply.status not in (200, 201):
            raise RuntimeError(f"{method} {path}: {reply.status} {content}")
        return content

    def lines(self, path: str) -> Iterator[bytes]:
        """Yield what a watch tells, until it ends."""
        self._link.request("GET", path, None, {"Authorization": f"Bearer {TOKEN}"})
        yield from self._link.getresponse()


class Side:
    """An API server with what is below it."""

    def __init__(self, port: int, storage: list[psutil.Process]) -> None:
        self.port = port
        self._storage = storage
        self._made = count()
        self._changes = count()
        self._client = Client(port)
        for number in range(100):
            self._client.ask("POST", MAPS, self._map(f"one{number}"))
        self._client.ask("POST", LEASES, {"metadata": {"name": "node"}, "spec": {"leaseDurationSeconds": 40}})
        self._idle = 0.0
        """Processor time that the storage needs in each second while nobody asks."""

    def rest(self) -> None:
        before = self.seconds(0.0)
        time.sleep(IDLE_S)
        self._idle = (self.seconds(0.0) - before) / IDLE_S

    def seconds(self, now: float) -> float:
        """Processor time that the storage has used up to `now`, without what it needs in any case."""
        return sum(sum(one.cpu_times()[:2]) for one in self._storage) - self._idle * now

    def _map(self, name: str) -> dict[str, object]:
        return {"metadata": {"name": name}, "data": {"change": str(next(self._changes)), "text": "x" * 1000}}

    def create(self, client: Client) -> None:
        client.ask("POST", MAPS, self._map(f"many{next(self._made)}"))

    def update(self, client: Client) -> None:
        name = f"one{next(self._changes) % 100}"
        client.ask("PUT", f"{MAPS}/{name}", self._map(name))

    def read(self, client: Client) -> None:
        client.ask("GET", f"{MAPS}/one{next(self._changes) % 100}")

    def renew(self, client: Client) -> None:
        spec = {"renewTime": f"2026-01-01T00:00:00.{next(self._changes):06}Z"}
        client.ask("PATCH", f"{LEASES}/node", {"spec": spec})


STEPS: tuple[tuple[str, int, Callable[[Side, Client], None]], ...] = (
    ("one client updates", 1, Side.update),
    ("one client renews a lease", 1, Side.renew),
    ("one client reads", 1, Side.read),
    ("16 clients create", 16, Side.create),
    ("16 clients update", 16, Side.update),
    ("16 clients read", 16, Side.read),
)


def measure(side: Side, clients: int, act: Callable[[Side, Client], None], seconds: float) -> tuple[float, float]:
    """Requests a second, and seconds of the processor that the storage spends on each."""
    connections = [Client(side.port) for _ in range(clients)]
    for client in connections:
        client.ask("GET", "/api/v1/namespaces/default")
    done, began = [0] * clients, time.perf_counter()
    spent = side.seconds(began)

    def work(number: int) -> None:
        while time.perf_counter() - began < seconds:
            act(side, connections[number])
            done[number] += 1

    threads = [threading.Thread(target=work, args=(number,)) for number in range(clients)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    ended = time.perf_counter()
    return sum(done) / (ended - began), (side.seconds(ended) - spent) / sum(done)


@contextmanager
def api_server(storage: list[str], directory: Path, timeout: float = PATIENCE_S) -> Iterator[int]:
    """Run an API server with these options for its storage, and yield its port."""
    (port,) = free_ports(1)
    (directory / "tokens").write_text(f'{TOKEN},admin,1,"system:masters"\n')
    subprocess.run(["openssl", "genrsa", "-out", directory / "account.key", "2048"], check=True, capture_output=True)
    command = [installed() / "kube-apiserver", *storage, f"--secure-port={port}"]
    with (directory / "log").open("ab") as log:
        process = subprocess.Popen([*command, *OPTIONS.split()], cwd=directory, stdout=log, stderr=log)
    try:
        until = time.monotonic() + timeout
        while True:
            try:
                Client(port).ask("GET", "/api/v1/namespaces/default")
                break
            except (OSError, RuntimeError, ValueError):
                if time.monotonic() > until:
                    raise
                time.sleep(0.2)
        yield port
    finally:
        process.kill()  # it would wait a minute for its watches
        process.wait()


def _inside(options: argparse.Namespace) -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    own = psutil.Process()
    found: dict[str, dict[str, list[tuple[float, float]]]] = {name: {} for name, _, _ in STEPS}
    with ExitStack() as stack:
        sides = {}
        for who, run in SIDES.items():
            before = set(own.children(recursive=True))
            address = stack.enter_context(run())
            storage = [one for one in own.children(recursive=True) if one not in before]
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            sides[who] = Side(stack.enter_context(api_server([f"--etcd-servers=http://{address}"], directory)), storage)
        for side in sides.values():
            side.rest()
        for number in range(options.rounds):
            for name, clients, act in STEPS:
                for who in list(sides)[:: 1 if number % 2 == 0 else -1]:
                    found[name].setdefault(who, []).append(measure(sides[who], clients, act, options.seconds))
    print(f"{'requests a second':28}{'coordd':>8}{'etcd':>8}{'ratio':>8}{'processor, us':>18}")
    for name, by_side in found.items():
        rates = {who: [rate for rate, _ in rounds] for who, rounds in by_side.items()}
        spent = {who: statistics.median(one for _, one in rounds) * 1e6 for who, rounds in by_side.items()}
        ratio = statistics.median(ours / theirs for ours, theirs in zip(rates["coordd"], rates["etcd"], strict=True))
        shown = "".join(f"{statistics.median(rates[who]):8,.0f}" for who in ("coordd", "etcd"))
        print(f"{name:28}{shown}{ratio:8.2f}{spent['coordd']:10,.0f}{spent['etcd']:8,.0f}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.api_server", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0, help="of one measurement")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.inside:
        _inside(options)
        return
    installed()
    etcd = debian_program("etcd", "trixie", "etcd-server")
    environment = os.environ | {"PATH": f"{etcd.parent}:{os.environ['PATH']}"}
    own = ["unshare", "--net", "--pid", "--fork", "--mount-proc", "--kill-child"]
    command = [*own, sys.executable, "-m", "tests.bench.api_server", "--inside", *sys.argv[1:]]
    sys.exit(subprocess.run(command, env=environment, check=False).returncode)


if __name__ == "__main__":
    main()
