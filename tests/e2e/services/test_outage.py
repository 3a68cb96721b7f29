"""Tests what an agent serves about its own host while the catalog is unreachable or refuses a service."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from coordd.messages.command import Register, ServiceDefinition
from tests.e2e.services.support import call, connect, resolve
from tests.support.agents import AgentProcess, coordctl, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.waiting import wait_for

OWN, OTHER = "10.1.0.1", "10.2.0.2"
WEB = {"Name": "web", "Address": OWN, "Port": 80, "Tags": ["v1"], "Check": {"TTL": "10h", "Status": "passing"}}
WITHOUT_TIMEOUTS = """
from coordd_agent.access import authorizers
from coordd_agent.catalog import anti_entropy
from coordd_agent.requests import local_requests
authorizers.CACHE_TTL_S = 0.0
authorizers._LOOKUP_TIMEOUT_S = anti_entropy._CALL_S = local_requests._CATALOG_TIMEOUT_S = 3600.0
"""
"""With this, a request that waits for a hung server outlasts the test's deadline."""


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[AgentProcess]:
    """Return an agent that is not started yet, beside one server."""
    with ServerCluster(tmp_path / "cluster", 1) as cluster:
        cluster.bootstrap()
        agent = AgentProcess(cluster, "h1")
        try:
            yield agent
        finally:
            agent.kill()
            cluster.servers[0].kill()


def addresses_by_each_api(agent: AgentProcess) -> list[set[str]]:
    """Return the addresses of `web` from each kind of DNS name and from the cached HTTP API."""
    cached = call(agent, "GET", "/v1/health/service/web?cached&passing")
    return [
        resolve(agent, "web.service.coord"),
        resolve(agent, "v1.web.service.consul"),
        resolve(agent, "_web._tcp.service.coord", "SRV"),
        resolve(agent, "best.query.coord"),
        {entry["Service"]["Address"] for entry in cached},
    ]


def wait_for_addresses(agent: AgentProcess, *addresses: str) -> None:
    wait_for(
        lambda: all(answer == set(addresses) for answer in addresses_by_each_api(agent)), f"the addresses {addresses}"
    )


@pytest.mark.parametrize("outage", ["kill", "pause"])
def test_dns_and_cached_reads_follow_the_own_host_during_an_outage(agent: AgentProcess, outage: str) -> None:
    def critical() -> list[str]:
        return [check["CheckID"] for check in call(agent, "GET", "/v1/health/state/critical?cached")]

    def reverse() -> set[str]:
        return resolve(agent, "1.0.1.10.in-addr.arpa", "PTR")

    agent.start()
    with agent.cluster.client() as client:
        client.write(Register("h2", OTHER, services=(ServiceDefinition("web", "web", ("v1",), OTHER, 80),)))
    call(agent, "PUT", "/v1/agent/service/register", WEB)
    call(agent, "POST", "/v1/query", {"Name": "best", "Service": {"Service": "web"}})
    wait_for_addresses(agent, OWN, OTHER)
    wait_for(lambda: reverse() and not critical(), "the other views")

    getattr(agent.cluster.servers[0], outage)()
    call(agent, "PUT", "/v1/agent/check/fail/service:web")
    wait_for_addresses(agent, OTHER)
    assert critical() == ["service:web"]
    call(agent, "PUT", "/v1/agent/check/pass/service:web")
    wait_for_addresses(agent, OWN, OTHER)
    call(agent, "PUT", "/v1/agent/service/maintenance/web?enable=true")
    wait_for_addresses(agent, OTHER)
    call(agent, "PUT", "/v1/agent/service/deregister/web")
    assert (reverse(), critical()) == (set(), [])
    wait_for_addresses(agent, OTHER)
    call(agent, "PUT", "/v1/agent/service/register", WEB | {"Address": "10.1.0.9"})
    wait_for_addresses(agent, "10.1.0.9", OTHER)


def test_ttl_reports_do_not_wait_for_a_hung_server(agent: AgentProcess) -> None:
    agent.start(WITHOUT_TIMEOUTS)
    call(agent, "PUT", "/v1/agent/service/register", WEB)
    wait_for(lambda: resolve(agent, "web.service.coord"), "the instance")
    agent.cluster.servers[0].pause()
    call(agent, "PUT", "/v1/agent/check/pass/service:web")
    with connect(agent) as first:  # only the first new status waits, for a part of its TTL
        first.request("PUT", "/v1/agent/check/fail/service:web")
        wait_for(lambda: not resolve(agent, "web.service.coord"), "the agent to notice the hung server")
        for number, (verb, status) in enumerate([("pass", "passing"), ("pass", "passing"), ("warn", "warning")]):
            call(agent, "PUT", f"/v1/agent/check/{verb}/service:web?note={number}")
            assert call(agent, "GET", "/v1/agent/checks")["service:web"]["Status"] == status
    done = coordctl(agent.cluster, "checks", "pass", "service:web", agent=agent)
    assert (done.returncode, "the catalog does not know yet" in done.stderr) == (0, True)


def test_reload_fails_if_the_catalog_refuses_a_service(agent: AgentProcess, tmp_path: Path) -> None:
    root, token = tmp_path / "root.token", tmp_path / "agent.token"
    identities = ("--node-identity", "h1", "--service-identity", "web")
    for command in (
        ("acl", "bootstrap", "--out", str(root)),
        ("--token-file", str(root), "acl", "token", "create", *identities, "--out", str(token)),
    ):
        run_coordctl(agent.cluster, *command)
    agent.configure(f'token_file = "{token}"')
    agent.start()
    (agent.services_dir / "web.json").write_text('{"service": {"name": "web"}}')
    run_coordctl(agent.cluster, "reload", agent=agent)

    (agent.services_dir / "db.json").write_text('{"service": {"name": "db"}}')
    # On a busy machine the catalog may answer too late for one attempt.
    refused = wait_for(lambda: (done := coordctl(agent.cluster, "reload", agent=agent)).returncode and done, "an error")
    assert "db.json: the catalog refuses service db: " in refused.stderr
    assert (refused.stdout, "web.json" in refused.stderr) == ("", False)


def test_reload_without_servers_succeeds_with_a_warning(agent: AgentProcess) -> None:
    agent.start()
    agent.cluster.servers[0].kill()
    (agent.services_dir / "web.json").write_text('{"service": {"name": "web"}}')
    done = coordctl(agent.cluster, "reload", agent=agent)
    assert (done.returncode, "the catalog does not know yet" in done.stderr) == (0, True)
    assert set(agent.services()) == {"web"}
