"""Incidents as Prometheus sees them, with the alerts that each must raise.

A case overrides some series of a healthy cluster with the servers a (the leader), b and c. Series and alerts are
written as their name and labels: `coordd_up name=c`.
"""

from collections.abc import Mapping
from typing import NamedTuple

Value = float | tuple[float, ...] | None
"""A constant, values that repeat minute by minute, or None for no sample. For a counter it is the increase per minute."""


class Case(NamedTuple):
    series: Mapping[str, Value]
    alerts: tuple[str, ...] = ()
    """An alert that ends in ` instance` fires once for each agent."""


def on(servers: str, series: Mapping[str, Value]) -> dict[str, Value]:
    return {f"{name} name={server}": value for server in servers for name, value in series.items()}


_SERVER: dict[str, Value] = {
    "coordd_up": 1,
    "coordd_voter": 1,
    "coordd_has_leader": 1,
    "coordd_acl_enabled": 1,
    "coordd_foreign_clusters": 0,
    "coordd_uptime_seconds": 9000,
    "coordd_commit_index": 500,
    "coordd_applied_index": 500,
    "coordd_disk_free_bytes": 2**33,
    "coordd_commit_duration_seconds_bucket le=0.1": 60,
    "coordd_commit_duration_seconds_bucket le=1": 60,
    "coordd_commit_duration_seconds_bucket le=+Inf": 60,
    "coordd_elections_won_total": 0,
    "coordd_requests_refused_total": 0,
    "coordd_clock_ahead_seconds": 0,
    "coordd_disk_full": 0,
    "coordd_expiries_postponed": 0,
    "coordd_disk_slow_seconds": 0,
    "coordd_states_lost_total": 0,
    "coordd_state_damaged_at_start": 0,
    "coordd_entries_forgotten": 0,
    "coordd_scrub_age_seconds": 86_400,
    "coordd_feature_level": 17,
    "coordd_feature_level_supported": 17,
    "coordd_upgrade_held": 1,
    "coordd_backup_age_seconds": 25 * 3600,
    "coordd_archiver_polls_total": 60,
    "coordd_digests_differed_total": 0,
    "coordd_datacenters_cut": 0,
    "coordd_datacenter_round_trip_seconds": 0.1,
    "coordd_datacenter_refused_total": 0,
    "coordd_copies_failing": 0,
    "coordd_copy_behind_seconds": 1,
}
_LEADER, _FOLLOWER = "coordd_info cluster_id=1 role=leader", "coordd_info cluster_id=1 role=follower"
_AUTOPILOT = on(
    "a", {"coordd_autopilot_healthy": 1, "coordd_autopilot_failure_tolerance": 1, "coordd_autopilot_standbys": 0}
)
SERVERS = on("abc", _SERVER) | on("a", {_LEADER: 1}) | on("bc", {_FOLLOWER: 1}) | _AUTOPILOT


def _requests(route: str, code: str, count: int, errors: int, ok: int = 0) -> dict[str, Value]:
    """Return the requests per minute to a route. A plus sign stands for the space after the method."""
    return {
        f"coordd_agent_api_requests_total route={route} code=200": ok,
        f"coordd_agent_api_requests_total route={route} code={code}": count,
        f"coordd_agent_api_errors_total route={route}": errors,
    }


_PUT = "PUT+/v1/kv/{key}"
HEALTHY = SERVERS | {
    **_requests("GET+/v1/kv/{key}", "404", 600, 0, ok=60_000),
    "coordd_quota_used_bytes prefix=shop/": 89,
    "coordd_quota_max_bytes prefix=shop/": 100,
    "up job=coordd-servers": 1,
    "up job=coordd-agent": 1,
    "up job=coordd-services": 1,
    "coordd_agent_info": 1,
    "coordd_agent_servers_connected": 1,
    "coordd_agent_views_oldest_seconds": 0,
    "coordd_agent_cache_expired": 0,
    "coordd_agent_cluster_refused": 0,
    "coordd_agent_certificate_expires_seconds": 31 * 86400,
    "coordd_service_instances service=web status=passing": 2,
    "coordd_service_instances service=web status=warning": 0,
    "coordd_service_instances service=web status=critical": 0,
    "coordd_service_instances service=db status=passing": 1,
}


def removed(servers: str) -> dict[str, Value]:
    return {series: None for series in SERVERS if series[-1] in servers}


def down(servers: str) -> dict[str, Value]:
    return removed(servers) | on(servers, {"coordd_up": 0, "coordd_voter": 1})


def _followers_report(labels: str) -> dict[str, Value]:
    return on("bc", {_FOLLOWER: None, f"{_FOLLOWER} {labels}": 1})


def _once(value: float, otherwise: float = 0, minute: int = 1) -> tuple[float, ...]:
    return tuple(value if each == minute else otherwise for each in range(60))


_NO_CLUSTER = on("abc", {_LEADER: None, _FOLLOWER: None})
_DEGRADED = dict.fromkeys(_AUTOPILOT, 0)
_MIRROR_FAILS = on("a", {"coordd_copies_failing": 1, "coordd_copy_behind_seconds": 90})
_FULL = {"coordd_disk_full": 1, "coordd_disk_free_bytes": 1000}
_NOT_PASSING = {"coordd_service_instances service=web status=passing": 0}

CASES = {
    "healthy": Case({}),
    "higher-index": Case(on("abc", {"coordd_commit_index": 10**6, "coordd_applied_index": 10**6})),
    "single-server": Case(
        removed("bc") | on("a", {"coordd_autopilot_failure_tolerance": 0, "coordd_autopilot_standbys": 0})
    ),
    "rolling-restart": Case(
        on("b", {"coordd_up": _once(0, 1), "coordd_uptime_seconds": 60})
        | on("c", {"coordd_up": _once(0, 1, minute=3), "coordd_uptime_seconds": 60})
    ),
    "scrapes-fail": Case(
        removed("abc") | {"up job=coordd-servers": 0}, ("CoorddNoFigures", "CoorddScrapeFails instance")
    ),
    "scrapes-are-empty": Case(removed("abc"), ("CoorddNoFigures",)),
    "targets-disappear": Case(dict.fromkeys(HEALTHY), ("CoorddNoFigures",)),
    "agent-scrapes-fail": Case({"up job=coordd-agent": 0}, ("CoorddScrapeFails instance",)),
    "service-scrapes-fail": Case({"up job=coordd-services": 0}, ("CoorddScrapeFails instance",)),
    "two-cluster-ids": Case(on("d", {"coordd_up": 1, "coordd_info cluster_id=2": 1}), ("CoorddClustersMixed",)),
    "server-without-cluster-id": Case(on("d", {"coordd_up": 1, "coordd_info role=follower": 1})),
    "bootstrapped-again": Case(
        _NO_CLUSTER | on("d", {"coordd_up": 1, "coordd_info cluster_id=2 role=leader": 1}), ("CoorddClusterIdChanged",)
    ),
    "waiting-for-bootstrap": Case(
        _NO_CLUSTER | on("abc", {"coordd_info role=follower": 1, "coordd_acl_enabled": 0, "coordd_has_leader": 0}),
        ("CoorddNoLeader",),
    ),
    "acl-disabled": Case(on("abc", {"coordd_acl_enabled": 0}), ("CoorddAclDisabled",)),
    "empty-server-without-acl": Case(on("d", {"coordd_up": 1, "coordd_acl_enabled": 0})),
    "duplicate-cluster": Case(on("bc", {"coordd_foreign_clusters": 1}), ("CoorddDuplicateCluster",)),
    "agents-refuse-cluster": Case({"coordd_agent_cluster_refused": 1}, ("CoorddAgentsRefuseCluster",)),
    "spare-standby": Case(on("a", {"coordd_autopilot_standbys": 1, "coordd_autopilot_failure_tolerance": 1})),
    "one-voter-and-standbys": Case(
        on("a", {"coordd_autopilot_standbys": 2, "coordd_autopilot_failure_tolerance": 0}), ("CoorddTooFewVoters",)
    ),
    "one-of-three-down": Case(down("c") | _DEGRADED, ("CoorddServerDown name=c", "CoorddNoFailureTolerance")),
    "standby-down": Case(
        on("d", {"coordd_up": 0, "coordd_voter": 0}) | on("a", {"coordd_autopilot_healthy": 0}),
        ("CoorddServerDown name=d",),
    ),
    "quorum-lost": Case(
        down("ab") | on("c", {"coordd_has_leader": 0}),
        ("CoorddNoLeader", "CoorddServerDown name=a", "CoorddServerDown name=b"),
    ),
    "leader-not-scraped": Case(down("a"), ("CoorddServerDown name=a",)),
    "standbys-remember-the-lost-leader": Case(
        down("abc") | on("de", {"coordd_up": 1, "coordd_voter": 0, "coordd_has_leader": 1}),
        ("CoorddNoLeader", *(f"CoorddServerDown name={name}" for name in "abc")),
    ),
    "all-down": Case(down("abc"), ("CoorddNoLeader", *(f"CoorddServerDown name={name}" for name in "abc"))),
    "server-cut-off": Case(
        on("c", {"coordd_has_leader": 0}) | _DEGRADED, ("CoorddServerHasNoLeader name=c", "CoorddNoFailureTolerance")
    ),
    "server-flaps": Case(on("b", {"coordd_up": (0, 1)}), ("CoorddServerComesAndGoes name=b",)),
    "crash-loop": Case(on("b", {"coordd_uptime_seconds": (1, 61)}), ("CoorddServerComesAndGoes name=b",)),
    "two-elections": Case(on("ab", {"coordd_elections_won_total": _once(1)})),
    "six-elections": Case(on("abc", {"coordd_elections_won_total": _once(2)}), ("CoorddElections",)),
    "slow-writes": Case(on("a", {"coordd_commit_duration_seconds_bucket le=0.1": 0}), ("CoorddSlowWrites",)),
    "server-behind": Case(
        on("ab", {"coordd_commit_index": 20_000, "coordd_applied_index": 20_000}), ("CoorddServerBehind name=c",)
    ),
    "few-refusals": Case(on("a", {"coordd_requests_refused_total": 45})),
    "overload": Case(on("a", {"coordd_requests_refused_total": 600}), ("CoorddRequestsRefused name=a",)),
    "clock-behind": Case(on("b", {"coordd_clock_ahead_seconds": -7200}), ("CoorddClockWrong name=b",)),
    "disk-low": Case(on("b", {"coordd_disk_free_bytes": 1000}), ("CoorddDiskLow name=b",)),
    "disk-full": Case(on("b", _FULL), ("CoorddDiskFull name=b",)),
    "majority-full": Case(on("bc", _FULL), ("CoorddDisksFull", "CoorddDiskFull name=b", "CoorddDiskFull name=c")),
    "voter-and-standby-full": Case(
        on("cd", _FULL) | on("d", {"coordd_up": 1, "coordd_voter": 0}),
        ("CoorddDiskFull name=c", "CoorddDiskFull name=d"),
    ),
    "quota-nearly-full": Case(
        {"coordd_quota_used_bytes prefix=shop/": 90, "coordd_quota_max_bytes prefix=shop/": 100},
        ("CoorddQuotaNearlyFull prefix=shop/",),
    ),
    "expiry-postponed": Case(on("a", {"coordd_expiries_postponed": 2}), ("CoorddExpiryPostponed",)),
    "disk-slow": Case(on("b", {"coordd_disk_slow_seconds": 0.7}), ("CoorddDiskSlow name=b",)),
    "state-lost": Case(on("b", {"coordd_states_lost_total": _once(1)}), ("CoorddStateLost name=b",)),
    "state-lost-before-first-scrape": Case(
        on("d", {"coordd_states_lost_total": _once(1, minute=0)}), ("CoorddStateLost name=d",)
    ),
    "damaged-at-start": Case(
        on("b", {"coordd_state_damaged_at_start": 1, "coordd_uptime_seconds": 60}),
        ("CoorddStateDamagedAtStart name=b",),
    ),
    "old-data": Case(on("b", {"coordd_entries_forgotten": 7, "coordd_uptime_seconds": 60}), ("CoorddOldData name=b",)),
    "damaged-long-ago": Case(on("b", {"coordd_state_damaged_at_start": 1, "coordd_entries_forgotten": 7})),
    "scrub-overdue": Case(on("b", {"coordd_scrub_age_seconds": 2 * 86_400}), ("CoorddScrubOverdue name=b",)),
    "upgrade-held-briefly": Case(
        on("abc", {"coordd_feature_level": 17, "coordd_feature_level_supported": 18, "coordd_upgrade_held": 1})
    ),
    "backup-overdue": Case(on("abc", {"coordd_backup_age_seconds": 27 * 3600}), ("CoorddBackupOverdue",)),
    "lagging-server-missed-a-backup": Case(on("c", {"coordd_backup_age_seconds": 49 * 3600})),
    "backups-are-not-recorded-yet": Case(on("abc", {"coordd_backup_age_seconds": None})),
    "archiver-stopped": Case(on("abc", {"coordd_archiver_polls_total": 0}), ("CoorddArchiverStopped",)),
    "archiver-polls-only-the-leader": Case(on("bc", {"coordd_archiver_polls_total": 0})),
    "leader-does-not-count-polls": Case(
        on("a", {"coordd_archiver_polls_total": None}) | on("bc", {"coordd_archiver_polls_total": 0})
    ),
    "digests-differ": Case(on("abc", {"coordd_digests_differed_total": _once(1)}), ("CoorddDigestsDiffer",)),
    "datacenter-lost": Case(
        _followers_report("lost_datacenters=dc2") | on("bc", {"coordd_datacenters_cut": 1}) | _MIRROR_FAILS,
        ("CoorddDatacenterCutOff lost_datacenters=dc2",),
    ),
    "datacenter-slow": Case(on("ab", {"coordd_datacenter_round_trip_seconds": 2}), ("CoorddDatacenterSlow",)),
    "forwarding-fails": Case(on("a", {"coordd_datacenter_refused_total": 600}), ("CoorddDatacenterRefused name=a",)),
    "group-lost": Case(_followers_report("lost_groups=logs"), ("CoorddGroupCutOff lost_groups=logs",)),
    "mirror-fails": Case(_MIRROR_FAILS, ("CoorddCopyFails", "CoorddCopyBehind")),
    "agent-cut-off": Case(
        {"coordd_agent_servers_connected": 0, "coordd_agent_info": None, "coordd_agent_info problem=unreachable": 1},
        ("CoorddAgentCutOff instance",),
    ),
    "agent-denied": Case(
        {"coordd_agent_info": None, "coordd_agent_info problem=denied": 1}, ("CoorddAgentProblem instance",)
    ),
    "views-stale": Case({"coordd_agent_views_oldest_seconds": 45}, ("CoorddAgentViewsStale instance",)),
    "cache-expired": Case({"coordd_agent_cache_expired": 1}, ("CoorddAgentViewsStale instance",)),
    "writes-fail-among-many-reads": Case(
        _requests(_PUT, "500", 30, 30, ok=30) | _requests("KV/Put", "Unavailable", 30, 30),
        ("CoorddAgentRequestsFail instance",),
    ),
    "small-share-fails": Case(_requests(_PUT, "500", 60, 60, ok=6000)),
    "rare-request-fails": Case(_requests(_PUT, "500", 2, 2)),
    "requests-are-denied": Case(_requests(_PUT, "403", 600, 0)),
    "errors-are-regular-answers": Case(
        _requests("GET+/v1/agent/health/service/name/{name}", "503", 60, 60)
        | _requests("GET+/v1/coordd/ready", "503", 60, 60)
        | _requests("Election/Leader", "Unknown", 60, 60)
    ),
    "certificate-expires": Case(
        {"coordd_agent_certificate_expires_seconds": 29 * 86400}, ("CoorddCertificateExpires instance",)
    ),
    "service-warns": Case(_NOT_PASSING | {"coordd_service_instances service=web status=warning": 2}),
    "service-down": Case(
        _NOT_PASSING | {"coordd_service_instances service=web status=critical": 2}, ("CoorddServiceDown service=web",)
    ),
}
