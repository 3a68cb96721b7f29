"""Two of three disks are gone: an operator gets the cluster back from the third, as `coordctl operator recover` says."""

import re
import shlex
import shutil
import subprocess
from pathlib import Path

from coordd.client import Client
from coordd.errors import ConflictError
from coordd.messages.client import AddServerRequest
from tests.e2e.cluster import FOR_NOW, ServerCluster, ServerProcess
from tests.e2e.members.test_servers import is_voter, put
from tests.support import fork_server
from tests.support.waiting import TIMEOUT_S, wait_for


def recover(server: ServerProcess, *arguments: str, typed: str = "") -> subprocess.CompletedProcess[str]:
    words = ["operator", "recover", "--config", str(server.config), *arguments]
    return fork_server.run("coordctl", words, stdin=typed.encode(), timeout=3 * TIMEOUT_S)


def survivor(server: ServerProcess) -> str:
    shown = recover(server)
    found = re.search(r"^survivor +(\S+)$", shown.stdout, re.MULTILINE)
    assert found, shown
    return found[1]


def content(server: ServerProcess) -> dict[str, bytes]:
    """But for the index of a WAL, which every reader makes anew."""
    files = [path for path in sorted(server.data.rglob("*")) if path.is_file() and not path.name.endswith("-shm")]
    return {str(path): path.read_bytes() for path in files}


def test_a_cluster_comes_back_from_one_disk_of_three(cluster: ServerCluster, tmp_path: Path) -> None:
    left, lost, away = cluster.servers
    with cluster.client() as client:
        put(client, "before", b"1")
    cluster.converged()
    assert "in use by another process" in recover(left).stderr
    for server in cluster.servers:
        server.kill()
    shutil.move(away.data, tmp_path / "old disk")
    shutil.rmtree(lost.data)

    before = content(left)
    word = survivor(left)
    planned = recover(left, word)
    assert planned.returncode == 0, planned
    assert f"{left.name} is the newest. Lost: {lost.name}, {away.name}." in planned.stdout
    assert f"On {left.name}: coordctl operator recover --config {left.config} {word} --write" in planned.stdout
    refused = recover(left, word, "--write", typed="yes\n")
    assert refused.returncode == 2, refused
    assert content(left) == before, "nothing is written without a clear yes"
    done = recover(left, word, "--write", typed="test\n")
    assert done.returncode == 0, done
    assert (left.data / "before-recovery" / "raft.db").read_bytes() == before[str(left.data / "raft.db")]

    left.start()
    with cluster.client(only=left) as client:
        wait_for(lambda: cluster.info(left) and cluster.leader() is left, "the survivor to lead")
        pair = client.kv_get("before")
        assert pair is not None
        assert pair.value == b"1"
        put(client, "after", b"2")

    shutil.move(tmp_path / "old disk", away.data)
    away.start()
    asked = [line for line in planned.stdout.splitlines() if "add-peer" in line]
    again, first = (addition(line) for name in (away.name, lost.name) for line in asked if f"add-peer {name} " in line)
    with cluster.client(only=left) as client:
        # Its old history must not come back. It may take its time to say hello.
        wait_for(lambda: "an earlier bootstrap" in refusal(client, again), "the reason")
    away.kill()
    shutil.rmtree(away.data)
    for server, request in ((lost, first), (away, again)):
        server.start()
        cluster.operate(request)
        wait_for(lambda server=server: is_voter(cluster, server), f"{server.name} to vote")  # type: ignore[misc]
    cluster.converged()  # the end of the joint configuration too
    left.kill()
    with cluster.client() as client:
        put(client, "by the others", b"3")
        assert {pair.key for pair in client.kv_list()} == {"before", "after", "by the others"}


def addition(line: str) -> AddServerRequest:
    """As coordctl would ask."""
    words = shlex.split(line[line.index("add-peer") :])
    given = dict(zip(words[2::2], words[3::2], strict=True))
    return AddServerRequest(words[1], given["--raft"], given["--client"], given["--public-key"])


def refusal(client: Client, request: AddServerRequest) -> str:
    try:
        client.request(request, timeout=20.0)
    except ConflictError as error:
        return error.text
    except FOR_NOW:
        return ""
    raise AssertionError(f"{request.name} was added")
