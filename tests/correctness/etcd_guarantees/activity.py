"""The minimum that a run must have done. An empty history satisfies every guarantee."""

from collections import Counter
from collections.abc import Mapping

from tests.correctness.etcd_guarantees.history import NO_ENDPOINT, History, Response
from tests.correctness.etcd_guarantees.model import has_written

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


def shortfalls(history: History, minimum: Mapping[str, int] = MINIMUM) -> list[str]:
    counts = activity(history, minimum)
    return [f"{name}: {counts[name]} of {required}" for name, required in minimum.items() if counts[name] < required]
