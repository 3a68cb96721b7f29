"""A policy of 10,000 rules with real servers, agents and `coordctl`."""

import base64
import http.client
import json
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from coordd.errors import DeniedError
from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken
from tests.support.agents import AgentProcess, coordctl, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.group_cluster import GroupCluster
from tests.support.policies import hcl_policy, native_policy, prefix
from tests.support.state.harness import hashed
from tests.support.waiting import TIMEOUT_S, wait_for

ALLOWED, HIDDEN = prefix(9_999) + "a", prefix(10_000) + "a"


def ask(agent: AgentProcess, token: str, method: str, path: str, body: object = None) -> tuple[int, Any]:
    connection = http.client.HTTPConnection(urlsplit(agent.http).netloc or agent.http, timeout=2 * TIMEOUT_S)
    try:
        connection.request(method, path, None if body is None else json.dumps(body), {"X-Consul-Token": token})
        response = connection.getresponse()
        content = response.read().decode()
        return response.status, json.loads(content) if response.status == 200 else content
    finally:
        connection.close()


def start_with_acls(cluster: ServerCluster, agent: AgentProcess) -> None:
    """Let the agent register without a token, so that it retries writes if the leader changes."""
    with cluster.client(token="root") as client:
        client.write(AclBootstrap("root", hashed("root")))
        client.write(AclPutPolicy("agents", '{"node_prefix": {"": "write"}, "agent_prefix": {"": "read"}}'))
        client.write(AclPutToken("anonymous", b"", ("agents",)))
    agent.start()


def test_policy_written_over_http_restricts_a_token(cluster: ServerCluster, tmp_path: Path) -> None:
    with AgentProcess(cluster, "a1") as agent:
        start_with_acls(cluster, agent)
        text = hcl_policy() + 'agent "a1" { policy = "read" }'
        status, policy = ask(agent, "root", "PUT", "/v1/acl/policy", {"Name": "large", "Rules": text})
        assert (status, policy["Rules"] == text) == (200, True)
        _, token = ask(agent, "root", "PUT", "/v1/acl/token", {"Policies": [{"Name": "large"}]})
        secret = token["SecretID"]
        assert ask(agent, "root", "PUT", f"/v1/kv/{HIDDEN}", 1) == (200, True)

        assert ask(agent, secret, "PUT", f"/v1/kv/{ALLOWED}", 1) == (200, True)
        assert [ask(agent, secret, method, f"/v1/kv/{HIDDEN}")[0] for method in ("GET", "PUT")] == [403, 403]
        for path in ("/v1/kv/teams/?recurse", "/v1/kv/teams/?recurse&index=1&wait=10s"):
            assert [pair["Key"] for pair in ask(agent, secret, "GET", path)[1]] == [ALLOWED]
        write = {"KV": {"Verb": "set", "Key": ALLOWED, "Value": base64.b64encode(b"2").decode()}}
        steps = [write, {"KV": {"Verb": "get-tree", "Key": "teams/"}}]
        for _ in range(5):  # an election loses the results of a transaction with a filtered read
            status, done = ask(agent, secret, "PUT", "/v1/txn", steps)
            if status != 500:
                break
        assert status == 200, done
        assert [result["KV"]["Key"] for result in done["Results"]] == [ALLOWED, ALLOWED]
        wait_for(lambda: ask(agent, secret, "GET", "/v1/agent/self")[0] == 200, "the agent to accept the token")

        (token_file := tmp_path / "root.token").touch(0o600)
        token_file.write_text("root")
        root = ("--token-file", str(token_file))
        explain = (*root, "acl", "why", token["AccessorID"], f"key:{ALLOWED}", "write")
        assert "by policy large" in run_coordctl(cluster, *explain)
        run_coordctl(cluster, *root, "backup", "save", tmp_path / "backup")
        (file := tmp_path / "policy.hcl").write_text(hcl_policy(9_999))
        assert "loses" in run_coordctl(cluster, *root, "acl", "policy", "write", "large", f"@{file}", "--dry-run")
        run_coordctl(cluster, *root, "acl", "policy", "write", "large", f"@{file}")
        assert coordctl(cluster, *explain).returncode == 4
        wait_for(lambda: ask(agent, secret, "GET", "/v1/agent/self")[0] == 403, "the agent to see the change")
        run_coordctl(cluster, *root, "backup", "restore", tmp_path / "backup")
        assert ask(agent, secret, "PUT", f"/v1/kv/{ALLOWED}", 3) == (200, True)
        cluster.converged("root")


@pytest.mark.extended
def test_raft_group_enforces_a_large_policy(tmp_path: Path) -> None:
    with GroupCluster(tmp_path, 1) as cluster:
        cluster.bootstrap()
        run_coordctl(cluster, "group", "add", "teams")
        run_coordctl(cluster, "group", "move", "teams/", "--to", "teams")
        with cluster.client(token="root") as root:
            root.write(AclBootstrap("root", hashed("root")))
            root.write(AclPutPolicy("large", native_policy()))
            root.write(AclPutToken("app", hashed("app"), ("large",)))
            root.kv_put(HIDDEN, "1")
        with cluster.client(token="app") as app:
            app.kv_put(ALLOWED, "1")
            with pytest.raises(DeniedError):  # a denial resolves the token again
                app.kv_get(HIDDEN)
            for listed in ("teams/", ""):
                assert [pair.key for pair in app.kv_list(listed)] == [ALLOWED]
