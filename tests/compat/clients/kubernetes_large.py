"""Kubernetes' API server with much data: python -m tests.compat.clients kubernetes-large

It stores 140 secrets of 500 kB, and 100 custom resources with two versions each. The API server opens
a connection for each version, and after a restart it reads all secrets with one range. The agents have
the settings of docs/kubernetes.md, at an address that does not count as their own host's.

It needs root, and runs in a network namespace of its own.
"""

import base64
import random
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from tests.compat.clients.api_server import Client, api_server
from tests.compat.clients.deployment import START_TIMEOUT_S, retry_until
from tests.compat.clients.kubernetes_cluster import ISOLATED_ADDRESS, run_isolated, storage

__all__ = ["run"]

SECRET_COUNT, SECRET_BYTES, RESOURCE_COUNT = 140, 500_000, 100
SECRETS = "/api/v1/namespaces/default/secrets"
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
GROUP, VERSIONS = "example.com", ("v1", "v2")


def _secret_data(number: int) -> dict[str, str]:
    return {"value": base64.b64encode(random.Random(number).randbytes(SECRET_BYTES)).decode()}


def _definition(number: int) -> dict[str, Any]:
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": name, "served": True, "storage": name == VERSIONS[0], "schema": schema} for name in VERSIONS]
    names = {"plural": f"things{number}", "kind": f"Thing{number}"}
    spec = {"group": GROUP, "scope": "Cluster", "names": names, "versions": versions}
    return {"metadata": {"name": f"things{number}.{GROUP}"}, "spec": spec}


def _retry(port: int, description: str, call: Callable[[Client], Any]) -> Any:
    """Repeat a call that the API server refuses while it sets up a resource or fills a cache."""

    def attempt() -> Any:
        with suppress(RuntimeError, ValueError):
            return call(Client(port))
        return None

    return retry_until(attempt, description)


def _list(port: int, path: str) -> list[Any]:
    return list(_retry(port, f"a list of {path}", lambda client: client.ask("GET", path))["items"])


def _fill(port: int) -> None:
    client = Client(port)
    for number in range(SECRET_COUNT):
        client.ask("POST", SECRETS, {"metadata": {"name": f"s{number:03}"}, "data": _secret_data(number)})
    for number in range(RESOURCE_COUNT):
        client.ask("POST", DEFINITIONS, _definition(number))
    for number in range(RESOURCE_COUNT):
        path = f"/apis/{GROUP}/{VERSIONS[0]}/things{number}"
        assert _list(port, path) == []
        thing = {"apiVersion": f"{GROUP}/{VERSIONS[0]}", "kind": f"Thing{number}", "metadata": {"name": "a"}}
        Client(port).ask("POST", path, {**thing, "number": number})


def _verify(port: int) -> None:
    secrets = _list(port, SECRETS)
    assert [secret["metadata"]["name"] for secret in secrets] == [f"s{number:03}" for number in range(SECRET_COUNT)]
    assert all(secret["data"] == _secret_data(number) for number, secret in enumerate(secrets))
    for number in range(RESOURCE_COUNT):
        for version in VERSIONS:
            assert [thing["number"] for thing in _list(port, f"/apis/{GROUP}/{version}/things{number}")] == [number]


def _main() -> None:
    with tempfile.TemporaryDirectory() as name, storage(ISOLATED_ADDRESS) as options:
        work_dir = Path(name)
        try:
            with api_server(options, work_dir, START_TIMEOUT_S) as port:
                _fill(port)
                _verify(port)
            print("all objects are stored; restarting the API server", flush=True)
            started = time.monotonic()
            with api_server(options, work_dir, START_TIMEOUT_S) as port:
                retry_until(lambda: list(Client(port).lines("/readyz")) == [b"ok"], "the API server to be ready")
                print(f"the API server is ready after {time.monotonic() - started:.0f} s", flush=True)
                _verify(port)
        except BaseException:
            print(f"--- end of the API server's log ---\n{(work_dir / 'log').read_text()[-6000:]}")
            raise


def run() -> bool:
    return run_isolated(__name__)


if __name__ == "__main__":
    _main()
