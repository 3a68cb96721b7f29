"""Each overload on the path of a reconnecting client either delays it, or has a status that it retries."""

import asyncio
import time

import pytest
from h2.errors import ErrorCodes
from h2.events import StreamReset

from coordd.errors import BusyError, NoLeaderError, RequestError, TimedOutError
from coordd_agent.etcd import auth, passwords
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.server import METHODS
from coordd_agent.httpserver.rate_limit import RateLimiter
from tests.unit.agent.etcd.grpc_client import GrpcClient
from tests.unit.agent.etcd.served import EtcdApi, enable_auth

pytestmark = pytest.mark.slow

LOGIN, KEEP_ALIVE = "/etcdserverpb.Auth/Authenticate", "/etcdserverpb.Lease/LeaseKeepAlive"
REQUESTS = {
    LOGIN: wire.AuthenticateRequest(name="root", password="r"),
    KEEP_ALIVE: wire.LeaseKeepAliveRequest(ID=1),
    "/etcdserverpb.Watch/Watch": wire.WatchRequest(create_request={"key": b"k" * 1000}),
}


@pytest.fixture(autouse=True)
def derived(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Replace the key derivation, and return a list that receives the password of each call."""
    derived = []

    def derive(salt: str, user: str, password: str) -> str:
        derived.append(password)
        return f"secret-of-{user}-{password}"

    monkeypatch.setattr(passwords, "derive_secret", derive)
    monkeypatch.setattr(auth, "_passwords", passwords.Passwords())
    return derived


async def outcome(etcd: EtcdApi, path: str, token: str = "") -> str:
    """Make a call, and return "answered", "retried" if etcd's Go client 3.6 reopens a watch after
    such a failure, or else the failure."""
    client = GrpcClient(more=METHODS, backend=etcd.backend)
    stream = client.call(path, REQUESTS[path], token=token)

    def resets() -> list[int]:
        return [event.error_code for event in client.events if isinstance(event, StreamReset)]

    await client.wait(lambda: client.data(stream) or client.status(stream) or resets())
    client.server.connection_lost(None)
    if client.data(stream):
        return "answered"
    if status := client.status(stream):
        is_retried = status["grpc-status"] == "14" and not status["grpc-message"].startswith("etcdserver:")
        return "retried" if is_retried else str(status)
    return "retried" if resets() == [ErrorCodes.REFUSED_STREAM] else str(resets())


@pytest.mark.parametrize("with_token", [False, True])
async def test_identical_logins_share_one_derivation(
    etcd: EtcdApi, derived: list[str], monkeypatch: pytest.MonkeyPatch, with_token: bool
) -> None:
    token = await enable_auth(etcd)
    monkeypatch.setattr(auth, "_passwords", passwords.Passwords())  # as after a restart
    derived.clear()
    password = token if with_token else "r"
    for _ in range(2):
        assert await asyncio.gather(*(etcd.login("root", password) for _ in range(48))) == [token] * 48
    assert derived == [password]


@pytest.mark.parametrize("path", REQUESTS)
async def test_memory_refusal_is_retried_at_each_step_of_a_call(etcd: EtcdApi, path: str) -> None:
    token, outcomes = await enable_auth(etcd), []
    for maximum in (*range(500, 16_000, 500), 1 << 20):
        etcd.backend.memory.maximum = etcd.backend.keepalive_memory.maximum = maximum
        outcomes.append(await outcome(etcd, path, token))
    assert (set(outcomes), outcomes[-1]) == ({"retried", "answered"}, "answered")


@pytest.mark.parametrize("path", REQUESTS)
async def test_rate_limit_delays_a_reconnect(etcd: EtcdApi, path: str) -> None:
    if path == LOGIN:
        await enable_auth(etcd)
    for clock, third in ((lambda: 0.0, "retried"), (time.monotonic, "answered")):
        etcd.backend.rates = RateLimiter(1, lambda token: False, clock)
        assert [await outcome(etcd, path) for _ in range(3)] == ["answered", "answered", third]


@pytest.mark.parametrize(
    ("path", "error"), [(LOGIN, BusyError), (LOGIN, TimedOutError), (LOGIN, NoLeaderError), (KEEP_ALIVE, BusyError)]
)
async def test_overloaded_server_is_retried(etcd: EtcdApi, path: str, error: type[RequestError]) -> None:
    token = await enable_auth(etcd)
    etcd.proxy.error = error("overloaded")
    assert await outcome(etcd, path, token) == "retried"
    etcd.proxy.error = None
    assert await outcome(etcd, path, token) == "answered"
