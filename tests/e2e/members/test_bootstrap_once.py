"""Tests that emptied servers create no second cluster, and no open one, if the operator follows the advice."""

import re
import shlex
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest

from coordd.client import Client
from coordd.errors import DeniedError
from coordd.messages.client import ClusterHealth, HealthRequest
from coordd.transport.security import ClusterSecret
from tests.e2e.members.recovery import recover, survivor
from tests.e2e.members.shared_secret import TOKEN, bootstrapped_ids, initial_acl, share_secret
from tests.support import fork_server
from tests.support.cluster import ServerCluster, ServerProcess, get_value, put, retry, wait_for_log
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for


def bootstrap(
    cluster: ServerCluster,
    entry: str,
    secret: ClusterSecret,
    *options: str,
    token: str = TOKEN,
    timeout: float = TIMEOUT_S,
) -> subprocess.CompletedProcess[str]:
    """Run the command against the join port of this entry of `join`."""
    target = {"COORD_SERVERS": f"{entry.partition('=')[2]}@{secret.pair.public}", "COORD_TOKEN": token}
    words = ["--timeout", str(timeout), "operator", "raft", "bootstrap", *options]
    return fork_server.run("coordctl", words, cluster.environment | target, timeout=3 * TIMEOUT_S)


def edit(server: ServerProcess, *assignments: str) -> None:
    """Set top-level settings, each given as a line of TOML."""
    keys = tuple(f"{key} =" for line in assignments for key in tomllib.loads(line))
    kept = [line for line in server.config.read_text().splitlines() if not line.startswith(keys)]
    server.config.write_text("\n".join([*assignments, *kept, ""]))


def wipe(*servers: ServerProcess) -> None:
    for server in servers:
        server.kill()
    for server in servers:
        shutil.rmtree(server.data)
        server.log_file.write_text("")


def add_by_its_log(cluster: ServerCluster, server: ServerProcess) -> None:
    pattern = r"`coordctl (operator raft add-peer [^`]*'[^']{40}')`"
    words = shlex.split(wait_for(lambda: re.findall(pattern, server.log), f"advice from {server.name}")[-1])

    def has_joined() -> bool:
        fork_server.run("coordctl", words, cluster.environment | {"COORD_TOKEN": TOKEN})
        return any(peer.voter and peer.public_key == server.public_key for peer in cluster._listed(only=server))

    wait_for(has_joined, f"{server.name} to vote")


def assert_closed(cluster: ServerCluster) -> None:
    with cluster.client() as client, pytest.raises(DeniedError):
        retry(lambda: client.kv_put("anonymous", b"1"))


def test_cluster_waits_for_the_command_and_again_after_all_disks_are_lost(tmp_path: Path) -> None:
    with ServerCluster(tmp_path) as cluster:
        names, secret = share_secret(cluster, auto_bootstrap=False, initial_acl=initial_acl(tmp_path))
        first, second, third = cluster.servers
        first.start()
        second.start()
        wait_for_log(second, "run `coordctl operator raft bootstrap`")
        assert "initial_acl.management_token_file" in bootstrap(cluster, names[1], secret, token="other").stderr
        wait_for(lambda: "from s3;" in bootstrap(cluster, names[1], secret, timeout=2).stderr, "the missing server")
        third.start()
        wait_for(lambda: bootstrap(cluster, names[2], secret).returncode == 0 or bootstrapped_ids(cluster), "success")
        assert_closed(cluster)
        assert cluster.metrics(first, TOKEN)["oldest_entry_age_s"] < 86_400, "the first entries have no time"
        assert "belongs to a cluster already" in bootstrap(cluster, names[0], secret).stderr

        (tmp_path / "management.token").unlink()
        for server in cluster.servers:
            server.kill()
        cluster.start()
        with cluster.client(token=TOKEN) as client:
            put(client, "a", b"1")

        wipe(*cluster.servers)
        initial_acl(tmp_path)
        cluster.start()
        wait_for_log(first, "run `coordctl operator raft bootstrap`")
        assert not bootstrapped_ids(cluster)


def test_placeholder_or_short_secret_refuses_the_bootstrap_but_not_a_restart(tmp_path: Path) -> None:
    """The server has the settings of docs/install.md."""
    with ServerCluster(tmp_path, 1) as cluster:
        [name], secret = share_secret(cluster, 1, auto_bootstrap=False, initial_acl=initial_acl(tmp_path))
        [server], file = cluster.servers, tmp_path / "management.token"
        file.write_text("COORD_TOKEN=\n")
        reason = f"initial_acl.management_token_file {file} holds a name without a value"
        server.start()
        assert reason in bootstrap(cluster, name, secret, token="COORD_TOKEN=").stderr
        assert reason in server.run("--check").stderr

        file.write_text("r00t-0123456789\n")
        assert "fewer than 16 characters" in bootstrap(cluster, name, secret, token="r00t-0123456789").stderr

        file.write_text(TOKEN)
        assert bootstrap(cluster, name, secret).returncode == 0
        wait_for_log(server, "event=bootstrapped")
        assert [server.log.count(text) for text in (reason, "fewer than 16", "r00t")] == [1, 1, 0]

        file.write_text("null\n")
        assert "initial_acl" not in server.run("--check").stderr
        server.kill()
        server.start()
        with cluster.client(token=TOKEN) as client:
            put(client, "a", b"1")
        assert "holds a placeholder" not in server.log


def test_automatic_bootstrap_logs_its_refusal_and_resumes_after_the_fix(tmp_path: Path) -> None:
    with ServerCluster(tmp_path, 2) as cluster:
        share_secret(cluster, 2, initial_acl=initial_acl(tmp_path))
        (tmp_path / "management.token").write_text("${TOKEN}\n")
        cluster.start()
        for server in cluster.servers:
            wait_for_log(server, "holds a placeholder")
        assert not bootstrapped_ids(cluster)
        (tmp_path / "management.token").write_text(TOKEN)
        for server in cluster.servers:
            wait_for_log(server, "event=bootstrapped")


@pytest.mark.parametrize("follows_plan", [True, False])
def test_initial_servers_join_the_survivor_of_a_grown_cluster(tmp_path: Path, follows_plan: bool) -> None:
    """All have the same file, which does not name s4. The announcements suffice if the plan's settings are skipped."""
    with ServerCluster(tmp_path, 4) as cluster:
        names, _ = share_secret(cluster)
        *initial, last = cluster.servers
        for server in cluster.servers:
            edit(server, f"join = {names[:3]}")
        cluster.start()
        add_by_its_log(cluster, last)
        with cluster.client() as client:
            put(client, "a", b"1")
        cluster.converged()
        last.kill()
        wipe(*initial)
        position = survivor(last)
        steps = recover(last, position).stdout
        assert recover(last, position, "--write", typed="test\n").returncode == 0
        last.start()
        for server in initial:
            (step,) = re.findall(rf"On {server.name}: .*start the server with an empty.*", steps)
            edit(server, "bootstrap_wait_ms = 600000", *re.findall(r"`(\w+ = [^`]+)`", step) * follows_plan)
            server.start()
        for server in initial:
            add_by_its_log(cluster, server)
        assert not any("event=bootstrapped" in server.log for server in initial)
        with cluster.client(only=initial[0]) as client:
            assert retry(lambda: get_value(client, "a")) == b"1"


def test_server_that_has_heard_of_its_cluster_bootstraps_only_by_force(tmp_path: Path) -> None:
    with ServerCluster(tmp_path, 2) as cluster:
        names, secret = share_secret(cluster, expect=1)
        first, second = cluster.servers
        cluster.start()
        add_by_its_log(cluster, second)
        wipe(first)
        edit(first, "bootstrap_wait_ms = 600000")
        first.start()
        wait_for_log(first, "learned the member list")
        second.kill()
        first.kill()
        edit(first, "bootstrap_wait_ms = 0")
        first.start()
        wait_for_log(first, "has heard of a cluster named test")
        assert "--force" in bootstrap(cluster, names[0], secret).stderr
        assert "event=bootstrapped" not in first.log
        assert bootstrap(cluster, names[0], secret, "--force").returncode == 0


@pytest.mark.parametrize("auto_bootstrap", [False, True])
def test_emptied_first_server_at_a_new_address_endangers_no_data(tmp_path: Path, auto_bootstrap: bool) -> None:
    """No member can reach it. If its settings let it bootstrap, the clusters meet once it is back at its old address."""
    with ServerCluster(tmp_path) as cluster:
        names, _ = share_secret(cluster, expect=1)
        first, *others = cluster.servers
        cluster.start()
        for server in others:
            add_by_its_log(cluster, server)
        (real,) = bootstrapped_ids(cluster)
        wipe(first)
        address = f"127.0.0.1:{own_ports(1)[0]}"
        edit(first, f'meeting_address = "{address}"', f'join = ["s1={address}"]')
        edit(first, f"auto_bootstrap = {str(auto_bootstrap).lower()}")
        first.start()
        if not auto_bootstrap:
            wait_for_log(first, "if its cluster exists, name a running member in `join`")
            assert "event=bootstrapped" not in first.log
            return
        wait_for_log(first, "event=bootstrapped")
        (second,) = bootstrapped_ids(cluster) - {real}
        for server in cluster.servers:
            server.kill()
            server.log_file.write_text("")  # a report from the moment of the bootstrap has no index yet
        edit(first, f'meeting_address = "{names[0].partition("=")[2]}"', f"join = {names}")
        for server in cluster.servers:  # without a quorum, s2 asks the second cluster's leader to admit it
            server.start()
            wait_for(lambda server=server: server is first or "two clusters" in server.log, "the clusters to meet")
        for server in cluster.servers:
            wait_for_log(server, "two clusters are named test")
            (line, *_) = re.findall(r"two clusters.*", server.log)
            # The first contact may be a reply without an index.
            ids = re.findall(r"(\w{32}) \(\d+ (?:s|min) old, index (?:\d+|unknown)\)", line)
            assert {f"cluster={each}" for each in ids} == {real, second}
            assert cluster.metrics(server)["foreign_clusters"] == 1
            assert "directory away" not in server.log
        for side in ([first], others):
            with Client([server.address for server in side], timeout=TIMEOUT_S) as client:
                health = retry(lambda: client.request(HealthRequest()))
            assert isinstance(health, ClusterHealth)
            assert any("two clusters are named test" in text for text in health.advice)
