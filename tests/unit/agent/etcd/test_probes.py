"""Health probes need no token or certificate, and report whether there is a leader."""

import asyncio
import http.client
import ssl
from functools import partial
from pathlib import Path
from typing import cast

import pytest

from coordd.errors import NoLeaderError
from coordd_agent.etcd import health
from coordd_agent.etcd.connection.gateway import JsonGateway
from coordd_agent.etcd.connection.grpc import Calls
from coordd_agent.etcd.connection.multiplexer import ProtocolDetector
from coordd_agent.etcd.connection.server import METHODS
from coordd_agent.etcd.probes import Probes
from coordd_agent.httpserver.cross_origin import CrossOriginGuard
from coordd_agent.httpserver.reply import await_reply
from coordd_agent.httpserver.request import Incoming
from coordd_agent.httpserver.server import HttpServer, bind
from coordd_agent.httpserver.tls import Certificates
from coordd_agent.settings import HttpSettings, TlsSettings
from coordd_cli.access.certificates import create_authority, create_certificate
from tests.support.ports import own_ports
from tests.unit.agent.etcd.served import EtcdApi


async def test_probes_report_whether_there_is_a_leader(etcd: EtcdApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "CACHE_TTL_S", 0)
    probes = Probes(etcd.backend, None)

    async def probe(path: str, query: bytes = b"") -> tuple[int, bytes]:
        reply = await await_reply(probes.answer(Incoming("GET", path.encode(), query)))
        return reply.status, cast(bytes, reply.body)

    assert await probe("/health") == (200, b'{"health":"true"}')
    assert await probe("/readyz", b"verbose") == (200, b"[+]serving ok\nok\n")
    etcd.proxy.error = NoLeaderError("no majority")
    assert await probe("/health") == (503, b'{"health":"false"}')
    assert (await probe("/readyz"))[0] == 503
    assert await probe("/livez") == (200, b"ok\n"), "restarting the agent would not help"
    assert (await probe("/health", b"serializable=true"))[0] == 200
    assert (await probe("/v3/kv/range"))[0] == 403


async def test_leader_loss_wakes_its_waiters(etcd: EtcdApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "CACHE_TTL_S", 0)
    waiting = [asyncio.ensure_future(etcd.backend.health.wait_for_leader_loss()) for _ in range(2)]
    done, _ = await asyncio.wait(waiting, timeout=0.05)
    assert not done
    waiting[0].cancel()
    etcd.proxy.error = NoLeaderError("no majority")
    await asyncio.wait_for(waiting[1], 60)


@pytest.mark.parametrize(("probe_s", "expected_s"), [(0, 1), (2, 4)], ids=["refused", "timed out"])
async def test_leader_loss_takes_two_probes_that_start_a_second_apart_or_more(
    etcd: EtcdApi, monkeypatch: pytest.MonkeyPatch, probe_s: int, expected_s: int
) -> None:
    async def fail(*_: object) -> None:
        await asyncio.sleep(probe_s)
        raise NoLeaderError("no majority")

    virtual_time = asyncio.get_running_loop().time
    with monkeypatch.context() as patch:
        patch.setattr(type(etcd.backend.requests), "ask", fail)
        began = virtual_time()
        await etcd.backend.health.wait_for_leader_loss()
        assert virtual_time() - began == pytest.approx(expected_s, abs=0.1)
    await asyncio.sleep(2 * health.CACHE_TTL_S)
    assert await etcd.backend.health.has_leader()


async def test_waiter_that_replaces_a_cancelled_one_is_notified(etcd: EtcdApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "CACHE_TTL_S", 0)
    first = asyncio.ensure_future(etcd.backend.health.wait_for_leader_loss())
    await asyncio.sleep(0.01)
    first.cancel()
    second = asyncio.ensure_future(etcd.backend.health.wait_for_leader_loss())
    etcd.proxy.error = NoLeaderError("no majority")
    await asyncio.wait_for(second, 60)


@pytest.mark.usefixtures("real_io")
async def test_only_probes_are_served_without_a_client_certificate(etcd: EtcdApi, tmp_path: Path) -> None:
    authority = create_authority(tmp_path, "ours", 1)
    shown = create_certificate(authority, tmp_path, "h1", 1, ["localhost", "etcd.example.com"], [], client=False)
    own = create_certificate(authority, tmp_path, "ann", 1, [], [], client=True)
    files = TlsSettings(cert_file=shown.certificate, key_file=shown.key, client_ca_file=authority.certificate)
    certificates = Certificates(files, ("h2", "http/1.1"), defer_client_check=True)
    browsers = CrossOriginGuard((), lambda: certificates.names)
    answers = Probes(etcd.backend, JsonGateway(etcd.backend, {row.path: row for row in METHODS}, browsers))
    detector = partial(ProtocolDetector, Calls(etcd.backend, {}, answers), Probes(etcd.backend, None))
    (port,) = own_ports(1)

    def ask(method: str, path: str, host: str = "localhost", *, certified: bool = True) -> int:
        context = ssl.create_default_context(cafile=str(authority.certificate))
        if certified:
            context.load_cert_chain(own.certificate, own.key)
        connection = http.client.HTTPSConnection("localhost", port, context=context, timeout=60)
        try:
            connection.request(method, path, b'{"key": "YQ=="}' if method == "POST" else None, {"Host": host})
            return connection.getresponse().status
        finally:
            connection.close()

    listener = bind(f"127.0.0.1:{port}")
    async with HttpServer(answers, HttpSettings(), listener, certificates.context, protocol_factory=detector):
        assert await asyncio.to_thread(ask, "GET", "/health", certified=False) == 200
        assert await asyncio.to_thread(ask, "POST", "/v3/kv/range", certified=False) == 403
        assert await asyncio.to_thread(ask, "POST", "/v3/kv/range") == 200
        assert await asyncio.to_thread(ask, "POST", "/v3/kv/range", "etcd.example.com") == 200, (
            "a name in its certificate"
        )
        assert await asyncio.to_thread(ask, "POST", "/v3/kv/range", "evil.example.com") == 403
