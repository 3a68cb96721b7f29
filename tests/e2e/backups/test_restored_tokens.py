"""Tests an agent whose token was created after the backup that is restored."""

from pathlib import Path

import pytest

from tests.support.agents import AgentProcess, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.waiting import wait_for


@pytest.mark.parametrize("way", ["its join token is in the state", "another join token", "another token"])
def test_agent_that_joined_after_the_backup_rejoins(tmp_path: Path, way: str) -> None:
    with ServerCluster(tmp_path / "cluster", count=1) as cluster:
        cluster.bootstrap()
        root, file, saved = tmp_path / "root", tmp_path / "token", tmp_path / "a.snap"
        by_join = way != "another token"

        def run(*arguments: str) -> str:
            return run_coordctl(cluster, *(["--token-file", str(root)] if root.exists() else []), *arguments)

        def make_token() -> None:
            file.unlink(missing_ok=True)
            run(
                *("acl", "join-token") if by_join else ("acl", "token", "create", "--policy", "host"),
                "--out",
                str(file),
            )

        run("acl", "bootstrap", "--out", str(root))
        run("acl", "policy", "put", "host", '{"node_prefix": {"": "write"}, "service_prefix": {"": "write"}}')
        if way == "its join token is in the state":
            make_token()
            run("backup", "save", str(saved))
        else:
            run("backup", "save", str(saved))
            make_token()
        agent = AgentProcess(cluster, "h1")

        def is_registered() -> bool:
            with cluster.client(token=root.read_text().strip()) as client:
                return bool(client.instances("web"))

        agent.configure(f'{"join_" if by_join else ""}token_file = "{file}"')
        with agent:
            agent.start()
            agent.register("web")
            wait_for(is_registered, "the service")
            run("backup", "restore", str(saved))
            if way != "its join token is in the state":
                wait_for(lambda: agent.metrics().get("token") == "denied", "the agent to be refused")
                agent.reload()
                wait_for(lambda: any(f"to {file}" in event for event in agent.events("warning")), "advice in the log")
                make_token()
                if not by_join:
                    agent.reload()
            wait_for(is_registered, "the service to be back")
            wait_for(lambda: agent.metrics().get("token") == "valid", "a valid token")
