"""Tests `coordd.testing.Cluster` and its pytest fixtures."""

import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from coordd.client import Client, request_types
from coordd.errors import NoLeaderError, TimedOutError
from coordd.messages.client import ReadResult
from coordd.messages.command import CreateSession, ServiceDefinition
from coordd.messages.local import ListLocalServices, RegisterService
from coordd.messages.lock import AcquireLocks, WantedLock
from coordd.messages.query import Registered
from coordd.processes.children import TEST_PORTS, ProcessError, hold_port, program
from coordd.testing import Cluster, Server
from coordd.testing.fixtures import _reset
from coordd.testing.programs import LocalAgent
from tests.support.launchers import command_launcher
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = pytest.mark.processes

PROJECT = """
import subprocess, sys
from coordd.client import Client
from coordd.messages.command import CreateSession, KvPut, LockAcquire
from coordd.testing import Cluster

def take_locks(client: Client) -> None:
    client.write(CreateSession("holder", "", ttl_ms=600_000, lock_delay_ms=60_000, node_checks=()))
    assert client.write(KvPut("leader", b"", acquire="holder")).ok
    assert client.write(LockAcquire("job", "holder")).token

def test_the_first_leaves_something(coordd_server: Cluster) -> None:
    with coordd_server.client(timeout=60) as client:
        client.kv_put("a", "b")
        client.create_session(ttl=60)
        take_locks(client)
    coordd_server.servers[0].kill()

def test_the_next_finds_nothing(coordd_server: Cluster) -> None:
    with coordd_server.client(timeout=60) as client:
        assert client.kv_list() == ()
        take_locks(client)

def test_programs_find_it(coordd_server: Cluster) -> None:
    code = "from coordd.client import Client; Client.from_environment(timeout=60).kv_put('from', 'outside')"
    subprocess.run([sys.executable, "-c", code], env=coordd_server.environment, check=True)
    with coordd_server.client(timeout=60) as client:
        assert client.kv_get("from").value == b"outside"
"""


def test_clear_ends_the_delay_after_a_destroyed_session() -> None:
    with Cluster(1) as cluster, cluster.client(timeout=TIMEOUT_S) as client:
        session = client.create_session(ttl=3600, lock_delay=0)
        client.write(AcquireLocks(session, (WantedLock("job"),)))
        client.destroy_session(session)
        cluster.clear()
        with client.lock("job", wait=0) as lock:
            lock.check()


def test_fixtures_work_in_another_project(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["coordd.testing.fixtures"]\n')
    (tmp_path / "test_it.py").write_text(PROJECT)
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-p",
        "no:cacheprovider",
        "--rootdir",
        str(tmp_path),
        str(tmp_path),
    ]
    done = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path)
    assert "3 passed" in done.stdout, done.stdout


def test_agent_keeps_its_services_for_its_next_run(coordd_server: Cluster) -> None:
    for expected in (), ("web",):
        with coordd_server.agent("web1") as agent, Client(agent=str(agent.socket), timeout=TIMEOUT_S) as client:
            reply = client.ask(request_types.request(ListLocalServices(with_owners=True)))
            assert isinstance(reply, ReadResult)
            assert isinstance(reply.value, Registered)
            assert tuple(entry.service.id for entry in reply.value.services) == expected
            client.ask(request_types.request(RegisterService(ServiceDefinition("web", "web"))))
        assert not agent.running


def test_agent_is_registered_and_starts_each_test_empty(coordd_server: Cluster) -> None:
    for _ in range(2):
        with _reset(coordd_server).agent("web2") as agent, Client(agent=str(agent.socket), timeout=TIMEOUT_S) as client:
            assert client.write(CreateSession("of-node", "web2", lock_delay_ms=0))
            reply = client.ask(request_types.request(ListLocalServices(with_owners=True)))
            assert isinstance(reply, ReadResult)
            assert reply.value == Registered(())
            client.ask(request_types.request(RegisterService(ServiceDefinition("web", "web"))))


def test_agent_ports_follow_a_replaced_table(coordd_server: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse_start(agent: LocalAgent) -> None:  # it would bind the default ports
        raise ProcessError(f"{agent.dns_port} {agent.http_port}")

    monkeypatch.setattr(LocalAgent, "start", refuse_start)
    settings = {"dns": {"domain": "consul"}, "http": {"ui": True}}
    with pytest.raises(ProcessError, match="8600 8500"), coordd_server.agent(settings=settings):
        pass


def test_reconnect_leaves_another_server_partitioned() -> None:
    with closing(Cluster(servers=3)) as cluster:
        first, second, _ = cluster.servers
        first.partition()
        second.partition()
        first.reconnect()
        assert not any(link.mended.is_set() for link in second.links)
        second.reconnect()
        assert all(link.mended.is_set() for link in first.links + second.links)


@pytest.mark.extended
def test_groups_can_be_added() -> None:
    with Cluster(servers=3) as cluster:
        for arguments in (("kv", "put", "a/b", "1"), ("group", "add", "busy", "--prefix", "a/"), ("kv", "get", "a/b")):
            command = [*program("coordctl"), "--timeout", "60", *arguments]
            done = subprocess.run(command, env=cluster.environment, capture_output=True, text=True)
            assert done.returncode == 0, done.stderr
        assert done.stdout == "1"


def test_small_range_of_ports_is_enough() -> None:
    """The ports are far apart, so that another test's block of ports can't take them all."""
    with Cluster(ports=TEST_PORTS[::251]) as cluster, cluster.client(timeout=TIMEOUT_S) as client:
        client.kv_put("a", "1")


def test_ports_of_a_starting_agent_stay_reserved(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a cluster in another process may take them before the agent binds them."""
    start = LocalAgent.start

    def start_after_others_try(agent: LocalAgent) -> None:
        for port in (agent.dns_port, agent.http_port):
            with ExitStack() as held, pytest.raises(ProcessError, match="no port is free"):
                hold_port(held, range(port, port + 1))
        start(agent)

    monkeypatch.setattr(LocalAgent, "start", start_after_others_try)
    with Cluster() as cluster, cluster.agent() as agent:
        assert agent.running


def test_leader_is_killed_paused_and_partitioned() -> None:
    with Cluster(servers=3) as cluster, cluster.client(timeout=TIMEOUT_S) as client:
        for fault in ("kill", "pause", "partition"):
            leader = cluster.leader()
            getattr(leader, fault)()
            assert client.kv_put("after", fault).ok
            assert cluster.leader() is not leader
            leader.heal()
        cluster.heal()
        wait_for(lambda: all(responds(client, server) for server in cluster.servers), "all servers answering")


def responds(client: Client, server: Server) -> bool:
    """Return whether the server responds. A connection from before the fault may just be closing."""
    with suppress(TimedOutError):
        return bool(client.info(server.client_address))
    return False


def test_partitioned_server_is_reachable_after_healing() -> None:
    with Cluster() as cluster, cluster.client(timeout=TIMEOUT_S) as client:
        client.kv_put("a", "1")
        cluster.servers[0].partition()
        client.timeout = 1
        with pytest.raises((TimedOutError, NoLeaderError)):
            client.kv_get("a")
        cluster.servers[0].reconnect()
        client.timeout = 60
        assert client.kv_get("a")


@pytest.mark.extended
def test_partition_holds_while_servers_try_other_addresses() -> None:
    with Cluster(servers=3) as cluster:
        isolated = cluster.leader()
        isolated.kill()
        isolated.partition()
        isolated.start()
        wait_for(lambda: isolated.log.count('"peer unreachable"') >= 2, "failed connections to both peers")
        wait_for(lambda: all('"peer unreachable"' in server.log for server in cluster.servers), "those of the peers")
        cluster.heal()


def test_start_failure_includes_the_servers_error() -> None:
    with pytest.raises(ProcessError, match="nonsense"), Cluster(settings={"nonsense": 1}):
        pass


def test_launcher_replaces_the_default_command(tmp_path: Path) -> None:
    process = LocalAgent(tmp_path, "h1", (0, 0))
    process.launcher = command_launcher(["echo", "launched"])
    process.start()
    assert (process.process.wait(TIMEOUT_S), process.log) == (0, "launched\n")


def test_local_checks_are_selected_by_service_name_or_id(coordd_server: Cluster) -> None:
    with coordd_server.agent() as agent:

        def coordctl(*words: str) -> str:
            command = [*program("coordctl"), "--agent", str(agent.socket), "--timeout", "60", *words]
            return subprocess.check_output(command, env=coordd_server.environment, text=True)

        coordctl("services", "register", "web", "--id", "web-1", "--ttl", "1h")
        for service, count in ("web", 1), ("web-1", 1), ("db", 0):
            assert coordctl("checks", "list", "--local", "--service", service).count("service:web-1") == count
        coordctl("services", "register", "web")  # an instance without checks, whose id is the service's name
        assert coordctl("checks", "list", "--local", "--service", "web", "--output", "json") == "[]\n"
