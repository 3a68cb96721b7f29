"""Agents and a server as real processes: discovery through crashes, relayed requests and token errors."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import dns.message
import dns.query
import dns.rcode
import pytest

from coordd.client import Client, Fence, request_types
from coordd.messages.client import InfoRequest
from coordd.messages.command import KvPut, ServiceDefinition
from coordd.messages.local import CheckSpec, DeregisterService, RegisterService
from tests.support.ports import own_ports
from tests.support.waiting import wait_for
from tests.unit.agent.support.processes import HOST, AgentProcess, ServerProcess, bootstrap_acls, new_agent

pytestmark = pytest.mark.processes

WEB = ServiceDefinition("web", "web", port=80, tags=("blue",))


def resolve(agent: AgentProcess, name: str = "web.service.coord", qtype: str = "A") -> list[str]:
    """Return the data of the answer's records, or a list with only the error's response code."""
    reply = dns.query.udp(dns.message.make_query(name, qtype), HOST, port=agent.port, timeout=60)
    if reply.rcode() != dns.rcode.NOERROR:
        return [dns.rcode.to_text(reply.rcode())]
    return sorted(record.to_text() for rrset in reply.answer for record in rrset)


def test_discovery_survives_a_server_crash_and_drops_a_dead_agent(tmp_path: Path, server: ServerProcess) -> None:
    h1, h2 = new_agent(tmp_path, "h1", server), new_agent(tmp_path, "h2", server)
    with server.serving() as process, h1.running() as first, h2.running():
        wait_for(lambda: resolve(h2) == ["NXDOMAIN"])
        h1.ask(RegisterService(WEB, (CheckSpec(tcp=f"{HOST}:{h1.port}", interval_ms=100),)))
        wait_for(lambda: resolve(h2) == [HOST])
        wait_for(lambda: resolve(h2, "BLUE.web.service.consul") == [HOST])
        wait_for(lambda: resolve(h2, "_web._tcp.service.coord", "SRV") == ["1 1 80 h1.node.dc1.coord."])
        nodes = ("h1.node.dc1.coord.", "h2.node.dc1.coord.")
        wait_for(lambda: resolve(h2, "1.0.0.127.in-addr.arpa", "PTR")[0] in nodes)
        wait_for(lambda: resolve(h2, "s1.node.coord") == [HOST])
        wait_for(lambda: h1.metrics()["unsynced"] == 0 and h1.metrics()["problem"] == "")

        # Without a server, the agents answer from their caches and report the age.
        process.send_signal(signal.SIGKILL)
        process.wait()
        wait_for(lambda: not any(agent.metrics()["servers_connected"] for agent in (h1, h2)))
        for _ in range(100):
            assert resolve(h2) == [HOST]
        assert resolve(h2, "never.service.coord") == ["SERVFAIL"]
        h1.ask(RegisterService(ServiceDefinition("late", "late", port=1), ()))
        assert h2.metrics()["cache.service.web"] > 0

        # The agents converge after the server restarts.
        with server.serving():
            wait_for(lambda: resolve(h2, "late.service.coord") == [HOST])
            h1.ask(DeregisterService("late"))
            wait_for(lambda: resolve(h2, "late.service.coord") == ["NXDOMAIN"])

            # The services of a dead agent leave DNS.
            first.kill()
            first.wait()
            wait_for(lambda: resolve(h2) == ["NXDOMAIN"])


def test_failing_http_check_removes_its_service_from_dns(tmp_path: Path, server: ServerProcess) -> None:
    h1 = new_agent(tmp_path, "h1", server)
    h1.fork = False  # its memory is measured
    http = subprocess.Popen(
        [sys.executable, "-m", "http.server", "--bind", HOST, str(port := own_ports(1)[0])],
        cwd=tmp_path / "h1" / "services.d",
        stderr=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
    )
    try:
        with server.serving(), h1.running():
            check = CheckSpec(http=f"http://{HOST}:{port}/", interval_ms=100)
            h1.ask(RegisterService(WEB, (check,)))
            wait_for(lambda: resolve(h1) == [HOST])
            http.kill()
            http.wait()
            wait_for(lambda: resolve(h1) == ["NXDOMAIN"])
            assert h1.metrics()["checks_critical"] == 1
            assert h1.metrics()["memory_bytes"] < 75 * 1024 * 1024
    finally:
        http.kill()
        http.wait()


def test_requests_go_through_the_agent_with_the_callers_token(tmp_path: Path, server: ServerProcess) -> None:
    h1 = new_agent(tmp_path, "h1", server)
    with server.serving(), h1.running(), Client(agent=f"ipc://{h1.socket}", timeout=60) as client:
        wait_for(lambda: h1.metrics()["unsynced"] == 0)  # its node is in the catalog
        client.kv_put("k", b"v")
        assert client.kv_get("k").value == b"v"
        with client.lock("nightly", ttl=600, node="h1") as lock:
            command = KvPut("k", b"fenced", fence=Fence("nightly", lock.token))
            client.write(command)
        assert client.ask(request_types.request(InfoRequest())).figures["kind"] == "agent"


def test_agent_without_a_valid_token_warns_and_answers_from_its_cache(tmp_path: Path, server: ServerProcess) -> None:
    token_file = tmp_path / "token"
    token_file.touch()
    h1 = new_agent(tmp_path, "h1", server, f'token_file = "{token_file}"')
    with server.serving(), h1.running() as process:
        h1.ask(RegisterService(WEB, ()))
        wait_for(lambda: resolve(h1) == [HOST] and h1.metrics().get("acl_enabled") is False)
        secret = bootstrap_acls(server)
        wait_for(lambda: h1.metrics()["token"] == "denied")
        assert resolve(h1) == [HOST]
        token_file.write_text(secret)
        process.send_signal(signal.SIGHUP)
        wait_for(lambda: h1.metrics()["token"] == "valid" and h1.metrics()["acl_enabled"] is True)
        h1.ask(RegisterService(ServiceDefinition("more", "more"), ()))
        wait_for(lambda: resolve(h1, "more.service.coord") == [HOST])
    warnings = [line["event"] for line in h1.lines() if line["level"] == "warning"]
    assert sum("everything is allowed" in event for event in warnings) == 1
    assert sum("answers continue from the cache" in event for event in warnings) == 1
    assert secret not in json.dumps(h1.lines())
