"""`HttpClient`, which tunnels the native protocol through the agent's HTTP API."""

import asyncio
import hashlib
import queue
import shutil
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import closing, nullcontext
from pathlib import Path

import msgspec
import pytest

from coordd.client import AsyncHttpClient, Fence, request_types
from coordd.client.http_client import HttpClient, Tls
from coordd.client.protocol.blocking_query import RateLimitedError
from coordd.errors import ConfigError, ConflictError, CoorddError, DeniedError, LockLostError, TransportError
from coordd.messages.client import (
    PROTOCOL_VERSION,
    Error,
    InfoRequest,
    Ok,
    Read,
    ReplyBody,
    Request,
    Subscribe,
    View,
    Write,
)
from coordd.messages.codec import decode_reply
from coordd.messages.command import (
    AclBootstrap,
    Command,
    Done,
    KvPut,
    RegisterClient,
    ServiceDefinition,
    command_decoder,
)
from coordd.messages.levels import level_of
from coordd.messages.local import CheckSpec, LocalRequest, RegisterService, decode_local_request, encode_local_request
from coordd.messages.lock import AcquireLocks, ListSessionLocks, ReleaseLocks
from coordd.messages.query import KvGet, KvPairs
from coordd.services.check_kinds import KINDS, Kind
from coordd_agent.httpserver import server as server_module
from coordd_agent.httpserver.rate_limit import RateLimiter
from coordd_agent.httpserver.reply import PendingReply, await_reply, plain
from coordd_agent.httpserver.request import Incoming
from coordd_agent.httpserver.server import HttpServer, connection_limit_reply
from coordd_agent.httpserver.tls import Certificates
from coordd_agent.settings import CheckSettings, HttpSettings, TlsSettings
from coordd_cli.access.certificates import create_authority, create_certificate
from tests.support.check_targets import refusing
from tests.support.waiting import eventually
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cases import for_each
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.proxy import command_of

pytestmark = pytest.mark.slow


@pytest.fixture
async def client(real_io: None, consul: ConsulApi) -> AsyncIterator[HttpClient]:
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setblocking(False)
    async with HttpServer(consul.application, HttpSettings(), listener) as server:
        with HttpClient(server.address, timeout=30) as client:
            yield client


async def on_thread[T](work: Callable[[], T]) -> T:
    return await asyncio.wait_for(asyncio.to_thread(work), 60)


async def test_keys_and_locks(client: HttpClient) -> None:
    def work() -> None:
        assert client.kv_put("a", b"1").ok
        with client.lock("job") as lock:
            client.kv_put("a", b"2", fence=Fence("job", lock.token))
            with pytest.raises(ConflictError):
                client.lock("job", wait=0).acquire()
        pair = client.kv_get("a")
        assert pair is not None
        assert pair.value == b"2"

    await on_thread(work)


async def test_refused_fenced_write_marks_the_lock_as_lost(client: HttpClient) -> None:
    def work() -> None:
        lock = client.lock("job", ttl=600)
        lock.acquire()
        fence = lock.fence
        client.destroy_session(lock.session)
        with pytest.raises(ConflictError):
            client.kv_put("a", b"1", fence=fence)
        with pytest.raises(LockLostError):
            lock.check()

    await on_thread(work)


async def test_subscription_delivers_views_despite_callback_errors(client: HttpClient) -> None:
    seen: queue.SimpleQueue[View | CoorddError] = queue.SimpleQueue()

    def show(view: View | CoorddError) -> None:
        seen.put(view)
        raise ZeroDivisionError

    def work() -> None:
        client.kv_put("a", b"1")
        subscribed = client.subscribe(KvGet("a"), show)
        for value in (b"1", b"2"):
            view = seen.get(timeout=30)
            assert isinstance(view, View)
            assert isinstance(view.value, KvPairs)
            assert view.value.pairs[0].value == value
            client.kv_put("a", b"2")
        subscribed.close()

    await on_thread(work)


async def test_final_error_of_a_subscription_is_kept_and_logged(
    cluster: UnitCluster, client: HttpClient, caplog: pytest.LogCaptureFixture
) -> None:
    cluster.state.done(AclBootstrap("root", bytes(32)))
    seen: queue.SimpleQueue[View | CoorddError] = queue.SimpleQueue()
    subscribed = client.subscribe(KvGet("a"), seen.put, token="deleted")
    error = await on_thread(lambda: seen.get(timeout=30))
    assert isinstance(error, DeniedError)
    assert (subscribed.ended, subscribed.error) == (True, error)
    assert f"a subscription has ended: {error}" in caplog.text


async def test_requests_are_authorized_with_the_clients_token(cluster: UnitCluster, client: HttpClient) -> None:
    cluster.state.done(AclBootstrap("root", bytes(32)))
    for work in (lambda: client.kv_put("a", b"1"), lambda: client.request(InfoRequest())):
        with pytest.raises(DeniedError):
            await on_thread(work)


@pytest.mark.parametrize(
    "check",
    [
        CheckSpec(disk="/etc/ssh/ssh_host_ed25519_key"),
        CheckSpec(process="sshd"),
        CheckSpec(tcp="127.0.0.1:1", tls=True, tls_ca_file="/etc/shadow"),
    ],
)
async def test_checks_that_reveal_host_details_need_a_setting(
    cluster: UnitCluster, check: CheckSpec, monkeypatch: pytest.MonkeyPatch
) -> None:
    consul = ConsulApi(cluster)
    body = RegisterService(ServiceDefinition("web", "web"), (CheckSpec(ttl_ms=1000), check))
    frame = encode_local_request(LocalRequest(PROTOCOL_VERSION, 1, "", 5000, body))

    async def register() -> ReplyBody:
        return decode_reply((await consul.ask("POST", "/v1/coordd/request", frame)).body).body

    refused = await register()
    assert isinstance(refused, Error)
    assert (refused.code, "checks.about_host_over_http" in refused.text) == ("denied", True)
    assert not consul.agent.registry.checks
    for settings in (CheckSettings(about_host_over_http=True), CheckSettings(scripts="all")):
        monkeypatch.setattr(consul.agent.local.runner, "_settings", settings)
        assert isinstance(await register(), Ok)


@for_each("kind", KINDS)
async def test_only_checks_about_the_host_are_denied_over_http(cluster: UnitCluster, kind: Kind) -> None:
    check = msgspec.structs.replace(CheckSpec(), **{kind.field: "x"})
    with pytest.raises(DeniedError) if kind.about_host else nullcontext():
        ConsulApi(cluster).agent.local.require_for_http([check])


async def test_check_kind_must_declare_about_host() -> None:
    with pytest.raises(TypeError, match="about_host"):
        Kind("new", KINDS[0].target, "", "")


async def test_subscribe_request_is_refused_over_http(client: HttpClient) -> None:
    with pytest.raises(TransportError, match="Subscribe"):
        await on_thread(lambda: client.ask(request_types.request(Subscribe(1, KvGet("a")))))


async def test_unreachable_agent_and_invalid_addresses_raise() -> None:
    with refusing() as port:
        client = HttpClient(f"http://127.0.0.1:{port}")
        with pytest.raises(TransportError, match="no agent can be reached"):
            await on_thread(lambda: client.kv_get("a"))
    for address in (
        "ftp://x",
        "unix:///run/x",
        "http://",
        "http://x:port",
        "http://x:70000",
        "http://x/?a",
        "http://x#a",
    ):
        with pytest.raises(ConfigError, match="invalid HTTP address"):
            HttpClient(address)


async def test_mutual_tls(real_io: None, cluster: UnitCluster, tmp_path: Path) -> None:
    authority = create_authority(tmp_path, "ours", 1)
    shown = create_certificate(authority, tmp_path, "h1", 1, ["h1.example"], [], client=False)
    own = create_certificate(authority, tmp_path, "ann", 1, [], [], client=True)
    (tmp_path / "authorities" / "..2027").mkdir(parents=True)  # the layout of a Kubernetes volume
    shutil.copy(authority.certificate, tmp_path / "authorities" / "..2027" / "any-name")
    (tmp_path / "authorities" / "..data").symlink_to("..2027")
    (tmp_path / "authorities" / "any-name").symlink_to("..data/any-name")
    settings = TlsSettings(
        address="", cert_file=shown.certificate, key_file=shown.key, client_ca_file=authority.certificate
    )
    certificates = {"cert_file": own.certificate, "key_file": own.key}
    consul, listener = ConsulApi(cluster), socket.create_server(("127.0.0.1", 0))
    listener.setblocking(False)
    address = f"https://127.0.0.1:{listener.getsockname()[1]}"
    async with HttpServer(consul.application, HttpSettings(), listener, Certificates(settings).context):
        for tls in (
            Tls(authority.certificate, **certificates, server_name="h1.example"),
            Tls(ca_dir=tmp_path / "authorities", **certificates, server_name="h1.example"),
            Tls(**certificates, verify=False),
        ):
            with closing(HttpClient(address, tls=tls)) as client:
                assert (await on_thread(lambda: client.kv_put("a", b"1"))).ok
            assert (await AsyncHttpClient(address, tls=tls).kv_put("a", b"2")).ok
        for tls in (Tls(**certificates), Tls(authority.certificate, **certificates)):
            with (
                closing(HttpClient(address, tls=tls)) as client,
                pytest.raises(TransportError, match="certificate verify failed"),
            ):
                await on_thread(lambda: client.kv_get("a"))
            with pytest.raises(TransportError, match="certificate verify failed"):
                await AsyncHttpClient(address, tls=tls).kv_get("a")
        with (
            closing(HttpClient(address, tls=Tls(verify=False))) as client,
            pytest.raises(CoorddError, match="may require a client certificate"),
        ):
            await on_thread(lambda: client.kv_get("a"))


async def test_unusable_tls_files_are_named_in_the_error(tmp_path: Path) -> None:
    (tmp_path / "empty").touch()
    for tls in (
        Tls(ca_file=tmp_path / "none"),
        Tls(ca_file=tmp_path / "empty"),
        Tls(ca_dir=tmp_path / "none"),
        Tls(ca_dir=tmp_path),
        Tls(cert_file=tmp_path / "none"),
        Tls(key_file=tmp_path / "none"),
        Tls(cert_file=tmp_path / "empty", key_file=tmp_path / "none"),
    ):
        with pytest.raises(ConfigError, match=str(tmp_path)):
            HttpClient("https://127.0.0.1:1", tls=tls)


async def test_agent_behind_a_proxy_is_called_with_its_path_and_password() -> None:
    requests: list[bytes] = []

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        # Closing with an unread body would reset the connection.
        await reader.readexactly(int(requests[-1].partition(b"Content-Length: ")[2].split()[0]))
        writer.write(b"HTTP/1.0 404 Not Found\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as proxy:
        netloc = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        for address, auth in ((f"http://ann:p%40ss@{netloc}/a%20b/c/", ""), (f"{netloc}/a%20b/c", "ann:p@ss")):
            client = HttpClient(address, auth=auth, token="secret")
            with pytest.raises(TransportError, match=f"http://{netloc}/a%20b/c answered 404"):
                await on_thread(lambda: client.kv_get("a"))  # noqa: B023
    for request in requests:
        assert request.startswith(b"POST /a%20b/c/v1/coordd/request HTTP/1.1\r\n")
        assert b"\r\nAuthorization: Basic YW5uOnBAc3M=\r\n" in request
        assert b"\r\nX-Consul-Token: secret\r\n" in request


async def post(consul: ConsulApi, command: Command) -> ReplyBody:
    frame = encode_local_request(LocalRequest(PROTOCOL_VERSION, 1, "", 10_000, request_types.write_body(command)))
    return decode_reply((await consul.ask("POST", "/v1/coordd/request", frame)).body).body


async def test_write_is_applied_once_if_its_reply_is_lost(cluster: UnitCluster, consul: ConsulApi) -> None:
    lost: list[ReplyBody] = []

    def lose_first(request: Request, reply: ReplyBody) -> ReplyBody | None:
        if lost or not isinstance(command_of(request), KvPut):
            return reply
        lost.append(reply)
        return None

    cluster.proxy.on_reply = lose_first
    assert [await post(consul, KvPut("a", b"1", cas=0))] == lost


async def test_client_registration_gets_no_sequence_number(consul: ConsulApi) -> None:
    assert request_types.written(await post(consul, RegisterClient("mine", 7))) == Done(7)


async def test_request_with_too_many_values_is_refused_before_decoding(cluster: UnitCluster) -> None:
    frame = encode_local_request(
        LocalRequest(1, 1, "", 1000, RegisterService(ServiceDefinition("w", "w", ("",) * 40_000)))
    )
    response = await ConsulApi(cluster).ask("POST", "/v1/coordd/request", frame)
    assert (response.status, "values in one request" in response.text) == (400, True)


async def test_locks_are_renewed_and_released_at_the_connection_limit(real_io: None, consul: ConsulApi) -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setblocking(False)
    async with (
        HttpServer(consul.application, HttpSettings(connections=1), listener) as server,
        AsyncHttpClient(server.address, timeout=30) as client,
    ):
        holder, waiter = client.lock("job", ttl=3600), client.lock("job", ttl=3600)
        await holder.acquire()
        with socket.create_connection(listener.getsockname()) as busy:
            busy.setblocking(False)
            busy.send(b"GET /v1/status/leader HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert b" 200 " in await asyncio.get_running_loop().sock_recv(busy, 1000)
            for _ in range(20):  # more than the reserve admits at once
                assert await client.renew_session(holder.session)
            with pytest.raises(TransportError, match="429"):
                await client.kv_put("a", "1")
            waiting = asyncio.create_task(waiter.acquire())
            await eventually(lambda: waiter.error or waiting.done())
            await holder.release()
        assert await asyncio.wait_for(waiting, 60)
        assert waiter.error is None
        await waiter.release()


@pytest.mark.parametrize("settings", [HttpSettings(connections=2), HttpSettings(connections_per_address=2)])
async def test_background_query_yields_its_connection_after_idle_ones(
    real_io: None, cluster: UnitCluster, consul: ConsulApi, monkeypatch: pytest.MonkeyPatch, settings: HttpSettings
) -> None:
    monkeypatch.setattr(server_module, "other_host", lambda address: address)
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setblocking(False)
    async with (
        HttpServer(consul.application, settings, listener) as server,
        AsyncHttpClient(server.address, timeout=600) as client,
    ):

        async def start(query: ListSessionLocks) -> asyncio.Task[ReplyBody]:
            before = consul.requests.waiting
            task = asyncio.create_task(client.request(Read(query, index=cluster.state.index, wait_ms=600_000)))
            await eventually(lambda: consul.requests.waiting > before)
            return task

        async def put() -> None:
            async with AsyncHttpClient(server.address, timeout=30) as other:
                assert (await other.kv_put("a", "1")).ok

        watch = await start(ListSessionLocks("s", background=True))
        await client.kv_get("a")
        await put()
        assert not watch.done()
        await eventually(lambda: len(server) == 1)
        waiter = await start(ListSessionLocks("s"))
        await put()
        with pytest.raises(RateLimitedError):
            await watch
        await eventually(lambda: consul.requests.waiting == 1)
        assert not waiter.done()
        waiter.cancel()


async def background_status(consul: ConsulApi, token: str, crowded: bool = False) -> int:
    read = Read(ListSessionLocks("s", background=True))
    body = encode_local_request(LocalRequest(PROTOCOL_VERSION, 1, "", 10_000, read))
    incoming = Incoming("POST", b"/v1/coordd/request", b"", {"host": "localhost", "x-consul-token": token}, body)
    incoming.crowded = plain(429, "full") if crowded else None
    return (await await_reply(consul.application.answer(incoming))).status


async def test_background_query_never_uses_the_reserve(cluster: UnitCluster, consul: ConsulApi) -> None:
    cluster.state.done(AclBootstrap("root", hashlib.sha256(b"root").digest()))
    consul.agent.acl_enabled = True
    assert await background_status(consul, "root") == 200
    assert await background_status(consul, "root", crowded=True) == 429


async def test_background_queries_have_a_rate_limit_of_their_own(consul: ConsulApi) -> None:
    consul.application._rates = RateLimiter(1, lambda token: False, clock=lambda: 0.0)
    assert [await background_status(consul, "job") for _ in range(3)] == [200, 200, 429]
    incoming = Incoming("GET", b"/v1/status/leader", b"", {"host": "localhost", "x-consul-token": "job"}, b"")
    assert (await await_reply(consul.application.answer(incoming))).status == 200


@pytest.mark.parametrize("refuser", ["full reserve", "rate limit"])
async def test_lock_names_its_grant_again_after_status_429(
    real_io: None, consul: ConsulApi, monkeypatch: pytest.MonkeyPatch, refuser: str
) -> None:
    refusals = {
        "full reserve": connection_limit_reply(),
        "rate limit": plain(429, "rate limit exceeded, try again later or against a different server"),
    }
    answer = consul.application.answer
    named: list[bool] = []

    def refuse(incoming: Incoming) -> PendingReply:
        body = decode_local_request(incoming.body).body
        command = command_decoder.decode(body.command) if isinstance(body, Write) else None
        if isinstance(command, AcquireLocks | ReleaseLocks):
            named.append(level_of(command) >= 16)
            if named[-1] and len(named) % 2:
                return refusals[refuser]
        return answer(incoming)

    monkeypatch.setattr(consul.application, "answer", refuse)
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setblocking(False)
    async with (
        HttpServer(consul.application, HttpSettings(), listener) as server,
        AsyncHttpClient(server.address, timeout=30) as client,
        client.lock("a", ttl=3600) as first,
    ):
        named.clear()
        async with client.lock("b", ttl=3600, shared=True, same_session_as=first) as lock:
            await lock.upgrade(wait=5)
            await lock.downgrade()
        assert named == [True] * 8


async def test_consul_sessions_are_renewed_and_destroyed_at_the_connection_limit(consul: ConsulApi) -> None:
    async def put(path: str) -> int:
        incoming = Incoming("PUT", path.encode(), b"", {"host": "localhost"}, b"", crowded=plain(429, "full"))
        reply = await await_reply(consul.application.answer(incoming))
        assert not incoming.keep_alive
        return reply.status

    session = await consul.session(TTL="1h")
    for _ in range(20):  # more than the reserve admits at once
        assert await put(f"/v1/session/renew/{session}") == 200
    assert await put("/v1/session/create") == await put("/v1/kv/a") == 429
    assert await put(f"/v1/session/destroy/{session}") == 200
    assert await put(f"/v1/session/renew/{session}") == 404
