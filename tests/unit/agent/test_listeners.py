"""Limits and metrics hold on each kind of listener alone, and an additional one multiplies none."""

import asyncio
import dataclasses
import logging
import os
import socket
from pathlib import Path

import pytest

from coordd.errors import ConfigError, InUseError
from coordd_agent.catalog.etcd_endpoint import is_local_only
from coordd_agent.httpserver import server as http_server
from coordd_agent.httpserver import tls
from coordd_agent.listen_addresses import listen_addresses
from coordd_agent.settings import DnsSettings, EtcdSettings, HttpSettings, TlsSettings
from coordd_agent.settings_file import configuration_errors, read_settings, require_startable
from coordd_cli.access.certificates import create_authority, create_certificate
from tests.correctness.sim.agents import http
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost

pytestmark = pytest.mark.slow

HTTP, MORE, ETCD, HTTPS = "127.0.0.1:8500", "127.0.0.2:8500", "127.0.0.1:2379", "127.0.0.1:8501"
REMOTE = "203.0.113.7"
JOIN = 'join = ["127.0.0.1:1"]\nsecret_file = "secret"\n'


def certificate(directory: Path, name: str, days: int) -> TlsSettings:
    (directory / name).mkdir()
    authority = create_authority(directory / name, "ca", 4000)
    written = create_certificate(authority, directory / name, name, days, ["localhost"], [], client=False)
    return TlsSettings(cert_file=written.certificate, key_file=written.key)


async def metric(host: SimulatedHost, name: str) -> float:
    return (await host.client().info()).figures[name]


async def read(host: SimulatedHost, address: str, source: str = REMOTE) -> int:
    """Read a key, by default as another host, and return the status."""
    request = ("POST", "/v3/kv/range", b'{"key": "YQ=="}') if address == ETCD else ("GET", "/v1/catalog/nodes", b"")
    return (await http.request(host.listeners[address], *request, {}, source)).status


@pytest.mark.parametrize("address", [HTTPS, ETCD])
async def test_certificate_is_monitored_and_reloaded(
    cluster: SimulatedCluster,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    address: str,
) -> None:
    def settings(name: str, days: int) -> HttpSettings:
        files = certificate(tmp_path, name, days)
        return HttpSettings(tls=dataclasses.replace(files, address=HTTPS if address == HTTPS else ""))

    monkeypatch.setattr(tls, "REMIND_S", 5.0)
    monkeypatch.setattr(tls, "WARN_S", 10**10)  # the certificate has real dates, and the clock is virtual
    host = await cluster.start_agent(http=settings("old", 3000), etcd=EtcdSettings(address=ETCD, tls=address == ETCD))
    caplog.clear()
    with caplog.at_level(logging.WARNING):
        await asyncio.sleep(11)
    assert caplog.text.count("replace its file") == 2
    before = await metric(host, "certificate_expires_ms")

    host.settings = dataclasses.replace(host.settings, http=settings("new", 3045))
    host.loop.call_soon(host.agent.reload)
    await asyncio.sleep(1)
    assert (await metric(host, "certificate_expires_ms") - before) / 86_400_000 == pytest.approx(45, abs=0.1)

    host.settings.http.tls.key_file.unlink()
    with pytest.raises(ConfigError, match="key_file"):
        require_startable(host.settings)


@pytest.mark.parametrize("first", [HTTP, MORE, ETCD])
async def test_rate_limit_is_shared_by_all_listeners(cluster: SimulatedCluster, first: str) -> None:
    host = await cluster.start_agent(http=HttpSettings(more_addresses=(MORE,), requests_per_s=1))
    assert [await read(host, first) for _ in range(3)] == [200, 200, 429]
    assert [await read(host, address) for address in (HTTP, MORE, ETCD)] == [429] * 3
    assert await metric(host, "limit_refusals.rate") >= 4


@pytest.mark.parametrize("limit", ["connections", "connections_per_address"])
@pytest.mark.parametrize("first", [HTTP, MORE, ETCD])
async def test_connection_limit_is_shared_by_the_listeners_of_one_api(
    cluster: SimulatedCluster, first: str, limit: str
) -> None:
    host = await cluster.start_agent(http=HttpSettings(more_addresses=(MORE,), **{limit: 16}))
    streams = [host.listeners[first].connect(REMOTE)[1] for _ in range(16)]
    await asyncio.sleep(0.1)
    assert await metric(host, "http_connections") == 16
    statuses = [await read(host, address) for address in (HTTP, MORE, ETCD)]
    assert statuses == ([200, 200, 429] if first == ETCD else [429, 429, 200])
    for stream in streams:
        stream.close()
    await asyncio.sleep(0.1)
    assert [await read(host, address) for address in (HTTP, MORE, ETCD)] == [200] * 3


async def test_memory_quota_is_shared_by_all_listeners(cluster: SimulatedCluster, tmp_path: Path) -> None:
    https = dataclasses.replace(certificate(tmp_path, "h1", 50), address=HTTPS)
    await cluster.start_agent(http=HttpSettings(more_addresses=(MORE,), tls=https))
    assert len(http_server._LISTENERS) == 4
    assert len({listener.memory for listener in http_server._LISTENERS}) == 1


async def test_dns_connection_limit_is_shared_by_all_listeners(cluster: SimulatedCluster) -> None:
    addresses = "127.0.0.1:8600", "127.0.0.2:8600"
    host = await cluster.start_agent(dns=DnsSettings(more_addresses=addresses[1:], tcp_connections=3))
    connections = [host.listeners[address].connect(REMOTE) for address in addresses * 2]
    await asyncio.sleep(0.1)
    assert (await metric(host, "dns_tcp_connections"), await metric(host, "dns_dropped")) == (3, 1)
    assert sum(reader.at_eof() for reader, _ in connections) == 1


@pytest.mark.parametrize("listener", [HTTP, ETCD])
@pytest.mark.parametrize("source", ["127.0.0.1", "::1", "::ffff:127.0.0.1"])
async def test_local_programs_have_no_limit_per_host(cluster: SimulatedCluster, listener: str, source: str) -> None:
    host = await cluster.start_agent(http=HttpSettings(connections_per_address=2, requests_per_s=1))
    streams = [host.listeners[listener].connect(source)[1] for _ in range(2)]
    await asyncio.sleep(0.1)
    assert [await read(host, listener, source) for _ in range(3)] == [200] * 3
    for stream in streams:
        stream.close()


@pytest.mark.parametrize("limit", [{"connections_per_address": 2}, {"requests_per_s": 1}])
async def test_host_has_one_limit_on_ipv4_and_dual_stack_listeners(
    cluster: SimulatedCluster, limit: dict[str, int]
) -> None:
    host = await cluster.start_agent(http=HttpSettings(more_addresses=(MORE,), **limit))
    assert [await read(host, HTTP) for _ in range(2)] == [200, 200]
    streams = [host.listeners[HTTP].connect(REMOTE)[1] for _ in range(2)]
    await asyncio.sleep(0.1)
    assert await read(host, MORE, f"::ffff:{REMOTE}") == 429
    for stream in streams:
        stream.close()


@pytest.mark.parametrize("is_dual_stack", [False, True])
async def test_both_wildcards_may_be_listed(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch, is_dual_stack: bool
) -> None:
    monkeypatch.setattr("coordd_agent.listen_addresses._is_dual_stack", lambda: is_dual_stack)
    host = await cluster.start_agent(
        http=HttpSettings(address="0.0.0.0:8500", more_addresses=("[::]:8500", "0.0.0.0:8502")),
    )
    assert {"[::]:8500", "0.0.0.0:8502"} <= host.listeners.keys()
    assert ("0.0.0.0:8500" in host.listeners) != is_dual_stack
    settings = dataclasses.replace(host.settings, dns=DnsSettings(address="[::]:53", more_addresses=("0.0.0.0:53",)))
    assert listen_addresses(settings)["dns"] == (["[::]:53"] if is_dual_stack else ["[::]:53", "0.0.0.0:53"])


@pytest.mark.parametrize("host", ["127.0.0.1", "::1", "::ffff:127.0.0.1", "::ffff:7f00:1"])
def test_loopback_endpoint_is_local_only(host: str) -> None:
    assert is_local_only(host)


@pytest.mark.parametrize(
    ("http_address", "etcd_address", "is_valid"),
    [
        ("127.0.0.1:8500", "127.0.0.2:8500", True),
        ("0.0.0.0:8500", "[::1]:8500", True),
        ("0.0.0.0:8500", "0.0.0.0:8501", True),
        ("127.0.0.1:8500", "127.0.0.1:8500", False),
        ("127.0.0.1:8500", "0.0.0.0:8500", False),
        ("[::]:8500", "[::1]:8500", False),
        ("[::]:8500", "127.0.0.1:8500", False),
    ],
)
def test_check_reports_overlapping_addresses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, http_address: str, etcd_address: str, is_valid: bool
) -> None:
    monkeypatch.setattr("coordd_agent.listen_addresses._is_dual_stack", lambda: True)
    (tmp_path / "secret").write_text("0" * 64)
    (config := tmp_path / "agent.toml").write_text(
        f'{JOIN}[http]\naddress = "{http_address}"\n[etcd]\naddress = "{etcd_address}"\n'
    )
    assert (configuration_errors(config) == []) == is_valid


@pytest.mark.parametrize("kind", ["valid", "invalid", "missing", "unreadable", "pipe"])
def test_check_reads_the_secret_if_it_can(tmp_path: Path, caplog: pytest.LogCaptureFixture, kind: str) -> None:
    (config := tmp_path / "agent.toml").write_text(JOIN)
    secret = tmp_path / "secret"
    if kind == "pipe":
        os.mkfifo(secret, 0o600)
    elif kind == "unreadable":
        secret.mkdir(0o700)  # no mode keeps root from reading a file
    elif kind != "missing":
        secret.touch(0o600)
        secret.write_text("0" * 64 if kind == "valid" else "short")
    assert ["secret_file" in error for error in configuration_errors(config)] == ([True] if kind == "invalid" else [])
    assert ("secret_file" in caplog.text) == (kind in ("missing", "unreadable"))
    assert configuration_errors(config, with_files=False) == []
    require_startable(read_settings(config))  # a reload does not use the secret


async def test_agent_runs_and_reports_a_problem_if_the_default_http_port_is_taken(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    listen = SimulatedHost._listen

    def listen_unless_taken(host: SimulatedHost, address: str) -> socket.socket:
        if address == HTTP:
            raise InUseError("address already in use")
        return listen(host, address)

    monkeypatch.setattr(SimulatedHost, "_listen", listen_unless_taken)
    host = await cluster.start_agent(http=None)
    assert await host.resolve("h1.node.consul") == [host.settings.address]
    assert f"no HTTP API: http.address {HTTP} can't be used" in str(await metric(host, "problem"))
    await host.stop()
    host.settings = dataclasses.replace(host.settings, http=HttpSettings(address=""))
    await host.start()
    await asyncio.sleep(5)
    assert str(await metric(host, "problem")) == ""
