"""Servers that come back to members they have never heard of, who alone could tell them of themselves."""

import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from coordd.messages.client import RemoveServersRequest
from tests.e2e.cluster import ServerCluster, ServerProcess
from tests.e2e.members.test_servers import addition, is_voter, lead, put
from tests.support.waiting import TIMEOUT_S, wait_for

PATIENT = "import coordd.server.notices as notices; notices._ANSWER_SECONDS = 600.0"
"""For a server's process: on a slow machine, too, it hears whether there is a cluster before it says what to do without one."""


def replaced(cluster: ServerCluster, leaving: ServerProcess) -> ServerProcess:
    """A new server has come in its place, and leads."""
    new = cluster.join("s4")
    cluster.operate(addition(new, replaces=leaving.name))
    wait_for(lambda: is_voter(cluster, new), "the new server to vote")
    lead(cluster, new)
    leaving.stop()
    return new


def caught_up(cluster: ServerCluster, server: ServerProcess, leader: ServerProcess) -> bool:
    mine, its = cluster.info(server), cluster.info(leader)
    if mine is None or its is None or mine["refilling"]:
        return False
    return bool(mine["applied_index"] >= its["commit_index"])


def forget(server: ServerProcess) -> None:
    command = [sys.executable, "-c", "from coordd.server.main import main; main()", "--config", str(server.config)]
    subprocess.run([*command, "--refill"], check=True, capture_output=True, timeout=60)


def test_a_server_follows_a_leader_that_came_while_it_was_away(cluster: ServerCluster) -> None:
    old, leaving, away = cluster.servers
    lead(cluster, old)
    away.stop()
    new = replaced(cluster, leaving)
    away.start()
    wait_for(lambda: caught_up(cluster, away, new), "the returned server to follow the new one")
    old.kill()
    with cluster.client() as client:
        put(client, "by two of three", b"1")


def test_server_that_knows_no_live_member_tries_those_in_its_file(cluster: ServerCluster) -> None:
    old, leaving, away = cluster.servers
    lead(cluster, old)
    away.stop()
    replaced(cluster, leaving)
    old.kill()
    cluster.configure()  # the operator adds the new server to [[servers]]
    away.start()
    with cluster.client() as client:
        put(client, "by two of three", b"1")


def test_resyncing_server_accepts_a_leader_that_its_file_does_not_name(cluster: ServerCluster) -> None:
    old, leaving, away = cluster.servers
    lead(cluster, old)
    new = replaced(cluster, leaving)
    away.stop()
    forget(away)
    away.start()
    wait_for(lambda: caught_up(cluster, away, new), "the refilled server to follow the new one")
    old.kill()
    with cluster.client() as client:
        put(client, "by two of three", b"1")


def test_only_other_server_is_elected_to_resync_one_that_lost_entries(tmp_path: Path) -> None:
    """It had lost its quorum meanwhile, and needs the vote of whom it is to help."""
    with ServerCluster(tmp_path / "cluster", 2) as cluster:
        cluster.bootstrap()
        whole, forgetful = cluster.servers
        lead(cluster, whole)
        with cluster.client() as client:
            put(client, "before", b"1")
        forgetful.stop()
        forget(forgetful)
        forgetful.start()
        wait_for(lambda: (cluster.info(forgetful) or {}).get("refilling") is False, "the log to be refilled")
        with cluster.client() as client:
            put(client, "by both", b"1")


def test_server_with_an_empty_data_dir_logs_what_the_cluster_requires(cluster: ServerCluster) -> None:
    """As one that lost its disk, and as one that was removed before. One that was only told to forget its log needs nothing."""
    away = cluster.followers()[0]

    def told_after(prepare: Callable[[], object], words: str) -> str:
        away.stop()
        prepare()
        before = len(away.log)
        away.start(preload=[PATIENT])
        wait_for(lambda: words in away.log[before:], words)
        return away.log[before:]

    forgotten = told_after(lambda: forget(away), "event=follow")
    assert "coordctl operator raft" not in forgotten
    lost = told_after(lambda: shutil.rmtree(away.data), f"add-peer {away.name} --replaces {away.name} --raft")
    assert "bootstrap" not in lost
    cluster.operate(RemoveServersRequest((away.name,)))

    def forgotten_by_all() -> None:
        cluster.converged()  # else one of the others may still tell of it as a member
        shutil.rmtree(away.data)

    removed = told_after(forgotten_by_all, f"add-peer {away.name} --raft")
    assert "--replaces" not in removed
    assert "bootstrap" not in removed


def test_server_without_a_quorum_logs_it(cluster: ServerCluster) -> None:
    """Again after a minute, if it has missed one of them first."""
    left, *lost = cluster.servers
    for server in lost:
        server.kill()
    wait_for(
        lambda: "no leader, can't reach s2, s3" in left.log, "a word about the lost servers", timeout_s=2 * TIMEOUT_S
    )
