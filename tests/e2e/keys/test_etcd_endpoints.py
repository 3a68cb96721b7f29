"""Readiness and member lists of real agents that serve etcd's API."""

import json
import urllib.error
import urllib.request
from contextlib import ExitStack
from pathlib import Path

from coordd.testing import Cluster
from tests.e2e.etcd_agent import EtcdAgent
from tests.support.agents import AgentProcess, coordctl, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for


def start_api(stack: ExitStack, cluster: Cluster, name: str, extra: str = "") -> EtcdAgent:
    api = EtcdAgent(cluster, name, extra)
    stack.callback(api.close)
    return api


def status_of(request: str | urllib.request.Request) -> int:
    try:
        with urllib.request.urlopen(request, timeout=TIMEOUT_S) as reply:
            return int(reply.status)
    except urllib.error.HTTPError as error:
        error.close()
        return error.code


def client_urls(api: EtcdAgent) -> set[str]:
    return {url for member in api.ask("cluster/member/list", {})["members"] for url in member["clientURLs"]}


def test_new_cluster_is_healthy_only_once_it_accepts_puts(tmp_path: Path) -> None:
    """A leader below the oldest served feature level accepts no put. Here that lasts until the restart."""
    with ServerCluster(tmp_path, 1) as cluster, ExitStack() as stack:
        cluster.bootstrap(
            preload=[
                "from coordd.server.members.feature_levels import Levels",
                "Levels.raise_to_oldest_served = lambda *_: None",
                "from coordd.server.bootstrap import participant",
                "participant.initial_entries = lambda *_: ()",
            ],
            wait_for_level=False,
        )
        api = EtcdAgent(cluster, registers=False)
        stack.callback(api.close)
        probes = [f"http://{api.address}/health", f"http://{api.address}/readyz", f"{api.agent.http}/v1/coordd/ready"]
        wait_for(lambda: api.agent.metrics().get("servers_connected"), "the agent's connection")
        assert [status_of(url) for url in probes] == [503, 503, 503]
        assert status_of(f"http://{api.address}/livez") == 200
        cluster.servers[0].kill()
        cluster.start()
        wait_for(lambda: any(status_of(url) == 200 for url in probes), "a probe to pass")
        api.put("a", "1")
        wait_for(lambda: all(status_of(url) == 200 for url in probes), "all probes to pass")


def test_member_list_has_the_endpoints_of_all_agents() -> None:
    with Cluster() as cluster, ExitStack() as stack:
        first, second = start_api(stack, cluster, "a"), start_api(stack, cluster, "b", 'advertise = "etcd.test:80"')
        urls = {f"http://{first.address}", "http://etcd.test:80"}
        for host, status in (("etcd.test:80", 200), ("other.test:80", 403)):
            request = urllib.request.Request(f"http://{second.address}/v3/cluster/member/list", b"{}", {"Host": host})
            assert status_of(request) == status
        wait_for(lambda: client_urls(first) == client_urls(second) == urls, "both endpoints in both lists")
        first.agent.kill()
        assert client_urls(second) == urls, "as in etcd, an endpoint that is down stays listed"


def test_newly_enrolled_agent_is_healthy_only_once_it_accepts_puts() -> None:
    with Cluster() as cluster, ExitStack() as stack:
        root, join = cluster.directory / "root", cluster.directory / "join"
        root.touch(0o600)
        root.write_text(json.loads(coordctl(cluster, "acl", "bootstrap", "-o", "json").stdout)["secret"])
        run_coordctl(cluster, "--token-file", str(root), "acl", "join-token", "--out", str(join))
        agent, address = AgentProcess(cluster, "a"), f"127.0.0.1:{own_ports(1)[0]}"
        agent.configure(f'join_token_file = "{join}"\n[etcd]\naddress = "{address}"')
        agent.start(registers=False)
        stack.callback(agent.kill)
        wait_for(lambda: status_of(f"http://{address}/health") == 200, "the probe to pass")
        put = urllib.request.Request(
            f"http://{address}/v3/kv/put", b'{"key": "YQ=="}', {"Authorization": root.read_text()}
        )
        assert status_of(put) == 200
