"""A real agent refuses a new cluster without access control until a backup is restored there."""

import shutil
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from coordd.testing.links import Links
from tests.e2e.members.shared_secret import share_secret
from tests.support.agents import AgentProcess, run_coordctl
from tests.support.cluster import ServerCluster, wait_for_log
from tests.support.slow_link import delay
from tests.support.waiting import wait_for


@contextmanager
def relayed(seed: str, delay_s: float) -> Iterator[str]:
    """Yield an entry of `join` that reaches the same port with a delay in each direction."""
    host, _, port = seed.rpartition(":")
    with socket.create_server(("127.0.0.1", 0)) as listening, closing(Links()) as links:
        delay(links.add(listening, int(port)), delay_s)
        yield f"{host}:{listening.getsockname()[1]}"


@pytest.mark.parametrize("delay_s", [0, 0.6])
def test_agent_moves_to_a_new_cluster_only_after_a_restore(tmp_path: Path, delay_s: float) -> None:
    """The servers lose their keys too, so the agent reaches the new cluster only through its join port."""
    root, backup = tmp_path / "root", tmp_path / "all.snap"
    with ServerCluster(tmp_path, 1) as cluster, ExitStack() as stack, AgentProcess(cluster, "h1") as agent:
        (server,) = cluster.servers
        names, secret = share_secret(cluster, expect=1)
        lines = server.config.read_text().splitlines(keepends=True)
        server.config.write_text("".join(line for line in lines if not line.startswith("key_file")))
        direct = "--server", f"{names[0].partition('=')[2]}@{secret.pair.public}"
        first, _, rest = (config := agent.directory / "agent.toml").read_text().partition("[[servers]]")
        join = [stack.enter_context(relayed(names[0], delay_s))]
        own = f"join = {join}\ncluster_key = '{secret.pair.public}'\ntoken_file = '{root}'\n"
        config.write_text(first + own + rest[rest.index("[dns]") :])
        server.start()
        run_coordctl(cluster, *direct, "kv", "put", "a", "kept")
        run_coordctl(cluster, *direct, "acl", "bootstrap", "--out", root)
        run_coordctl(cluster, *direct, "--token-file", root, "backup", "save", backup)
        agent.start()

        server.kill()
        shutil.rmtree(server.data)
        server.start()
        wait_for_log(agent, "which has no access control")
        agent.kill()
        agent.start(registers=False)
        wait_for(lambda: agent.metrics().get("cluster_refused"), "the refusal after the restart")
        assert agent.metrics()["servers_connected"] is False

        run_coordctl(cluster, *direct, "backup", "restore", backup, "--lower-indexes")
        assert run_coordctl(cluster, "--token-file", root, "kv", "get", "a", agent=agent).strip() == "kept"
        wait_for_log(agent, "the cluster was bootstrapped again")
        assert agent.metrics()["cluster_refused"] is False
