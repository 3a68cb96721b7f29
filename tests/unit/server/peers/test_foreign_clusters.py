"""Tests what a server reports about other clusters of its name."""

import uuid

from coordd.server.peers.foreign_clusters import ForeignClusters, Sighting, describe_age, new_cluster_id

NOW = 1_800_000_000.0


def test_report_compares_ids_ages_and_indexes_until_it_expires() -> None:
    own, other, clusters = new_cluster_id(NOW - 30 * 86_400), new_cluster_id(NOW - 90), ForeignClusters()
    clusters.record(own, other, Sighting("s1", 7, at=0.0))
    clusters.record(own, other, Sighting("s2", 0, at=30.0))
    clusters.expire(80.0)
    (report,) = clusters.reports("main", own, 5000, NOW).values()
    assert f"{own} (30 days old, index 5000), and server s2 belongs to {other} (90 s old, index 7)" in report
    clusters.expire(90.0)
    assert not clusters


def test_only_a_different_cluster_counts() -> None:
    clusters = ForeignClusters()
    for own, other in (("c1", "c1"), ("c1", ""), ("", "c1")):
        clusters.record(own, other, Sighting("s1", 1, 0.0))
    assert not clusters


def test_id_of_an_earlier_version_has_no_age() -> None:
    assert describe_age(uuid.uuid4().hex, NOW) == "bootstrapped by an earlier version"
