"""Tests the verdicts of `coordctl operator raft can-stop`."""

from typing import Any

import pytest
from msgspec.structs import replace

from coordd.messages.client import ClusterHealth, ServerHealth, ServerInfo
from coordd.types import ServerId
from coordd_cli.members.stop_rules import Sample, StopVerdict, decide, too_small
from tests.unit.cli.support import Cli

COMMIT = 100


def sample(voters: str = "abc", others: str = "") -> Sample:
    """Return a healthy cluster with a server for each letter. The first one leads."""
    servers = tuple(ServerInfo(ServerId(f"{n}#1"), "", "", n, n in voters, n == voters[0]) for n in voters + others)
    rows = tuple(ServerHealth(s.id, "", s.voter, s.leader, True, 10, 1, COMMIT, 1000) for s in servers)
    figures = {"term": 1, "leader": servers[0].id, "commit_index": COMMIT, "applied_index": COMMIT}
    return Sample(servers, dict.fromkeys((s.id for s in servers), figures), ClusterHealth(True, 1, rows), 5)


def seen(cluster: Sample, name: str, **changes: Any) -> Sample:
    """Change the leader's view of a server."""
    assert cluster.health is not None
    rows = tuple(replace(row, **changes) if row.id[0] == name else row for row in cluster.health.servers)
    return cluster._replace(health=replace(cluster.health, servers=rows))


def reporting(cluster: Sample, name: str, **changes: Any) -> Sample:
    """Change a server's own answer. Without changes it does not answer."""
    figures = dict(cluster.figures)
    own = figures.pop(server := ServerId(f"{name}#1"))
    return cluster._replace(figures=figures | ({server: {**own, **changes}} if changes else {}))


def down(cluster: Sample, name: str) -> Sample:
    return reporting(seen(cluster, name, healthy=False, contact_ms=9000), name)


def steady(name: str, cluster: Sample) -> StopVerdict:
    return decide(name, {"": cluster}, {"": cluster})


@pytest.mark.parametrize(
    ("second", "reason"),
    [
        (reporting(sample(), "c"), "c does not answer"),
        (seen(sample(), "c", healthy=False, problem="is receiving a snapshot"), "c is receiving a snapshot"),
        (seen(sample(), "c", last_index=COMMIT - 25), "c has not caught up"),
        (seen(sample(), "c", contact_ms=1500), "c is not in contact"),
        (reporting(sample(), "c", applied_index=3), "c has not caught up"),
        (reporting(sample(), "c", refilling=True), "c has not caught up"),
        (reporting(sample(), "a", term=2), "the leader has just changed"),
        (sample()._replace(health=None), "no leader"),
        (sample()._replace(configuration_index=6), "membership change"),
    ],
)
def test_doubt_in_the_root_cluster_or_a_group_means_no(second: Sample, reason: str) -> None:
    both = {"": sample(), "g": sample()}
    assert decide("b", both, both).result == "yes"
    for cluster in both:
        verdict = decide("b", both, both | {cluster: second})
        assert (verdict.result, reason in verdict.reason) == ("not-now", True)


def test_uncommitted_configuration_may_be_joint() -> None:
    assert steady("d", sample("abc", "d")._replace(configuration_index=COMMIT + 1)).result == "not-now"


@pytest.mark.parametrize(("voters", "dead", "result"), [("abcd", "d", "not-now"), ("abcde", "e", "yes")])
def test_quorum_is_of_all_voters(voters: str, dead: str, result: str) -> None:
    assert steady("a", down(sample(voters), dead)).result == result


def test_standby_does_not_count_and_may_be_stopped() -> None:
    cluster = down(sample("abc", "d"), "c")
    assert [steady(name, cluster).result for name in "bcd"] == ["not-now", "yes", "yes"]


def test_server_is_not_down_while_the_leader_hears_it() -> None:
    cluster = reporting(down(sample(), "c"), "b")
    assert steady("b", cluster).result == "not-now"
    assert steady("b", cluster._replace(health=None)).result == "not-now"


@pytest.mark.parametrize(("voters", "result"), [("abc", "not-now"), ("ab", "yes"), ("abcd", "not-now")])
def test_unreachable_servers_may_be_a_quorum_beyond_a_partition(voters: str, result: str) -> None:
    cluster = reporting(sample(voters), "a", leader="")._replace(health=None)
    for name in voters[1:]:
        cluster = reporting(cluster, name)
    assert steady("b", cluster).result == result


def test_group_process_may_run_beside_a_silent_root_server() -> None:
    root = down(sample(), "b")
    for group, result in ((down(sample(), "c"), "not-now"), (sample(), "yes"), (Sample((), {}), "yes")):
        clusters = {"": root, "g": group}
        assert decide("b", clusters, clusters).result == result


def test_only_a_small_root_cluster_is_final() -> None:
    for voters in ("a", "ab"):
        verdict = too_small("a", sample(voters, "x"))
        assert verdict is not None
        assert verdict.result == "never"
        assert steady("x", sample(voters, "x")).result == "yes"
    for group in (sample("ab"), Sample((), {})):
        clusters = {"": sample(), "g": group}
        assert decide("a", clusters, clusters).result == "not-now"


@pytest.mark.processes
def test_empty_name_does_not_mean_this_host(cli: Cli) -> None:
    assert "SERVER is empty" in cli("operator", "raft", "can-stop", "", status=2)
