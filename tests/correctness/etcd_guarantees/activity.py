"""The minimum that a run must have done. An empty history satisfies every guarantee."""

from collections import Counter
from collections.abc import Mapping

from tests.correctness.etcd_guarantees.history import NO_ENDPOINT, Get, History, Response
from tests.correctness.etcd_guarantees.lease_checks import IN_TIME_S, expiry_windows, lease_ends
from tests.correctness.etcd_guarantees.model import ChangeLog, has_written
from tests.correctness.etcd_guarantees.timeline import Timeline

MINIMUM = {
    "writes": 300,
    "linearizable reads": 200,
    "serializable reads": 100,
    "comparisons that held": 10,
    "comparisons that failed": 10,
    "unknown outcomes that took effect": 3,
    "compactions": 2,
    "events on shared streams": 1000,
    "fragmented responses": 5,
    "answers to progress requests": 50,
    "progress notifications": 1,
    "resumed watches": 10,
    "compacted watches": 1,
    "kill_leader": 1,
    "restart_endpoint": 1,
    "pause_leader": 1,
    "pause_endpoint": 1,
    "lag_replicas": 1,
    "lose_quorum": 1,
}
COORDD_MINIMUM = MINIMUM | {
    "writes past the agents": 30,
    "denied reads": 10,
    "isolate_endpoint": 1,
    "isolate_leader": 1,
    "revoke_permission": 1,
    "restore": 1,
}
REPLICA_MINIMUM = COORDD_MINIMUM | {"replica reads of each agent": 200}
LEASE_MINIMUM_BEFORE_FAULTS = {
    "renewals in time": 50,
    "timed expiries": 3,
    "revocations": 2,
    "locks after waiting": 5,
    "elections after waiting": 5,
    "leader reads": 3,
}
LEASE_MINIMUM = LEASE_MINIMUM_BEFORE_FAULTS | {"ranges in writing transactions": 30, "expired leases": 20}
COORDD_LEASE_MINIMUM = LEASE_MINIMUM | {"claims after a cancelled call": 3}


def activity(history: History, minimum: Mapping[str, int] = MINIMUM) -> dict[str, int]:
    """Count what a history has of each item of `minimum`."""
    counts = Counter(name for _, name in history.faults)
    written = set()
    for operation in history.operations:
        request, response = operation.request, operation.outcome
        counts["denied reads"] += response == "denied"
        if not isinstance(response, Response):
            continue
        counts["writes past the agents"] += operation.endpoint == NO_ENDPOINT
        if has_written(request, response):
            written.add(response.revision)
        else:
            counts["serializable reads" if request.serializable else "linearizable reads"] += 1
        if request.compares:
            counts["comparisons that held" if response.succeeded else "comparisons that failed"] += 1
    counts["replica reads of each agent"] = min(history.replica_reads.values(), default=0)
    counts["writes"] = len(written)
    counts["unknown outcomes that took effect"] = len({event.revision for event in history.changes} - written)
    counts["compactions"] = sum(compaction.acknowledged for compaction in history.compactions)
    for stream in history.streams:
        deliveries = [delivery for watch in stream.watches for delivery in watch.deliveries]
        if len(stream.watches) > 1:
            counts["events on shared streams"] += sum(len(delivery.events) for delivery in deliveries)
        counts["fragmented responses"] += sum(delivery.fragments > 1 for delivery in deliveries)
        counts["answers to progress requests"] += len({delivery.time for delivery in deliveries if delivery.broadcast})
        counts["progress notifications"] += sum(not (delivery.events or delivery.broadcast) for delivery in deliveries)
        counts["resumed watches"] += sum(watch.resumed and bool(watch.deliveries) for watch in stream.watches)
        counts["compacted watches"] += sum(bool(watch.compact_revision) for watch in stream.watches)
    return {name: counts[name] for name in minimum}


def lease_activity(history: History, minimum: Mapping[str, int] = LEASE_MINIMUM) -> dict[str, int]:
    """Count what a history has of each item of `minimum`."""
    log, timeline = ChangeLog(history.changes), Timeline(history)
    counts = Counter[str]()
    ends = lease_ends(history, log)
    for lease in history.leases:
        counts["expired leases" if lease.revoked_at is None else "revocations"] += lease.id in ends
        counts["renewals in time"] += sum(
            timeline.responsive_s(renewal.start, renewal.start + lease.ttl / 2, renewal.endpoint) >= IN_TIME_S
            for renewal in lease.renewals
        )
    for lease, last_renewal, last_seen in expiry_windows(history, log, timeline):
        is_timed = timeline.responsive_s(last_renewal, last_seen) >= lease.ttl / 2
        counts["timed expiries"] += is_timed and lease.revoked_at is None and lease.id in ends
    acquired = [(claim, claim.acquired_at) for claim in history.claims if claim.acquired_at is not None]
    for claim, acquired_at in acquired:
        counts["elections after waiting" if claim.is_campaign else "locks after waiting"] += any(
            other.name == claim.name and claim.start < (other.release_start or 0) < acquired_at for other, _ in acquired
        )
    counts["claims after a cancelled call"] = sum(bool(claim.cancelled_calls) for claim, _ in acquired)
    counts["leader reads"] = len(history.leader_reads)
    counts["ranges in writing transactions"] = sum(
        isinstance(operation.outcome, Response)
        and has_written(operation.request, operation.outcome)
        and any(isinstance(action, Get) for action in operation.request.success)
        for operation in history.operations
    )
    return {name: counts[name] for name in minimum}


def shortfalls(counts: Mapping[str, int], minimum: Mapping[str, int]) -> list[str]:
    return [f"{name}: {counts[name]} of {required}" for name, required in minimum.items() if counts[name] < required]
