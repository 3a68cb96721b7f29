"""Tests servers that return to a cluster whose membership has changed in their absence."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from coordd.messages.client import RemoveServersRequest
from tests.e2e.manual import steps
from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.manual.hosts import ServerHost
from tests.e2e.manual.pages import snippet
from tests.support.cluster import ServerCluster, ServerProcess, put
from tests.support.waiting import TIMEOUT_S, wait_for

LONG_TIMEOUT = "import coordd.server.notices as notices; notices._ANSWER_S = 600.0"
"""Makes a server wait for its peers' replies before it logs advice, even on a slow machine."""


def replace_server(cluster: ServerCluster, leaving: ServerProcess) -> ServerProcess:
    """Replace `leaving` with a new server, make that the leader, and return it."""
    new = cluster.join("s4")
    cluster.operate(new.add_request(replaces=leaving.name))
    wait_for(lambda: cluster.is_voter(new), "the new server to vote")
    cluster.make_leader(new)
    leaving.stop()
    return new


def caught_up(cluster: ServerCluster, server: ServerProcess, leader: ServerProcess) -> bool:
    own, leaders = cluster.info(server), cluster.info(leader)
    if own is None or leaders is None or own["refilling"]:
        return False
    return bool(own["applied_index"] >= leaders["commit_index"])


def resync(server: ServerProcess) -> None:
    server.run("--resync").check_returncode()


def replace_with_delta(manual: ManualCluster, leaving: ServerHost) -> ServerHost:
    """Do the same as `replace_server`, with the manual's commands."""
    new = manual.new_server("delta")
    new.start()
    steps.change_members(manual, f"{steps.logged_add_peer(new)} --replaces {leaving.name}")
    steps.wait_for_voter(manual, new)
    manual.make_leader(new)
    leaving.stop()
    return new


@pytest.mark.parametrize("knows_a_live_member", [True, False])
def test_returning_server_follows_a_leader_added_in_its_absence(
    manual: ManualCluster, knows_a_live_member: bool
) -> None:
    old, leaving, away = manual.servers
    away.stop()
    new = replace_with_delta(manual, leaving)
    manual.assert_works()
    if not knows_a_live_member:
        old.kill()
        away.edit(join=[*away.settings["join"], *steps.join_list(new)])
    away.start()
    wait_for(lambda: caught_up(manual, away, new), "the returned server to follow the new one")
    old.kill()
    manual.assert_works()


def test_server_that_knows_no_live_member_tries_those_in_its_file(cluster: ServerCluster) -> None:
    old, leaving, away = cluster.servers
    cluster.make_leader(old)
    away.stop()
    replace_server(cluster, leaving)
    old.kill()
    cluster.configure()  # the operator adds the new server to [[servers]]
    away.start()
    with cluster.client() as client:
        put(client, "by two of three", b"1")


def test_resyncing_server_accepts_a_leader_that_its_file_does_not_name(manual: ManualCluster) -> None:
    old, leaving, away = manual.servers
    new = replace_with_delta(manual, leaving)
    away.stop()
    manual.shell(snippet("troubleshooting.md", "Damaged files"), away)
    away.start()
    wait_for(lambda: caught_up(manual, away, new), "the resynced server to follow the new one")
    old.kill()
    manual.assert_works()


def test_only_other_server_is_elected_to_resync_one_that_lost_entries(tmp_path: Path) -> None:
    """In a cluster of two, the intact server can only be elected with the vote of the server that needs the resync."""
    with ServerCluster(tmp_path / "cluster", 2) as cluster:
        cluster.bootstrap()
        intact, resyncing = cluster.servers
        cluster.make_leader(intact)
        with cluster.client() as client:
            put(client, "before", b"1")
        resyncing.stop()
        resync(resyncing)
        resyncing.start()
        wait_for(lambda: (cluster.info(resyncing) or {}).get("refilling") is False, "the log to be refilled")
        with cluster.client() as client:
            put(client, "by both", b"1")


def test_server_with_an_empty_data_dir_logs_what_the_cluster_requires(cluster: ServerCluster) -> None:
    """A lost disk and a removed server get different advice, and a resync needs none."""
    away = cluster.followers()[0]

    def log_after_restart(prepare: Callable[[], object], words: str) -> str:
        away.stop()
        prepare()
        before = len(away.log)
        away.start(preload=[LONG_TIMEOUT])
        wait_for(lambda: words in away.log[before:], words)
        return away.log[before:]

    forgotten = log_after_restart(lambda: resync(away), "event=follow")
    assert "coordctl operator raft" not in forgotten
    lost = log_after_restart(lambda: shutil.rmtree(away.data), f"add-peer {away.name} --replaces {away.name} --raft")
    assert "bootstrap" not in lost
    cluster.operate(RemoveServersRequest((away.name,)))

    def wipe_after_removal() -> None:
        cluster.converged()  # otherwise a peer may still list it as a member
        shutil.rmtree(away.data)

    removed = log_after_restart(wipe_after_removal, f"add-peer {away.name} --raft")
    assert "--replaces" not in removed
    assert "bootstrap" not in removed


def test_server_without_a_quorum_logs_it(cluster: ServerCluster) -> None:
    """The timeout is doubled: if the two losses are noticed separately, the message that names both comes a minute
    later."""
    left, *lost = cluster.servers
    for server in lost:
        server.kill()
    wait_for(
        lambda: "no leader, can't reach s2, s3" in left.log, "the lost servers in the log", timeout_s=2 * TIMEOUT_S
    )
