"""Tests `coordctl operator recover` after two of three disks are lost."""

import re
import shlex
import shutil
import tomllib
from concurrent.futures import ThreadPoolExecutor, wait
from urllib.request import urlopen

import pytest

from coordd.client import Client
from coordd.errors import CompactedError, ConflictError
from coordd.messages.client import AddServerRequest
from coordd.messages.command import KvPut
from coordd.messages.keyspace import ListKvEvents, SetHistory
from coordd.messages.query import KvGet, KvList
from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.manual.hosts import ServerHost
from tests.e2e.manual.steps import change_members, logged_add_peer, wait_for_voter
from tests.e2e.members.recovery import recover, survivor
from tests.support.agents import AgentProcess
from tests.support.cluster import TRANSIENT_ERRORS, ServerCluster, ServerProcess, get_value, put, retry, wait_for_log
from tests.support.waiting import TIMEOUT_S, wait_for

SWITCHED = "the cluster was bootstrapped again: switching"


def content(server: ServerProcess) -> dict[str, bytes]:
    """Return the server's files, except WAL indexes, which every reader rebuilds."""
    files = [path for path in sorted(server.data.rglob("*")) if path.is_file() and not path.name.endswith("-shm")]
    return {str(path): path.read_bytes() for path in files}


@pytest.mark.gate
def test_cluster_is_recovered_from_one_of_three_disks(manual: ManualCluster) -> None:
    lost, away, left = manual.servers
    with manual.client() as client:
        put(client, "before", b"1")
    manual.converged()
    assert "in use by another process" in recover(left).stderr
    for server in manual.servers:
        server.kill()
    shutil.rmtree(lost.data)

    before = content(left)
    survivor_id = survivor(left)
    planned = recover(left, survivor_id)
    assert planned.returncode == 0, planned
    assert f"{left.name} is the newest. Lost: {lost.name}, {away.name}." in planned.stdout
    assert f"On {left.name}: coordctl operator recover --config {left.config} {survivor_id} --write" in planned.stdout
    refused = recover(left, survivor_id, "--write", typed="yes\n")
    assert refused.returncode == 2, refused
    assert content(left) == before, "nothing is written without a clear yes"
    done = recover(left, survivor_id, "--write", typed="prod\n")
    assert done.returncode == 0, done
    assert (left.data / "before-recovery" / "raft.db").read_bytes() == before[str(left.data / "raft.db")]

    def rejoin(server: ServerHost) -> None:
        (step,) = re.findall(rf"On {server.name}: .*start the server with an empty.*", planned.stdout)
        server.edit(**tomllib.loads("\n".join(re.findall(r"`(\w+ = [^`]+)`", step))))
        server.start()
        change_members(manual, logged_add_peer(server))
        wait_for_voter(manual, server)

    left.start()
    with manual.client(only=left) as client:
        assert retry(lambda: get_value(client, "before")) == b"1"
        put(client, "after", b"2")
    rejoin(lost)

    # "Two clusters have the same name": a lost server boots with its old disk.
    away.start()
    manual.export_servers(left)
    pattern = r"two clusters are named prod.* server (\S+) belongs to"
    assert wait_for(lambda: re.findall(pattern, manual.run("coordctl operator autopilot").stdout), "the report") == [
        away.name
    ]
    manual.shell("systemctl stop coordd", away)
    away.data.rename(away.directory / "old disk")
    rejoin(away)
    manual.converged()  # includes leaving the joint configuration
    left.kill()
    with manual.client() as client:
        put(client, "by the others", b"3")
        assert {pair.key for pair in client.kv_list()} == {"before", "after", "by the others"}
    manual.assert_works()


@pytest.mark.parametrize("remedy", ["a server returns", "only the survivor is configured"])
def test_agent_switches_to_the_recovered_cluster(cluster: ServerCluster, remedy: str) -> None:
    """The servers have static keys, so the plan has complete `add-peer` commands."""
    left, lost, _ = cluster.servers
    with AgentProcess(cluster, "h1") as agent:
        agent.start()
        agent.stop()  # it saves the cluster id
        for server in cluster.servers:
            server.kill()
        plan = recover(left, survivor(left)).stdout
        assert recover(left, survivor(left), "--write", typed="test\n").returncode == 0
        left.start()
        agent.start(registers=False)
        wait_for_log(agent, "configure only the other cluster's servers and restart")
        assert SWITCHED not in agent.log

        if remedy == "a server returns":
            (request,) = (parse_add_peer(line) for line in plan.splitlines() if f"add-peer {lost.name} " in line)
            lost.start()
            with cluster.client(only=left) as client:
                # The old disk must be refused, but its hello may take a while.
                wait_for(lambda: "an earlier bootstrap" in refusal(client, request), "the reason")
            wait_for_log(agent, f"has replaced the cluster, stop {lost.client_address}")
            lost.kill()
            shutil.rmtree(lost.data)
            lost.start()
            cluster.operate(request)
        else:
            cluster.servers[:] = [left]
            agent.stop()
            agent.configure()
            agent.start()
        wait_for_log(agent, SWITCHED)


def test_readers_of_lost_writes_must_read_again(cluster: ServerCluster) -> None:
    left, *others = cluster.servers
    with cluster.client() as client:
        client.write(SetHistory())
        kept = client.write(KvPut("a", b"kept")).index
        cluster.converged()
        left.kill()
        lost = max(client.write(KvPut("a", b"lost")).index for _ in range(3))
    for server in others:
        server.kill()
    assert recover(left, survivor(left), "--write", typed="test\n").returncode == 0
    left.start()
    cluster.servers[:] = [left]
    with cluster.client() as client, ThreadPoolExecutor() as pool, AgentProcess(cluster, "h1") as agent:
        agent.start()
        for end in (None, "b"):
            with pytest.raises(CompactedError):
                client.read(ListKvEvents("a", end, lost))
        assert client.read(KvList("a")).index > lost

        def over_http(index: int) -> int:
            with urlopen(f"http://127.0.0.1:{agent.http_port}/v1/kv/a?index={index}", timeout=TIMEOUT_S) as response:
                return int(response.headers["X-Consul-Index"])

        def at_server(index: int) -> int:
            return client.read(KvGet("a"), index=index, wait=2 * TIMEOUT_S).index

        for read in (over_http, at_server):
            assert read(0) == pool.submit(read, lost).result(TIMEOUT_S) == kept
        blocked = [pool.submit(read, kept) for read in (over_http, at_server)]
        assert not wait(blocked, timeout=0.3).done
        written = client.write(KvPut("a", b"new")).index
        assert [query.result() for query in blocked] == [written, written]


def parse_add_peer(line: str) -> AddServerRequest:
    words = shlex.split(line[line.index("add-peer") :])
    options = dict(zip(words[2::2], words[3::2], strict=True))
    return AddServerRequest(words[1], options["--raft"], options["--client"], options["--public-key"])


def refusal(client: Client, request: AddServerRequest) -> str:
    try:
        client.request(request, timeout=20.0)
    except ConflictError as error:
        return error.text
    except TRANSIENT_ERRORS:
        return ""
    raise AssertionError(f"{request.name} was added")
