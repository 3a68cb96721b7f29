"""Each outage of docs/troubleshooting.md raises its alerts, which outlast a restart of the agents and then resolve.

One Prometheus scrapes two agents of `production`, where the outage happens, and one of the healthy `staging`.
"""

import contextlib
import itertools
import re
import shutil
import socket
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from dnslib import DNSRecord

from coordd.errors import CoorddError
from coordd.testing.links import Links
from tests.e2e.datacenters.support import datacenter
from tests.e2e.monitoring.prometheus import JOBS, Prometheus
from tests.e2e.state_files import FAULTY_MEMORY, checkpoint, corrupt, fill, state_file
from tests.support import fork_server, small_disk
from tests.support.agents import AgentProcess, coordctl, run_coordctl
from tests.support.certificates import self_sign
from tests.support.cluster import ServerCluster, ServerProcess, wait_for_log
from tests.support.launchers import shift_clock
from tests.support.monitoring import dashboard_queries
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = [pytest.mark.needs("prometheus"), pytest.mark.xdist_group("alerts")]

SLOW_DISK = "import os, time; sync = os.fdatasync; os.fdatasync = lambda file: (time.sleep(0.3), sync(file))[1]"
NO_TOLERANCE = "CoorddNoFailureTolerance"
OF_AGENTS = ("CoorddAgentProblem", "CoorddAgentViewsStale")
"""Without a leader, these depend on whether an agent has something to write or to follow."""


@dataclass
class Site:
    """The production cluster. Alerts are written as their name, and the server, service or agent that they are about."""

    cluster: ServerCluster
    agents: list[AgentProcess]
    prometheus: Prometheus

    def firing(self) -> list[str]:
        agents = {agent.http.removeprefix("http://"): agent.name for agent in self.agents}
        alerts = []
        for labels in self.prometheus.firing():
            subject = labels.get("name") or labels.get("service") or agents.get(labels.get("instance", ""), "")
            cluster = "" if labels.get("cluster") == "production" else f"in {labels.get('cluster')}"
            alerts.append(" ".join(filter(None, (labels["alertname"], subject, cluster))))
        return sorted(alerts)

    def wait_for_alerts(self, condition: Callable[[list[str]], bool], load: Callable[[], object] = list) -> None:
        def holds() -> bool:
            load()
            return condition(self.firing())

        try:
            wait_for(holds, "the expected alerts")
        except AssertionError as error:
            error.add_note(f"firing: {self.firing()}")
            raise

    def assert_outage(self, *alerts: str, ignored: tuple[str, ...] = (), load: Callable[[], object] = list) -> None:
        """Check that these alerts fire while the agents are down, and exactly these after the agents' restart."""
        names = {alert.split()[0] for alert in alerts}
        self.prometheus.load_rules(keep_firing=names, look_back=names)
        self.wait_for_alerts(lambda firing: set(alerts) <= set(firing), load)

        for agent in self.agents:
            agent.stop()
        missing = sorted(f"CoorddScrapeFails {agent.name}" for agent in self.agents for _ in JOBS)
        self.wait_for_alerts(
            lambda firing: "CoorddNoFigures" in firing and [alert for alert in firing if alert in missing] == missing
        )
        assert set(alerts) <= set(self.firing())
        for agent in self.agents:
            agent.start(registers=False)

        def is_exact(firing: list[str]) -> bool:
            return [alert for alert in firing if alert.split()[0] not in ignored] == sorted(alerts)

        self.prometheus.load_rules(look_back=names)
        self.wait_for_alerts(is_exact, load)

    def assert_resolved(self, load: Callable[[], object] = list) -> None:
        self.prometheus.load_rules()
        self.wait_for_alerts(lambda firing: not firing, load)

    def write(self) -> None:
        with self.cluster.client(timeout=2.0) as client, contextlib.suppress(CoorddError):
            client.kv_put("load", bytes(50_000))

    def restart(self, server: ServerProcess, *preload: str) -> None:
        server.stop()
        server.start(list(preload))


@pytest.fixture(scope="module")
def staging(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AgentProcess]:
    """Yield the agent of a healthy cluster, whose server and service have the same names as production's."""
    with ServerCluster(tmp_path_factory.mktemp("staging"), 1) as cluster, AgentProcess(cluster, "t1") as agent:
        cluster.bootstrap()
        agent.start()
        agent.register("web", status="passing")
        yield agent


@pytest.fixture
def production(tmp_path: Path) -> Iterator[ServerCluster]:
    with ServerCluster(tmp_path / "production", extra="[storage]\ncompare_every_entries = 16") as cluster:
        yield cluster


@contextlib.contextmanager
def monitored(cluster: ServerCluster, staging: AgentProcess) -> Iterator[Site]:
    """Start the cluster, its agents and Prometheus, and wait until all is healthy."""
    with AgentProcess(cluster, "h1") as first, AgentProcess(cluster, "h2") as second:
        targets = {"production": [first, second], "staging": [staging]}
        with Prometheus(cluster.directory / "prometheus", targets) as prometheus:
            cluster.bootstrap()
            first.start()
            second.start()
            first.register("web", status="passing")
            wait_for(lambda: len(prometheus.query("up == 1")) == 3 * len(JOBS), "a scrape of every target")
            site = Site(cluster, [first, second], prometheus)
            site.wait_for_alerts(lambda firing: not firing)
            yield site


@pytest.fixture
def site(production: ServerCluster, staging: AgentProcess) -> Iterator[Site]:
    with monitored(production, staging) as site:
        yield site


def test_server_is_down_and_returns_without_its_disk(site: Site) -> None:
    victim = site.cluster.leader()
    victim.kill()
    site.assert_outage(f"CoorddServerDown {victim.name}", NO_TOLERANCE)
    shutil.rmtree(victim.data)
    victim.start()
    site.assert_outage(f"CoorddServerHasNoLeader {victim.name}", NO_TOLERANCE)
    site.cluster.operate(victim.add_request(replaces=victim.name))
    site.assert_resolved()


@pytest.mark.gate
def test_all_servers_are_down(site: Site) -> None:
    for server in site.cluster.servers:
        server.kill()
    site.assert_outage(
        "CoorddNoLeader",
        *(f"CoorddServerDown {server.name}" for server in site.cluster.servers),
        *(f"CoorddAgentCutOff {agent.name}" for agent in site.agents),
        ignored=("CoorddScrapeFails", "CoorddAgentViewsStale"),  # no server can count the services
    )
    site.cluster.start()
    site.assert_resolved()


def test_quorum_is_lost_and_recovered_from_one_disk(site: Site) -> None:
    survivor, *lost = site.cluster.servers

    def resolve() -> bool:
        with contextlib.suppress(OSError):
            reply = DNSRecord.question("web.service.consul").send("127.0.0.1", site.agents[0].dns_port, timeout=1)
            return bool(DNSRecord.parse(reply).rr)
        return False

    wait_for(resolve, "a view")
    for server in lost:
        server.kill()
    down = [f"CoorddServerDown {server.name}" for server in lost]
    site.wait_for_alerts(lambda firing: "CoorddAgentViewsStale h1" in firing, resolve)
    # The scrape of the services first waits for a leader, which exceeds this Prometheus' short timeout.
    site.assert_outage("CoorddNoLeader", *down, ignored=(*OF_AGENTS, "CoorddScrapeFails"), load=resolve)
    site.wait_for_alerts(lambda firing: "CoorddAgentViewsStale h1" in firing, resolve)

    survivor.stop()
    recover = ["operator", "recover", "--config", str(survivor.config)]
    (last_entry,) = re.findall(r"^survivor +(\S+)$", fork_server.run("coordctl", recover).stdout, re.MULTILINE)
    done = fork_server.run("coordctl", [*recover, last_entry, "--write"], stdin=b"test\n", timeout=TIMEOUT_S)
    assert done.returncode == 0, done
    survivor.start()
    site.cluster.servers[:] = [survivor]
    for agent in site.agents:
        agent.stop()
        agent.configure()
        agent.start()
        wait_for_log(agent, "the cluster was bootstrapped again")
    site.assert_resolved(resolve)


def test_all_disks_are_lost_and_the_new_cluster_is_open(site: Site) -> None:
    run_coordctl(site.cluster, "acl", "default", "allow")  # Prometheus has no token
    run_coordctl(site.cluster, "acl", "bootstrap")
    for metric, count in (("coordd_acl_enabled", 6), ("coordd_agent_acl_enabled", 2)):
        wait_for(lambda: len(site.prometheus.query(f"{metric} == 1")) == count, metric)  # noqa: B023
    for server in site.cluster.servers:
        server.kill()
        shutil.rmtree(server.data)
    site.cluster.bootstrap()
    site.wait_for_alerts(lambda firing: "CoorddAgentsRefuseCluster" in firing)

    cluster_id = site.cluster.metrics(site.cluster.leader())["cluster_id"]
    for agent in site.agents:
        agent.stop()
        agent.configure(f'accept_cluster = "{cluster_id}"')
        agent.start()
    alerts = ["CoorddAclDisabled", "CoorddClusterIdChanged"]
    site.prometheus.load_rules(look_back=alerts)
    site.wait_for_alerts(lambda firing: firing == alerts)


def test_server_is_cut_off_from_its_peers_only(production: ServerCluster, staging: AgentProcess) -> None:
    victim = production.named("s3")
    with contextlib.closing(Links()) as links:
        relays, moved = [], {server.name: list[dict[str, str]]() for server in production.servers}
        for source, target in itertools.permutations(production.servers, 2):
            if victim in (source, target):
                (port,) = production.new_ports(1)
                relays.append(links.add(socket.create_server(("127.0.0.1", port)), target.ports[0]))
                addresses = {"raft_address": f"127.0.0.1:{port}", "client_address": target.client_address}
                moved[source.name].append({"name": target.name, **addresses})
        for server in production.servers:
            server.configure("test", production.settings | {"servers": production.entries, "moved": moved[server.name]})
        with monitored(production, staging) as site:
            links.cut(relays, cut=True)
            site.assert_outage("CoorddServerHasNoLeader s3", NO_TOLERANCE)
            wait_for(lambda: "s3: cut off from the leader" in coordctl(production, "members").stderr, "a note")
            links.cut(relays, cut=False)
            site.assert_resolved()


@pytest.mark.needs("mounts")
def test_majority_of_the_disks_is_full(production: ServerCluster, staging: AgentProcess) -> None:
    with contextlib.ExitStack() as stack:
        disks = [stack.enter_context(small_disk.small_disk(server.data, 64)) for server in production.servers[1:]]
        site = stack.enter_context(monitored(production, staging))
        ballast = [small_disk.fill(disk) for disk in disks]
        full = ("CoorddDisksFull", "CoorddDiskFull s2", "CoorddDiskFull s3", NO_TOLERANCE)
        site.assert_outage(*full, ignored=OF_AGENTS, load=site.write)
        for file in ballast:
            file.unlink()
        site.assert_resolved()


def test_disk_is_slow_and_clock_is_wrong(site: Site) -> None:
    slow, ahead = site.cluster.followers()
    site.restart(slow, SLOW_DISK)
    site.restart(ahead, shift_clock(3600))
    site.assert_outage(f"CoorddDiskSlow {slow.name}", f"CoorddClockWrong {ahead.name}", load=site.write)
    site.restart(slow)
    site.restart(ahead)
    site.assert_resolved()


def test_cluster_has_had_no_backup_for_two_days(site: Site, tmp_path: Path) -> None:
    for server in site.cluster.servers:
        server.stop()
    for server in site.cluster.servers:
        server.start([shift_clock(2 * 86_400)])
    site.assert_outage("CoorddBackupOverdue")
    run_coordctl(site.cluster, "backup", "save", tmp_path / "a.snap")
    site.assert_resolved()


def test_agent_fails_requests_while_another_one_only_refuses_them(site: Site) -> None:
    def load() -> None:
        for agent, path in zip(site.agents, ("/v1/kv/a?dc=unknown", "/v1/kv/missing"), strict=True):
            with pytest.raises(urllib.error.HTTPError) as failure:
                urllib.request.urlopen(agent.http + path, timeout=TIMEOUT_S)
            failure.value.close()

    site.assert_outage("CoorddAgentRequestsFail h1", load=load)
    site.assert_resolved()


def test_state_file_is_damaged(site: Site) -> None:
    fill(site.cluster, "key", 10)
    site.cluster.wait_until_caught_up()
    victim = site.cluster.followers()[0]
    victim.stop()
    checkpoint(state_file(victim))
    corrupt(state_file(victim), b"key7" * 10)
    victim.start()
    site.assert_outage(f"CoorddStateDamagedAtStart {victim.name}")
    site.assert_resolved()


def test_server_starts_from_an_old_copy(site: Site, tmp_path: Path) -> None:
    victim = site.cluster.followers()[0]
    victim.stop()
    shutil.copytree(victim.data, tmp_path / "copy")
    victim.start()

    def is_detected() -> bool:
        """Try again if the leader has changed, because a new leader can't know what the server acknowledged."""
        fill(site.cluster, "key", 10)
        site.cluster.converged()
        victim.kill()
        shutil.rmtree(victim.data)
        shutil.copytree(tmp_path / "copy", victim.data)
        victim.start()
        site.cluster.converged()
        return bool(site.cluster.metrics(victim)["entries_forgotten"])

    wait_for(is_detected, "missing entries")
    site.assert_outage(f"CoorddOldData {victim.name}")
    site.assert_resolved()


def test_joined_datacenter_is_down(site: Site, tmp_path: Path) -> None:
    with datacenter("dc2") as remote:
        run_coordctl(remote, "datacenter", "invite", "--out", tmp_path / "invitation")
        run_coordctl(site.cluster, "datacenter", "join", tmp_path / "invitation")
        remote.servers[0].kill()
        site.assert_outage("CoorddDatacenterCutOff")
        remote.heal()
        site.assert_resolved()


def test_states_differ(site: Site) -> None:
    victim = site.cluster.followers()[0]
    site.restart(victim, FAULTY_MEMORY)

    def differs() -> bool:
        fill(site.cluster, "key", 20)
        return "state lost" in victim.log

    wait_for(differs, "a comparison")
    site.assert_outage("CoorddDigestsDiffer", f"CoorddStateLost {victim.name}")
    site.assert_resolved()


def test_service_agent_and_certificate_fail_on_a_healthy_cluster(site: Site, tmp_path: Path) -> None:
    second = site.agents[1]
    certificate, key = tmp_path / "certificate.pem", tmp_path / "key.pem"
    self_sign(certificate, key, "h2", "localhost")  # valid for two days
    second.stop()
    shutil.rmtree(second.data)
    with AgentProcess(site.cluster, "h3") as namesake:
        namesake.start()
        namesake.register("db", status="critical")
        second.node = namesake.node
        second.configure(
            f'[http]\naddress = "127.0.0.1:{second.http_port}"\n'
            f'tls = {{address = "127.0.0.1:{own_ports(1)[0]}", cert_file = "{certificate}", key_file = "{key}"}}'
        )
        second.start(registers=False)
        site.assert_outage("CoorddServiceDown db", "CoorddAgentProblem h2", "CoorddCertificateExpires h2")
        second.stop()
        second.node = "renamed"
        second.configure()
        second.start()
        run_coordctl(site.cluster, "checks", "pass", "service:db", agent=namesake)
        site.assert_resolved()


def test_every_panel_shows_one_cluster_without_duplicates(site: Site) -> None:
    site.agents[0].register("db", status="critical")
    queries = dashboard_queries("production")

    def evaluate(query: str) -> list[dict[str, Any]]:
        site.write()
        for agent in site.agents:
            urllib.request.urlopen(f"{agent.http}/v1/agent/services", timeout=TIMEOUT_S).close()
        return site.prometheus.query(query)

    for query in queries:
        series = wait_for(partial(evaluate, query), query)
        assert {each["metric"]["cluster"] for each in series} == {"production"}, query
        assert "coordd_agent" in query or not any("instance" in each["metric"] for each in series), query
    wait_for(lambda: site.prometheus.query(f"{queries[0]} == 3"), "three servers, although two agents report them")
