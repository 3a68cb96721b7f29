"""Polls servers without a token, from a host's network: python -m tests.e2e.systemd.anonymous KEY ADDRESS…

Each attempt prints one line: the address, the operation, and "allowed" or the class of the error.
"""

import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from coordd.client import Client
from coordd.errors import CoorddError
from tests.e2e.systemd.hosts import Container
from tests.support.waiting import wait_for

KEY = "anonymous"
OPERATIONS: dict[str, Callable[[Client], object]] = {
    "stale-read": lambda client: client.kv_get(KEY, consistency="stale"),
    "read": lambda client: client.kv_get(KEY),
    "write": lambda client: client.kv_put(KEY, "1"),
}
ATTEMPT_S, INTERVAL_S = 1.0, 0.2


class Attempts:
    def __init__(self, output: Path, addresses: Sequence[str]) -> None:
        self._output = output
        self._all = {(address, operation) for address in addresses for operation in OPERATIONS}

    def wait_for_refusals(self, error: str = "") -> None:
        """Wait until each server has refused each operation once more, with this error if one is given."""
        before = len(self._lines())

        def refused() -> set[tuple[str, str]]:
            attempts = (line.split() for line in self._lines()[before:])
            return {(address, operation) for address, operation, outcome in attempts if error in ("", outcome)}

        wait_for(lambda: refused() == self._all, f"each server to refuse each operation {error}")

    def _lines(self) -> list[str]:
        *lines, _ = self._output.read_text().split("\n")
        assert not (allowed := {line for line in lines if line.endswith(" allowed")}), allowed
        return lines


@contextmanager
def polling(host: Container, public_key: str, addresses: Sequence[str]) -> Iterator[Attempts]:
    """Poll during a `with` block. Fail if any attempt succeeds, or unless all are denied at the end."""
    command = [*host.network(), sys.executable, "-m", __name__, public_key, *addresses]
    with (
        tempfile.NamedTemporaryFile("a") as output,
        subprocess.Popen(command, cwd=Path(__file__).parents[3], stdout=output) as process,
    ):
        try:
            attempts = Attempts(Path(output.name), addresses)
            attempts.wait_for_refusals()
            yield attempts
            attempts.wait_for_refusals("DeniedError")
        finally:
            process.kill()


def _poll(public_key: str, address: str, operation: str) -> None:
    while True:
        try:
            # A new client has no backoff from earlier attempts.
            with Client([f"{address}@{public_key}"], timeout=ATTEMPT_S) as client:
                OPERATIONS[operation](client)
            outcome = "allowed"
        except CoorddError as error:
            outcome = type(error).__name__
        os.write(sys.stdout.fileno(), f"{address} {operation} {outcome}\n".encode())
        time.sleep(INTERVAL_S)


if __name__ == "__main__":
    for server in sys.argv[2:]:
        for name in OPERATIONS:
            threading.Thread(target=_poll, args=(sys.argv[1], server, name)).start()
