"""Runs Kubernetes' API server, from conda-forge, and loads of config maps and leases for it."""

import http.client
import json
import ssl
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import Any

from tests.compat.clients.kubernetes_cluster import installed
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S

TOKEN = "admin"
OPTIONS = (
    "--bind-address=127.0.0.1 --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --cert-dir=certificates"
    " --authorization-mode=AlwaysAllow --token-auth-file=tokens --service-cluster-ip-range=10.96.0.0/16"
    " --service-account-key-file=account.key --service-account-signing-key-file=account.key"
    " --service-account-issuer=https://kubernetes.default.svc"
)
MAPS = "/api/v1/namespaces/default/configmaps"
LEASES = "/apis/coordination.k8s.io/v1/namespaces/default/leases"
_TLS = ssl._create_unverified_context()


class Client:
    """One connection to an API server."""

    def __init__(self, port: int) -> None:
        self._link = http.client.HTTPSConnection("127.0.0.1", port, context=_TLS, timeout=TIMEOUT_S)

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
        """Yield the lines of a watch until it ends."""
        self._link.request("GET", path, None, {"Authorization": f"Bearer {TOKEN}"})
        yield from self._link.getresponse()


class Workload:
    """The requests to one API server."""

    def __init__(self, port: int) -> None:
        self.port = port
        self._created = count()
        self._changes = count()
        self._client = Client(port)
        self._connections: list[Client] = []
        for number in range(100):
            self._client.ask("POST", MAPS, self._map(f"one{number}"))
        self._client.ask("POST", LEASES, {"metadata": {"name": "node"}, "spec": {"leaseDurationSeconds": 40}})

    def _map(self, name: str) -> dict[str, object]:
        return {"metadata": {"name": name}, "data": {"change": str(next(self._changes)), "text": "x" * 1000}}

    def create(self, client: Client) -> None:
        client.ask("POST", MAPS, self._map(f"many{next(self._created)}"))

    def update(self, client: Client) -> None:
        name = f"one{next(self._changes) % 100}"
        client.ask("PUT", f"{MAPS}/{name}", self._map(name))

    def read(self, client: Client) -> None:
        client.ask("GET", f"{MAPS}/one{next(self._changes) % 100}")

    def renew(self, client: Client) -> None:
        spec = {"renewTime": f"2026-01-01T00:00:00.{next(self._changes):06}Z"}
        client.ask("PATCH", f"{LEASES}/node", {"spec": spec})

    def run(self, request: Callable[[Workload, Client], None], clients: int, seconds: float) -> float:
        """Repeat a request with this many clients, and return the requests per second."""
        self._connections += [Client(self.port) for _ in range(clients - len(self._connections))]
        began = time.perf_counter()

        def work(client: Client) -> int:
            done = 0
            while time.perf_counter() - began < seconds:
                request(self, client)
                done += 1
            return done

        with ThreadPoolExecutor(clients) as threads:
            return sum(threads.map(work, self._connections[:clients])) / (time.perf_counter() - began)


LOADS: tuple[tuple[str, int, Callable[[Workload, Client], None]], ...] = (
    ("read, 16 clients", 16, Workload.read),
    ("read, 1 client", 1, Workload.read),
    ("create, 16 clients", 16, Workload.create),
    ("update, 16 clients", 16, Workload.update),
    ("update, 1 client", 1, Workload.update),
    ("lease renewal, 1 client", 1, Workload.renew),
)


@contextmanager
def api_server(storage: list[str], directory: Path, timeout: float = TIMEOUT_S) -> Iterator[int]:
    """Run an API server with these options for its storage, and yield its port."""
    (port,) = own_ports(1)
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
            except OSError, RuntimeError, ValueError:
                if time.monotonic() > until:
                    raise
                time.sleep(0.2)
        yield port
    finally:
        process.kill()  # it would wait a minute for its watches
        process.wait()
