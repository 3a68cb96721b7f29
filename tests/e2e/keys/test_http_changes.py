"""Tests `coordctl watch --changes` over HTTP, with a token that may only read its prefix."""

import json
import os
from pathlib import Path

from tests.support.agents import AgentProcess, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.waiting import wait_for
from tests.unit.cli.support import running


def test_watch_prints_each_change_across_an_agent_restart(cluster: ServerCluster, tmp_path: Path) -> None:
    root, token, seen = tmp_path / "root.token", tmp_path / "app.token", tmp_path / "seen"
    run_coordctl(cluster, "acl", "bootstrap", "--out", root)
    run_coordctl(cluster, "--token-file", root, "operator", "history", "on")
    acl = ("--token-file", root, "acl")
    run_coordctl(cluster, *acl, "policy", "write", "app", 'key_prefix "orders/" { policy = "read" }')
    run_coordctl(cluster, *acl, "token", "create", "--policy", "app", "--out", token)

    def printed() -> list[str]:
        return [json.loads(line)["id"] for line in (tmp_path / "out").read_text().split("\n")[:-1]]

    with AgentProcess(cluster, "h1") as agent, cluster.client(token=root.read_text().strip()) as client:
        agent.configure(f'token_file = "{root}"')
        agent.start(registers=False)
        environment = {key: value for key, value in os.environ.items() if not key.startswith("COORD_")}
        environment |= {"COORD_HTTP": agent.http, "COORD_TOKEN_FILE": str(token), "XDG_CONFIG_HOME": str(tmp_path)}
        with running(environment, tmp_path, "watch", "kv", "orders/*", "--changes", "--json", "--state", str(seen)):
            wait_for(seen.exists, "the starting position")
            client.kv_put("orders/1", b"")
            wait_for(printed, "the first change")
            agent.kill()
            client.kv_put("orders/2", b"")
            client.kv_put("orders/1", b"again")
            agent.start(registers=False)
            wait_for(lambda: len(printed()) >= 3, "the changes during the restart")
        assert printed() == ["orders/1", "orders/2", "orders/1"]
