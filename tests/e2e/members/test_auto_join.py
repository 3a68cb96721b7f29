"""Tests that servers with empty disks rejoin automatically if `admit` is enabled."""

import re
import shutil
from pathlib import Path
from unittest.mock import ANY

import pytest

from coordd.messages.autopilot import Autopilot, AutopilotInfo, GetAutopilot, SetAutopilot
from coordd.messages.client import TransferRequest
from coordd.transport.security import ClusterSecret
from tests.e2e.members.shared_secret import all_know_a_leader, share_secret
from tests.support.cluster import ServerCluster, ServerProcess, wait_for_log
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for, wait_until_ready
from tests.support.writers import Writers, violations


def bootstrap(cluster: ServerCluster, *, admit: bool) -> None:
    """Bootstrap with `admit` in the files, from which the first leader copies it."""
    share_secret(cluster)
    for server in cluster.servers:
        server.config.write_text(f"admit = {str(admit).lower()}\n{server.config.read_text()}")
    cluster.start()
    wait_for(lambda: all_know_a_leader(cluster), "all servers to know a leader")
    with cluster.client() as client:
        wait_for(
            lambda: client.read(GetAutopilot()).value == AutopilotInfo(Autopilot(), ANY, ANY, admit), "the setting"
        )


def restart_empty(server: ServerProcess) -> None:
    """Restart the server with only its key pair."""
    if server.running:
        server.kill()
    shutil.rmtree(server.data)
    server.start()


def wait_for_new_incarnation(cluster: ServerCluster, server: ServerProcess, old_id: str) -> None:
    def has_replaced() -> bool:
        member = cluster.members().get(server.name)
        return member is not None and member.voter and member.id != old_id

    wait_for(has_replaced, "the new incarnation to vote in place of the old one", timeout_s=3 * TIMEOUT_S)


def test_server_with_an_empty_disk_rejoins_and_nothing_is_lost(tmp_path: Path) -> None:
    with ServerCluster(tmp_path) as cluster:
        bootstrap(cluster, admit=True)
        writers = Writers(cluster.seeds, each=1)
        writers.start()
        lost = cluster.leader()
        before = cluster.members()[lost.name].id
        restart_empty(lost)

        wait_for_new_incarnation(cluster, lost, before)
        next(server for server in cluster.followers() if server is not lost).kill()  # the quorum now needs the new disk
        records = writers.finish()
        assert sum(len(record.acknowledged) for record in records.values()) > 0
        assert not violations(records, cluster.read_all())


def test_server_with_a_new_name_becomes_a_standby(tmp_path: Path) -> None:
    with ServerCluster(tmp_path, 4) as cluster:
        share_secret(cluster)
        late = cluster.servers.pop()
        for server in cluster.servers:
            server.config.write_text(f"admit = true\n{server.config.read_text()}")
        cluster.start()
        wait_for(lambda: all_know_a_leader(cluster), "all servers to know a leader")
        late.start()
        cluster.servers.append(late)
        wait_for(lambda: late.name in cluster.members(), "the new server to be a member")
        assert not cluster.members()[late.name].voter


def test_earlier_incarnation_learns_that_it_was_removed(tmp_path: Path) -> None:
    """The old disk returns on another host."""
    with ServerCluster(tmp_path) as cluster:
        bootstrap(cluster, admit=True)
        lost = cluster.followers()[0]
        before = cluster.members()[lost.name].id
        lost.kill()
        raft_port, client_port, meeting_port = cluster.new_ports(3)
        old = ServerProcess(tmp_path / "elsewhere", lost.name, raft_port, client_port)
        shutil.copytree(lost.data, old.data)
        shutil.copy(lost.directory / "key", old.directory / "key")
        restart_empty(lost)

        wait_for_new_incarnation(cluster, lost, before)
        text = lost.config.read_text().replace(str(lost.directory), str(old.directory))
        text = text.replace(lost.raft_address, old.raft_address).replace(lost.client_address, old.client_address)
        old.config.write_text(re.sub('meeting_address = ".*"', f'meeting_address = "127.0.0.1:{meeting_port}"', text))
        cluster.servers.append(old)
        old.start()
        wait_for_log(old, "was removed from this cluster")


def test_rejoin_without_admit_is_refused_with_the_add_peer_command(tmp_path: Path) -> None:
    with ServerCluster(tmp_path) as cluster:
        bootstrap(cluster, admit=False)
        lost = cluster.followers()[0]
        restart_empty(lost)
        others = [server for server in cluster.servers if server is not lost]
        for text in ("Admit is off", f"add-peer {lost.name} --replaces {lost.name} --raft {lost.raft_address}"):
            # The leader may change on a busy machine.
            wait_for(lambda text=text: any(text in server.log for server in others), f"the leader to log {text!r}")
        wait_for_log(lost, "Admit is off")


def test_loss_of_most_disks_advises_recovery(tmp_path: Path) -> None:
    with ServerCluster(tmp_path) as cluster:
        bootstrap(cluster, admit=True)
        left, *lost = cluster.servers
        for server in lost:
            server.kill()
        for server in lost:
            restart_empty(server)
        for server in [left, *lost]:
            wait_for_log(server, f"`coordctl operator recover` on {left.name}")


@pytest.mark.parametrize("same_port", [True, False])
def test_leader_that_join_does_not_list_admits_or_is_reported_unreachable(tmp_path: Path, same_port: bool) -> None:
    """All five servers share one configuration, whose `join` list names only the first three."""
    # A listed server that wins an election on a busy machine would admit the fifth.
    with ServerCluster(tmp_path, 5, "[raft]\nelection_ms = 3000") as cluster:
        *initial, later, newest = cluster.servers
        port, other_port = own_ports(2)
        hosts = {server.name: f"127.0.0.{number}" for number, server in enumerate([later, newest, *initial], start=1)}
        secret = tmp_path / "secret"
        secret.write_text(ClusterSecret.generate())
        join = [f"{server.name}={hosts[server.name]}:{port}" for server in initial]
        shared = {"secret_file": secret, "expect": 3, "join": join} | cluster.settings
        for server in cluster.servers:
            server.configure("test", shared | {"join_listen_address": f"{hosts[server.name]}:{port}"})
        if not same_port:
            later.configure("test", shared | {"join_listen_address": f"127.0.0.1:{other_port}"})
        cluster.servers[:] = initial
        cluster.start()
        wait_until_ready(lambda: [cluster.info(server) or {} for server in initial])
        later.start()
        cluster.servers.append(later)
        cluster.operate(later.add_request())
        wait_for(lambda: cluster.is_voter(later), "the fourth server to vote")
        with cluster.client() as client:
            client.write(SetAutopilot(Autopilot(), admit=True))
        cluster.operate(TransferRequest(later.name))
        wait_for(lambda: cluster.leader() is later, "the fourth server to lead")
        newest.start()
        cluster.servers.append(newest)
        if same_port:
            wait_for(lambda: newest.name in cluster.members(), "the fifth server to be a member")
        else:
            wait_for_log(newest, f"can't reach the leader {later.name}")
