"""Tests a server whose old host starts again after its data directory was moved."""

import shutil

from tests.e2e.manual import steps
from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.manual.pages import snippet
from tests.support.cluster import wait_for_log
from tests.support.waiting import wait_for

MOVE = "reference/members.md", "Move a server to another host"


def advice(manual: ManualCluster) -> str:
    return manual.run(snippet(*MOVE, "autopilot")).stdout


def test_old_host_is_reported_and_does_not_displace_the_moved_server(manual: ManualCluster) -> None:
    old = manual.named("gamma")
    manual.shell(snippet(*MOVE), old)
    manual.servers.remove(old)
    moved = manual.new_server("gamma", 4)
    moved.hostname = "delta"
    shutil.copytree(old.data, moved.data)
    moved.edit(name="gamma", join=steps.join_list(*manual.servers))
    moved.start()
    wait_for(lambda: manual.members()[old.name].raft_address == moved.raft_address, "the new address")
    for server in manual.servers:  # so that each is connected to the new host
        manual.make_leader(server)
        manual.converged()
    manual.make_leader(next(server for server in manual.servers if server is not moved))

    old.start()
    try:
        wait_for(lambda: f"uses the one at {moved.raft_address}" in advice(manual), "advice on the two hosts")
        assert f"ignores the one at {old.raft_address}" in advice(manual)
        wait_for_log(manual.leader(), "two hosts use one identity")
    finally:
        old.kill()
    manual.assert_works()
    assert not any(metrics["entries_forgotten"] for metrics in manual.converged())
    assert manual.members()[old.name].raft_address == moved.raft_address
