"""All four clients through each kind of fork and close, as `docs/reference/python-clients.md` describes them.

`test_locks_of_every_client.py` has forks inside a lock's block, and `tests/e2e/clients/test_gevent.py` those under gevent.
"""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import closing, nullcontext
from typing import Any

import pytest

import coordd.client
from coordd.client import KvGet, blocking, request_types
from coordd.errors import NoAnswerError, TransportError
from coordd.testing import Cluster, LocalAgent
from coordd.transport.clients import Connection
from tests.e2e.clients import forking_program
from tests.e2e.clients.forking_program import result
from tests.support import fork_server
from tests.support.waiting import TIMEOUT_S, eventually, wait_for

KINDS = ["Client", "AsyncClient", "HttpClient", "AsyncHttpClient"]
REQUESTS_IN_A_CHILD = {
    ("unused", "Python"): ("refused", "works", "works", "works"),
    ("unused", "C"): ("refused", "works", "works", "works"),
    ("used", "Python"): ("refused", "works", "works", "works"),
    ("used", "C"): ("refused", "works", "works", "works"),
    ("holds a lock", "Python"): ("refused", "works", "works", "works"),
    ("holds a lock", "C"): ("refused", "works", "works", "works"),
    ("open loop", "Python"): (None, "refused", None, "refused"),
    ("open loop", "C"): (None, "refused", None, "refused"),
}
"""The outcome for each of `KINDS`, by the client's state in the parent and the code that forks."""


@pytest.fixture(scope="module")
def agent() -> Iterator[LocalAgent]:
    with Cluster() as cluster, cluster.agent() as running:
        yield running


def create(kind: str, agent: LocalAgent, timeout: float = TIMEOUT_S) -> Any:
    address = {"address": agent.http} if "Http" in kind else {"agent": str(agent.socket)}
    return getattr(coordd.client, kind)(**address, timeout=timeout)


@pytest.mark.parametrize(
    ("kind", "state", "fork", "outcome"),
    [
        (kind, *row, cell)
        for row, cells in REQUESTS_IN_A_CHILD.items()
        for kind, cell in zip(KINDS, cells, strict=True)
        if cell
    ],
)
def test_child_leaves_the_parents_client_intact(
    agent: LocalAgent, kind: str, state: str, fork: str, outcome: str
) -> None:
    expected = {"request": outcome, "lock": outcome, "close": "works", "leave_block": "works", "drop": "works"}
    arguments = [
        "",
        kind,
        agent.http if "Http" in kind else str(agent.socket),
        f"{TIMEOUT_S:.0f}",
        state,
        fork,
        *expected,
    ]
    run = f"runpy.run_path({forking_program.__file__!r}, run_name='__main__')"
    done = fork_server.run(
        "coordctl", [], first=f"import runpy, sys; sys.argv = {arguments}; {run}; sys.exit()", timeout=3 * TIMEOUT_S
    )
    assert (done.returncode, done.stdout.split()) == (0, [*expected.values()]), done.stderr


@pytest.mark.parametrize("kind", KINDS)
async def test_close_ends_subscriptions_and_calls(agent: LocalAgent, kind: str) -> None:
    client, views = create(kind, agent), list[object]()
    if "Async" in kind:
        await anext(subscription := client.subscribe(KvGet("k")))
        waiting = asyncio.ensure_future(anext(subscription))
        await client.kv_get("k")
        client.close()
        with pytest.raises(TransportError, match="closed"):
            await waiting
    else:
        subscription = client.subscribe(KvGet("k"), views.append)
        await eventually(lambda: views)
        client.close()
        assert subscription.ended
        assert isinstance(views[-1], TransportError) == (kind == "Client")
    client.close()
    with nullcontext() if kind == "HttpClient" else pytest.raises(TransportError, match="closed"):
        await result(client.kv_get("k"))


@pytest.mark.parametrize(
    ("kind", "callback_of"),
    [
        ("Client", "view"),
        ("Client", "closing error"),
        ("Client", "future"),
        ("HttpClient", "view"),
        ("HttpClient", "closing error"),
    ],
)
def test_close_returns_although_a_callback_is_blocked(
    agent: LocalAgent,
    kind: str,
    callback_of: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(blocking, "_CALLBACK_WAIT_S", 0.02)
    client, mutex, entered = create(kind, agent), threading.Lock(), list[object]()

    def callback(value: object) -> None:
        entered.append(value)
        if callback_of != "closing error" or isinstance(value, TransportError):
            with mutex:
                pass

    closer = threading.Thread(target=client.close)
    with mutex:
        if callback_of == "future":
            read = request_types.read(KvGet("k"), index=client.read(KvGet("k")).index, wait=300)
            client.start(read).add_done_callback(callback)
        else:
            client.subscribe(KvGet("k"), callback)
            wait_for(lambda: entered)
        closer.start()
        closer.join(TIMEOUT_S)
        assert not closer.is_alive()
        assert ("is still running" in caplog.text) == (kind == "Client")


@pytest.mark.parametrize("kind", KINDS)
async def test_longest_timeout_is_usable(agent: LocalAgent, kind: str) -> None:
    with closing(create(kind, agent, timeout=1e10)) as client:
        assert await result(client.kv_get("k")) is None


def test_error_names_the_lack_of_descriptors(agent: LocalAgent, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise TransportError("no socket can be opened: Too many open files")

    monkeypatch.setattr(Connection, "to_path", fail)
    with create("Client", agent, timeout=0.05) as client, pytest.raises(NoAnswerError, match="Too many open files"):
        client.kv_get("k")
