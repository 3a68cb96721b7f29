"""Tests that servers with empty disks rejoin automatically if `admit` is enabled."""

import re
import shutil
from pathlib import Path
from unittest.mock import ANY

import pytest

from coordd.messages.autopilot import Autopilot, AutopilotInfo, GetAutopilot, SetAutopilot
from coordd.messages.client import TransferRequest
from coordd.transport.security import ClusterSecret
from tests.e2e.manual import steps
from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.manual.pages import snippet
from tests.e2e.members.shared_secret import all_know_a_leader, share_secret
from tests.support.cluster import ServerCluster, ServerProcess, wait_for_log
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for, wait_until_ready


def bootstrap(cluster: ServerCluster) -> None:
    """Bootstrap with `admit` in the files, from which the first leader copies it."""
    share_secret(cluster)
    for server in cluster.servers:
        server.config.write_text(f"admit = true\n{server.config.read_text()}")
    cluster.start()
    wait_for(lambda: all_know_a_leader(cluster), "all servers to know a leader")
    with cluster.client() as client:
        wait_for(lambda: client.read(GetAutopilot()).value == AutopilotInfo(Autopilot(), ANY, ANY, True), "the setting")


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


def enable_admit(manual: ManualCluster) -> None:
    assert "updated" in manual.shell(snippet("reference/members.md", "Admit servers automatically"))


def test_server_with_an_empty_disk_rejoins_and_nothing_is_lost(manual: ManualCluster) -> None:
    enable_admit(manual)
    with steps.losing_no_write(manual):
        lost = manual.leader()
        steps.restart_empty(lost)
        steps.wait_for_voter(manual, lost)
        next(server for server in manual.followers() if server is not lost).kill()  # the quorum now needs the new disk
    manual.assert_works()


def test_server_with_a_new_name_becomes_a_standby(tmp_path: Path) -> None:
    with ManualCluster(tmp_path, snippet("reference/members.md", "Admit servers automatically", "admit =")) as manual:
        manual.install()
        manual.new_server("delta").start()
        wait_for(lambda: "delta" in manual.members(), "the new server to be a member")
        assert not manual.members()["delta"].voter


@pytest.mark.parametrize("admit", [False, True])
def test_new_server_replaces_the_lost_member_at_its_address(manual: ManualCluster, admit: bool) -> None:
    manual.servers.pop().kill()
    delta = manual.new_server("delta", 3)
    delta.start()
    if admit:
        enable_admit(manual)
    else:
        wait_for_log(delta, "add-peer delta --replaces gamma")
        steps.change_members(manual, snippet("reference/members.md", "Reuse an address"))
    steps.wait_for_voter(manual, delta)
    wait_for(lambda: "gamma" not in manual.members(), "the removal of the lost member")
    manual.make_leader(delta)
    manual.named("alpha").kill()
    manual.assert_works()


def test_earlier_incarnation_learns_that_it_was_removed(tmp_path: Path) -> None:
    """The old disk returns on another host."""
    with ServerCluster(tmp_path) as cluster:
        bootstrap(cluster)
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


def test_rejoin_without_admit_needs_the_add_peer_command(manual: ManualCluster) -> None:
    *others, lost = manual.servers
    (lost.directory / "management.token").unlink()  # as docs/install.md allows
    steps.restart_empty(lost)
    for text in ("Admit is off", f"add-peer gamma --replaces gamma --raft {lost.raft_address}"):
        # The leader may change on a busy machine.
        wait_for(lambda text=text: any(text in server.log for server in others), f"the leader to log {text!r}")
        wait_for_log(lost, text)
    steps.change_members(manual, snippet("reference/recovery.md", "Replace a server by hand"))
    steps.wait_for_voter(manual, lost)
    manual.make_leader(lost)
    others[0].kill()
    manual.assert_works()


def test_loss_of_most_disks_advises_recovery(tmp_path: Path) -> None:
    with ServerCluster(tmp_path) as cluster:
        bootstrap(cluster)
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
        shared = {"secret_file": secret, "expect": 3, "auto_bootstrap": True, "join": join} | cluster.settings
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
