"""The Helm chart on real servers: their rendered settings, and the scripts of its hooks."""

import hashlib
import os
import re
import runpy
import shutil
import socket
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from coordd.client import Client, request_types
from coordd.errors import DeniedError, NoLeaderError
from coordd.messages.command import AclPutPolicy
from coordd.messages.query import ListTokens
from coordd.processes.children import clean_environment, write_toml
from coordd.testing import Cluster
from coordd.testing.programs import LocalProgram
from coordd.transport.security import ClusterSecret
from coordd.types import server_name
from tests.support.agents import coordctl, run_coordctl
from tests.support.helm import CHART, render, server_settings
from tests.support.launchers import python_launcher
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for

SETUP_ACL, CHECK_UPGRADE = (
    runpy.run_path(str(CHART / "files" / name)) for name in ("setup_acl.py", "check_upgrade.py")
)
set_up = SETUP_ACL["set_up"]
NAMES = ("management", "agent", "metrics")


class Server(LocalProgram):
    command, role = "coordd", "server"


def add_tokens(directory: Path, *names: str) -> None:
    """Write the files that the chart's projected volume has for these tokens."""
    for name in names:
        (directory / name).touch(0o600)
        (directory / name).write_text(str(uuid.uuid4()))
        if name != "management":
            shutil.copy(CHART / "files" / f"{name}.json", directory)


@contextmanager
def empty_servers(directory: Path, replicas: int) -> Iterator[str]:
    """Start empty servers with the chart's file and variables, but local paths and ports. Yield `COORD_SERVERS`."""
    text = "".join(render("acl.enabled=true", "prometheus.enabled=true", f"servers.replicas={replicas}"))
    values = server_settings(text)
    variables = dict(re.findall(r'name: (COORDD_(?!AGENT)\w+), value: "(.*)"', text.replace("/tokens", str(directory))))
    secret, ports = ClusterSecret.generate(), own_ports(3 * replicas)
    raft, client, join = ([f"127.0.0.1:{port}" for port in ports[offset::3]] for offset in range(3))
    del values["secret_file"]
    values |= {"secret": secret, "join": [f"coordd-{number}={address}" for number, address in enumerate(join)]}
    values |= {"data_dir": "data", "storage": {"reserve_mib": 0}, "bootstrap_wait_ms": 0}
    launcher = python_launcher(clean_environment(directory, **variables))
    with ExitStack() as stack:
        for number in range(replicas):
            server = Server(directory / str(uuid.uuid4()), f"coordd-{number}", launcher=launcher)
            own = {"raft_address": raft[number], "client_address": client[number], "join_listen_address": join[number]}
            write_toml(server.config, values | own | {"name": server.name})
            server.start()
            stack.callback(server.kill)
        yield ",".join(f"{address}@{ClusterSecret(secret).pair.public}" for address in join)


def run_bootstrap_job(servers: str, directory: Path) -> None:
    script = [sys.executable, CHART / "files" / "bootstrap.py", directory / "bootstrapped", directory / "management"]
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = clean_environment(directory, COORD_SERVERS=servers, PATH=path)
    subprocess.run(script, env=environment, timeout=2 * TIMEOUT_S, check=True)


@contextmanager
def rendered_servers(directory: Path, replicas: int) -> Iterator[str]:
    """Yield `COORD_SERVERS` for the cluster that the chart's job has bootstrapped from `empty_servers`."""
    with empty_servers(directory, replicas) as servers:
        run_bootstrap_job(servers, directory)
        yield servers


def connect(servers: str, token_file: Path | None = None) -> Client:
    return Client(servers.split(","), token=token_file.read_text() if token_file else "", timeout=TIMEOUT_S)


@pytest.mark.needs("helm")
def test_bootstrap_job_creates_a_cluster_only_for_a_release_that_has_had_none(tmp_path: Path) -> None:
    add_tokens(tmp_path, *NAMES)
    with empty_servers(tmp_path, 3) as servers:
        (tmp_path / "bootstrapped").touch()
        run_bootstrap_job(servers, tmp_path)
        with Client(servers.split(","), timeout=3) as client, pytest.raises(NoLeaderError, match="no cluster yet"):
            client.kv_get("a")
        (tmp_path / "bootstrapped").unlink()
        run_bootstrap_job(servers, tmp_path)
        with connect(servers, tmp_path / "management") as manager:
            manager.kv_put("a", "1")
            run_bootstrap_job(servers, tmp_path)
            assert manager.kv_get("a") is not None


def test_job_is_idempotent_and_needs_the_management_token(tmp_path: Path) -> None:
    add_tokens(tmp_path, "management", "agent")
    with Cluster() as cluster:
        servers = cluster.environment["COORD_SERVERS"]
        set_up(servers, tmp_path, "allow")
        run_coordctl(cluster, "kv", "put", "a", "1")

        add_tokens(tmp_path, "metrics")
        set_up(servers, tmp_path, "deny")
        listed = run_coordctl(cluster, "--token-file", tmp_path / "management", "acl", "token", "list")
        assert [sum(f"helm-{name}" in line for line in listed.splitlines()) for name in NAMES] == [1, 1, 1]

        add_tokens(tmp_path, "management")
        with pytest.raises(DeniedError):
            set_up(servers, tmp_path, "allow")
        assert "denied" in coordctl(cluster, "kv", "put", "a", "2").stderr


@pytest.mark.parametrize("is_from_earlier_chart", [False, True])
def test_metrics_token_may_not_list_tokens(tmp_path: Path, is_from_earlier_chart: bool) -> None:
    add_tokens(tmp_path, *NAMES)
    with Cluster() as cluster:
        servers = cluster.environment["COORD_SERVERS"]
        if is_from_earlier_chart:
            with connect(servers) as client:
                client.ask(request_types.write(AclPutPolicy("helm-metrics", (tmp_path / "metrics.json").read_text())))
        set_up(servers, tmp_path, "deny")
        run_coordctl(cluster, "--token-file", tmp_path / "metrics", "operator", "autopilot", "get-config")
        with connect(servers, tmp_path / "metrics") as metrics, pytest.raises(DeniedError):
            metrics.read(ListTokens())


@pytest.mark.needs("helm")
def test_new_cluster_is_closed_without_the_job_which_then_adds_no_token(tmp_path: Path) -> None:
    add_tokens(tmp_path, *NAMES)
    with rendered_servers(tmp_path, 3) as servers, connect(servers, tmp_path / "management") as manager:
        with connect(servers) as anonymous, pytest.raises(DeniedError):
            anonymous.kv_put("a", "1")
        wait_for(lambda: manager.read(ListTokens()).value.tokens[0].details.created, "the leader to date the tokens")
        before = manager.read(ListTokens()).value.tokens
        assert {"helm-agent", "helm-metrics"} <= {token.description for token in before}
        with connect(servers, tmp_path / "agent") as agent:
            with pytest.raises(DeniedError):
                agent.kv_put("a", "1")
            (tmp_path / "agent.json").write_text('{"key_prefix": {"": "write"}}')
            set_up(servers, tmp_path, "deny")
            agent.kv_put("a", "the job has updated the initial token's policy")
        assert manager.read(ListTokens()).value.tokens == before


def test_tokens_before_an_upgrade_leave_access_control_as_it_is(tmp_path: Path) -> None:
    add_tokens(tmp_path, "management", "agent")
    with Cluster() as cluster:
        servers = cluster.environment["COORD_SERVERS"]
        set_up(servers, tmp_path, "")
        run_coordctl(cluster, "kv", "put", "a", "1")
        set_up(servers, tmp_path, "deny")
        add_tokens(tmp_path, "agent")
        set_up(servers, tmp_path, "")
        run_coordctl(cluster, "--token-file", tmp_path / "agent", "services", "list")
        assert "denied" in coordctl(cluster, "kv", "put", "a", "2").stderr


def test_replaced_token_is_revoked_once_the_agents_have_the_new_one(tmp_path: Path) -> None:
    add_tokens(tmp_path, *NAMES)
    with Cluster() as cluster:
        servers = cluster.environment["COORD_SERVERS"]
        set_up(servers, tmp_path, "deny")
        as_manager = ("--token-file", tmp_path / "management", "acl", "token")
        run_coordctl(cluster, *as_manager, "create", "--policy", "helm-agent")  # the operator's own

        def revoke(agents_token: bytes) -> list[int]:
            SETUP_ACL["revoke_replaced"](servers, tmp_path, hashlib.sha256(agents_token).hexdigest()[:8])
            with connect(servers, tmp_path / "management") as manager:
                descriptions = [token.description for token in manager.read(ListTokens()).value.tokens]
            return [descriptions.count(text) for text in ("helm-agent", "helm-metrics", "")]

        old, accessor = (tmp_path / "agent").read_bytes(), SETUP_ACL["accessor_of"](servers, tmp_path / "agent")
        run_coordctl(cluster, *as_manager, "update", accessor, "--policy", "helm-agent", "--policy", "helm-metrics")
        for invalid in (b"", (tmp_path / "metrics").read_bytes()):
            (tmp_path / "agent").write_bytes(invalid)
            with pytest.raises(SystemExit, match="the Secret for helm-agent"):
                revoke(invalid)
        add_tokens(tmp_path, "agent", "metrics")
        set_up(servers, tmp_path, "deny")
        assert revoke(old) == [2, 1, 1]
        assert revoke((tmp_path / "agent").read_bytes()) == [1, 1, 1]
        for name in NAMES:
            run_coordctl(cluster, "--token-file", tmp_path / name, "services", "list")


@pytest.mark.parametrize(
    ("voters", "unhealthy", "is_refused"),
    [
        (1, 0, False),
        (1, 1, True),
        (2, 0, False),
        (3, 0, False),
        (3, 1, True),
        (4, 1, True),
        (5, 1, False),
        (5, 2, True),
    ],
)
def test_upgrade_is_refused_with_an_unhealthy_voter_and_no_tolerance(
    voters: int, unhealthy: int, is_refused: bool
) -> None:
    names = [f"coordd-{number}" for number in range(voters)]
    assert bool(CHECK_UPGRADE["check_tolerance"](names, dict.fromkeys(names[:unhealthy], "is down"))) == is_refused


@pytest.mark.needs("helm")
def test_upgrade_check_needs_no_token(tmp_path: Path) -> None:
    add_tokens(tmp_path, *NAMES)
    pods, find_obstacle = ["coordd-0", "coordd-1", "coordd-2"], CHECK_UPGRADE["find_obstacle"]
    with rendered_servers(tmp_path, 3) as servers, connect(servers) as anonymous:
        with pytest.raises(DeniedError):
            anonymous.kv_put("a", "1")
        assert find_obstacle(anonymous, pods, lambda _: "") == ""
        assert "coordd-2 has no pod" in find_obstacle(anonymous, pods[:2], lambda _: "")
        assert find_obstacle(anonymous, [*pods, "coordd-3"], lambda pod: "waits" * (pod not in pods)) == ""
        (closed,) = own_ports(1)
        down = find_obstacle(
            anonymous, pods, lambda pod: CHECK_UPGRADE["probe"]("127.0.0.1", closed) * (pod == pods[0])
        )
        assert down.startswith("2 of 3 voters are healthy, and a quorum is 2: coordd-0 does not respond")


@pytest.mark.parametrize(
    ("full", "short", "expected"),
    [
        (socket.EAI_NONAME, socket.EAI_AGAIN, True),
        (socket.EAI_AGAIN, socket.EAI_AGAIN, False),
        (socket.EAI_NONAME, 0, False),
        (0, 0, False),
    ],
)
def test_upgrade_check_passes_without_pods_but_not_without_dns(
    full: int, short: int, expected: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def resolve(name: str, _port: None) -> None:
        if error := {"coordd.default.svc.cluster.local.": full, "coordd": short}[name]:
            raise socket.gaierror(error, "")

    monkeypatch.setattr("socket.getaddrinfo", resolve)
    assert CHECK_UPGRADE["has_no_pods"]("coordd.default.svc.cluster.local") == expected


def test_upgrade_is_refused_while_a_server_waits_for_a_cluster_without_tolerance() -> None:
    with Cluster() as cluster, connect(cluster.environment["COORD_SERVERS"]) as client:
        (voter,) = (server_name(server.id) for server in client.servers().servers)
        for problem, is_refused in (("is not ready", True), (CHECK_UPGRADE["NO_ADDRESS"], False)):
            problems = {voter: "", "new": problem}
            assert bool(CHECK_UPGRADE["find_obstacle"](client, list(problems), problems.get)) == is_refused
            assert CHECK_UPGRADE["find_obstacle"](client, list(problems), problems.get, 2)  # its pod is Pending


def test_token_of_disabled_backups_is_revoked(tmp_path: Path) -> None:
    add_tokens(tmp_path, *NAMES, "backup")
    with Cluster() as cluster:
        servers = cluster.environment["COORD_SERVERS"]
        set_up(servers, tmp_path, "deny")
        for is_enabled in (True, False):
            if not is_enabled:
                (tmp_path / "backup.json").unlink()
            SETUP_ACL["revoke_replaced"](servers, tmp_path, "")
            done = coordctl(cluster, "--token-file", str(tmp_path / "backup"), "acl", "token", "list")
            assert (done.returncode == 0) == is_enabled
