"""Enrolment with a join token, and revocation of tokens, in real processes."""

import concurrent.futures
import http.client
import json
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from coordd.access.builtin import JOIN
from coordd.access.host_proofs import mark_of, proofs_of_host
from coordd.client import Client
from coordd.errors import CoorddError, DeniedError
from coordd.messages import levels
from coordd.messages.acl import AclSetToken
from coordd.messages.client import View
from coordd.messages.command import AclDeleteToken, AclPutPolicy, AclPutToken, ServiceDefinition
from coordd.messages.local import RegisterService
from coordd.messages.query import KvGet, KvList, ListNodes
from tests.support.ports import own_ports
from tests.support.waiting import wait_for
from tests.unit.agent.support.cluster import secret_hash
from tests.unit.agent.support.processes import HOST, ServerProcess, bootstrap_acls, new_agent

pytestmark = pytest.mark.processes


def nodes(client: Client) -> set[str]:
    result = client.read(ListNodes()).value
    return {info.node for info in result.nodes}


def test_join_token_enrols_only_one_agent(tmp_path: Path, server: ServerProcess) -> None:
    join, management = tmp_path / "join", tmp_path / "management"
    line = f'join_token_file = "{join}"'
    first, second = new_agent(tmp_path, "h1", server, line), new_agent(tmp_path, "h2", server, line)
    with server.serving():
        root = bootstrap_acls(server)
        management.touch(0o600)
        management.write_text(root)
        option = ["--server", server.address, "--token-file", str(management)]
        command = [sys.executable, "-m", "coordd_cli.main", *option]
        subprocess.run([*command, "acl", "join-token", "--out", str(join)], check=True, timeout=60)
        with server.client(root) as client:
            with first.running():
                first.ask(RegisterService(ServiceDefinition("web", "web", port=80), ()))
                wait_for(lambda: first.metrics()["unsynced"] == 0 and "h1" in nodes(client))
                assert not [entry for entry in first.lines() if "denied" in str(entry["event"])]
            with second.running():
                wait_for(lambda: any("no token yet" in str(entry["event"]) for entry in second.lines()))
                assert "h2" not in nodes(client)
            join.unlink()
            with first.running():
                first.ask(RegisterService(ServiceDefinition("late", "late", port=81), ()))
                wait_for(lambda: first.metrics()["unsynced"] == 0)
    kept = tmp_path / "h1" / "data" / "token"
    assert kept.stat().st_mode & 0o77 == 0
    assert kept.read_text().strip() not in json.dumps(first.lines())


NO_HEARTBEATS = (
    "from coordd_agent.catalog.heartbeats import Heartbeats; Heartbeats.run = lambda self: self._wanted.wait()"
)


@pytest.mark.parametrize("first", ["", NO_HEARTBEATS], ids=["as usual", "killed before its first heartbeat"])
def test_agent_enrols_again_after_losing_its_data_dir(tmp_path: Path, server: ServerProcess, first: str) -> None:
    join, settings = tmp_path / "join", server.directory / "server.toml"
    agent = new_agent(tmp_path, "h1", server, f'join_token_file = "{join}"')
    agent.first = first
    timeout = settings.read_text() + "[clients]\nheartbeat_interval_ms = 100\nheartbeat_timeout_ms = "
    settings.write_text(f"{timeout}600000")
    with server.serving() as process:
        root = bootstrap_acls(server)
        with server.client(root) as client:
            client.write(AclSetToken("join", secret_hash("secret-of-join"), method=JOIN))
            join.touch(0o600)
            join.write_text("secret-of-join")
            with agent.running():
                wait_for(lambda: "h1" in nodes(client))
                wait_for(lambda: agent.metrics()["unsynced"] == 0)
            shutil.rmtree(tmp_path / "h1" / "data")
            agent.first = ""
            with agent.running():
                wait_for(lambda: "just stopped" in str(agent.metrics()["problem"]))
                settings.write_text(f"{timeout}1000")
                process.send_signal(signal.SIGHUP)
                wait_for(lambda: (agent.metrics()["token"], agent.metrics()["unsynced"]) == ("valid", 0))
                assert agent.metrics()["problem"] == ""


def test_existing_agent_enrols_after_acls_are_enabled(tmp_path: Path, server: ServerProcess) -> None:
    join = tmp_path / "join"
    agent = new_agent(tmp_path, "h1", server)
    with server.serving():
        with server.client() as client:  # hosts present proofs from feature level 9 on
            wait_for(lambda: client.info(server.client_address).figures["feature_level"] == levels.SUPPORTED)
        with agent.running():
            wait_for(lambda: agent.metrics()["unsynced"] == 0)
            root = bootstrap_acls(server)
        with server.client(root) as client:
            client.write(AclSetToken("join", secret_hash("secret-of-join"), method=JOIN))
        join.touch(0o600)
        join.write_text("secret-of-join")
        agent.config.write_text(f'join_token_file = "{join}"\n{agent.config.read_text()}')
        with agent.running():
            wait_for(lambda: (agent.metrics()["token"], agent.metrics()["unsynced"]) == ("valid", 0))


def test_host_proof_needs_and_hides_a_real_machine_id(tmp_path: Path) -> None:
    machine, empty = tmp_path / "machine-id", tmp_path / "empty"
    machine.write_text("3d1219c7c4c5404aaa1f6d2a48adfda4\n")
    empty.write_text("uninitialized\n")
    (proof,) = proofs_of_host((machine, empty, tmp_path / "missing"))
    assert "3d1219" not in proof
    assert mark_of(proof) != proof
    machine.write_text("0" * 32)
    assert proofs_of_host((machine,)) == ()


# --- revocation ---


SECRET = "the-secret-that-goes"
RULES = '{"key_prefix": {"": "write"}, "service_prefix": {"": "write"}, "node_prefix": {"": "read"}}'
KEPT_FOR_AN_HOUR = "import coordd_agent.access.authorizers as authorizers; authorizers.CACHE_TTL_S = 3600.0"
"""Cached permissions do not expire during the test, so only a notification can revoke them."""


def get(port: int, path: str, method: str = "GET") -> int:
    connection = http.client.HTTPConnection(HOST, port, timeout=60)
    try:
        connection.request(method, path, headers={"X-Consul-Token": SECRET})
        return connection.getresponse().status
    finally:
        connection.close()


def test_revoked_token_stops_working_everywhere(tmp_path: Path, server: ServerProcess) -> None:
    port = own_ports(1)[0]
    agent = new_agent(tmp_path, "h1", server)
    agent.first = KEPT_FOR_AN_HOUR
    agent.config.write_text(agent.config.read_text().replace('address = ""', f'address = "{HOST}:{port}"'))
    with server.serving(), agent.running(), concurrent.futures.ThreadPoolExecutor() as pool:
        root = bootstrap_acls(server)
        with (
            server.client(root) as management,
            server.client(SECRET) as own,
            Client(agent=f"ipc://{agent.socket}", token=SECRET, timeout=60) as through_agent,
        ):
            management.write(AclPutPolicy("most", RULES))
            management.write(AclPutToken("goes", secret_hash(SECRET), ("most",)))
            own.kv_put("a", b"1")
            wait_for(lambda: get(port, "/v1/agent/services") == 200)
            wait_for(lambda: get(port, "/v1/kv/a") == 200)
            seen: list[View | CoorddError] = []
            subscribed = own.subscribe(KvList(""), seen.append)
            wait_for(lambda: bool(seen))
            index = own.read(KvGet("a")).index
            waiting = pool.submit(get, port, f"/v1/kv/a?index={index}&wait=10m")
            time.sleep(0.2)  # let the read block; otherwise it would be denied at once

            management.write(AclDeleteToken("goes"))
            wait_for(lambda: get(port, "/v1/agent/services") == 403)
            wait_for(lambda: get(port, "/v1/kv/a") == 403)
            wait_for(lambda: isinstance(seen[-1], DeniedError))
            for client in (own, through_agent):
                try:
                    client.kv_put("a", b"2")
                except DeniedError:
                    continue
                raise AssertionError("a deleted token wrote")
            assert waiting.result(60) == 403
            subscribed.close()
