"""Tests the procedures of docs/reference/recovery.md for servers that have all lost their data."""

import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from coordd.client import Client
from coordd.errors import DeniedError
from coordd.messages.command import Register
from coordd.messages.definition import ServiceDefinition
from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.manual.hosts import AgentHost
from tests.e2e.manual.pages import public_key_in, secret_in, snippet
from tests.e2e.manual.steps import change_members, logged_add_peer, restart, wait_for_voter
from tests.support import fork_server
from tests.support.cluster import retry, wait_for_log
from tests.support.waiting import TIMEOUT_S, wait_for

SECTION = "reference/recovery.md", "Restore by hand"
SWITCHED = "the cluster was bootstrapped again"
DATABASE = "192.0.2.7"
TEMPLATE = '{% for instance in service("db") + service("web") %}{{ instance.address }} {% endfor %}end\n'


def register_database(manual: ManualCluster, node: str = "external", address: str = DATABASE) -> None:
    """Register a service that no agent would register again."""
    with manual.client() as client:
        retry(lambda: client.write(Register(node, address, services=(ServiceDefinition("db", "db"),))))


def add_agent_with_initial_token(manual: ManualCluster) -> AgentHost:
    """Start an agent whose token is also valid in the next cluster, as the Helm chart's is."""
    token, rules = manual.directory / "agent.token", manual.directory / "agent.hcl"
    rules.write_text('node_prefix "" { policy = "write" }\nservice_prefix "" { policy = "write" }')
    manual.shell(f'coordctl acl policy write agent "$(cat {rules})"')
    manual.shell(f"coordctl acl token create --policy agent --out {token}")
    tokens = [{"name": "agent", "token_file": str(token), "rules_file": str(rules)}]
    for server in manual.servers:
        server.edit(initial_acl=server.settings["initial_acl"] | {"tokens": tokens})
    agent = manual.new_agent("h2")
    agent.edit(join_token_file=None, token_file=token)
    agent.start()
    return agent


@contextmanager
def rendering(manual: ManualCluster, token: str, agent: AgentHost | None = None) -> Iterator[Path]:
    """Run `coordctl template` at an agent's HTTP API or at the servers. Yield a file with a line for each result."""
    source, output, history = (manual.directory / f"{token}.{suffix}" for suffix in ("j2", "out", "history"))
    source.write_text(TEMPLATE)
    history.touch()
    environment = manual.environment | {"COORD_TOKEN_FILE": str(manual.directory / f"{token}.token")}
    if agent:
        del environment["COORD_SERVERS"]
        environment["COORD_HTTP"] = agent.http
    words = ["template", f"{source}:{output}", "--", "sh", "-c", f"cat {output} >> {history}"]
    program = fork_server.start("coordctl", words, environment)
    try:
        wait_for(history.read_text, "the first result")
        yield history
    finally:
        program.kill()
        program.wait(TIMEOUT_S)


def assert_dns_is_complete(manual: ManualCluster) -> None:
    for agent in manual.agents:
        assert (agent.resolve("db"), agent.resolve("web")) == ({DATABASE}, {manual.agents[0].address}), agent.name


def restore_by_hand(manual: ManualCluster) -> None:
    first, *others = manual.servers
    for server in manual.servers:
        server.edit(expect=0, clients=None)  # with the default heartbeat timeout
    manual.shell(snippet(*SECTION), first)
    watch_dns(manual)
    for server in others:
        server.start()
        change_members(manual, logged_add_peer(server))
        wait_for_voter(manual, server)
    wait_for_switch(manual)


def restore_under_temporary_secret(manual: ManualCluster) -> None:
    """Follow the manual of 0.5.0, which operators may have copied into their runbooks. It needs one more option."""
    printed = manual.shell("coordctl keygen cluster")
    for server in manual.servers:
        manual.shell(f"install -m 600 /dev/stdin /etc/coordd/temporary.secret <<< '{secret_in(printed)}'", server)
        server.edit(secret_file="temporary.secret", clients={"heartbeat_timeout_ms": 600_000})
        server.start()
    manual.shell(f"export COORD_SERVERS='10.0.0.1:8312@{public_key_in(printed)}'")
    for command in ("coordctl operator raft bootstrap", "coordctl backup restore --lower-indexes copies/*.snap"):
        manual.shell(command)
        watch_dns(manual)
    manual.shell("coordctl operator raft can-stop alpha --wait 5m")
    assert not any(SWITCHED in agent.log for agent in manual.agents)

    for server in manual.servers:
        server.edit(secret_file="cluster.secret")
        manual.shell("systemctl restart coordd", server)
        assert_dns_is_complete(manual)
    wait_for_switch(manual)

    manual.export_servers(*manual.servers)
    for server in manual.servers:
        server.edit(clients=manual.settings["clients"])
        (server.directory / "temporary.secret").unlink()
        restart(manual, server)


def wait_for_switch(manual: ManualCluster) -> None:
    for agent in manual.agents:
        wait_for(lambda agent=agent: assert_dns_is_complete(manual) or SWITCHED in agent.log, "the switch")


def watch_dns(manual: ManualCluster) -> None:
    """Check DNS for as long as agents need to follow a bootstrap, and servers to fail a silent node."""
    deadline = time.monotonic() + 12
    while time.monotonic() < deadline:
        assert_dns_is_complete(manual)
        time.sleep(0.1)


@pytest.mark.parametrize("restore", [restore_by_hand, restore_under_temporary_secret])
def test_no_reader_sees_the_empty_cluster_before_the_restore(
    manual: ManualCluster, restore: Callable[[ManualCluster], None]
) -> None:
    register_database(manual)
    enrolled, other = manual.agents[0], add_agent_with_initial_token(manual)
    wait_for(lambda: all(agent.resolve("db") and agent.resolve("web") for agent in manual.agents), "the services")
    manual.shell("coordctl acl token create --service-identity proxy --out proxy.token")
    manual.shell("mkdir copies; coordctl backup save --keep 1 copies")
    with rendering(manual, "root") as direct, rendering(manual, "proxy", other) as over_http:
        for server in manual.servers:
            server.kill()
            shutil.rmtree(server.data)
        restore(manual)
        manual.assert_works()
        assert_dns_is_complete(manual)
        register_database(manual, "second", "192.0.2.8")
        for history in (direct, over_http):
            wait_for(lambda history=history: "192.0.2.8" in history.read_text(), f"a change in {history.name}")
            assert all({DATABASE, enrolled.address} <= set(line.split()) for line in history.read_text().splitlines())
    assert "new join token" not in enrolled.log


@pytest.mark.parametrize("left", ["the data directories", "a backup"])
def test_data_returns_after_an_unwanted_bootstrap(manual: ManualCluster, left: str) -> None:
    """The section "The cluster id has changed"."""
    (agent,) = manual.agents
    register_database(manual)
    wait_for(lambda: agent.resolve("db") and agent.resolve("web"), "the services")
    manual.shell("coordctl backup save monday.snap")
    for server in manual.servers:
        server.kill()
        server.data.rename(server.directory / "unmounted")
        server.edit(auto_bootstrap=True)
    manual.start()
    wait_for_log(agent, SWITCHED)
    wait_for_log(agent, "restore a backup instead")
    assert_dns_is_complete(manual)
    with Client(manual.seeds, timeout=TIMEOUT_S) as anonymous, pytest.raises(DeniedError):
        retry(lambda: anonymous.kv_put("anonymous", b""))

    if left == "a backup":
        manual.shell("coordctl backup restore --lower-indexes monday.snap")
    else:
        for server in manual.servers:
            server.kill()
            server.data.rename(server.directory / "empty")
            (server.directory / "unmounted").rename(server.data)
        manual.start()
    wait_for(lambda: not agent.metrics()["problem"], "the agent's token to be valid again")
    manual.assert_works()
    assert_dns_is_complete(manual)
