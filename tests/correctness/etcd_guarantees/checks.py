"""One pure function for each guarantee. Each yields a description of every violation in a history."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import accumulate, groupby, pairwise
from operator import attrgetter

from msgspec.structs import replace

from tests.correctness.etcd_guarantees.history import Event, Get, History, Operation, Response, Watch
from tests.correctness.etcd_guarantees.lease_checks import LEASE_CHECKS
from tests.correctness.etcd_guarantees.model import ChangeLog, has_written, in_range
from tests.correctness.etcd_guarantees.timeline import Timeline

RETRYABLE = ("UNAVAILABLE", "INTERNAL")
"""The gRPC codes after which etcd's Go client resumes the watches of a stream."""


def violations(history: History) -> dict[str, list[str]]:
    """Return the violations by the name of their guarantee. The result is empty for a correct history."""
    log = ChangeLog(history.changes, {claim.key for claim in history.claims})
    checks = linearizable, monotonic, authorized, ordered, unique, reliable, atomic, resumable, bookmarkable
    timeline = Timeline(history)
    messages = {check.__name__: list(check(history, log)) for check in checks}
    messages |= {check.__name__: list(check(history, log, timeline)) for check in LEASE_CHECKS}
    return {name: messages[name] for name in messages if messages[name]}


# --- key operations -----------------------------------------------------------------------------------------------------


def linearizable(history: History, log: ChangeLog) -> Iterator[str]:
    observations = [(operation.end, response.revision) for operation, response in _answered(history.operations)]
    observations += [(delivery.time, delivery.revision) for watch in history.watches for delivery in watch.deliveries]
    seen_before = _highest_before(observations)
    unexplained = set(log.requested)
    for operation, response in _answered(history.operations):
        request, revision = operation.request, response.revision
        wrote = has_written(request, response)
        before = revision - 1 if wrote else revision
        expected, events = log.execute(
            request, log.state_before(revision) if wrote else log.state_at(revision), revision
        )
        if response != expected:
            yield f"{operation}: {_difference(response, expected)}"
        elif wrote and events != log.requested.get(revision):
            yield f"{operation}: the change log has {log.events.get(revision)} at this revision"
        elif wrote and revision not in unexplained:
            yield f"{operation}: another write has the same revision"
        if wrote:
            unexplained.discard(revision)
        if not request.serializable and before < (seen := seen_before(operation.start)):
            yield f"{operation}: stale, a client had already seen revision {seen}"
    for operation in history.operations:
        past = _past_revision(operation)
        if operation.outcome == "compacted" and past >= _compacted_by(history, operation.end):
            yield f"{operation}: this revision was not compacted"
        if (
            operation.outcome == "future"
            and not operation.request.serializable
            and past <= seen_before(operation.start)
        ):
            yield f"{operation}: stale, a client had already seen this revision"
    unknown = [operation for operation in history.operations if operation.outcome == "unknown"]
    for revision in _unmatched(sorted(unexplained), unknown, log, seen_before):
        yield f"no request explains {log.events[revision]}, or a request took effect twice"


def _difference(response: Response, expected: Response) -> str:
    if response.succeeded == expected.succeeded:
        for result, expected_result in zip(response.results, expected.results, strict=False):
            extra, missing = set(result) - set(expected_result), set(expected_result) - set(result)
            if extra or missing:
                example = min(extra or missing, key=attrgetter("key"))
                return f"a result has {len(extra)} keys too many and lacks {len(missing)}, such as {example}"
    return f"got {response}, expected {expected}"


def _unmatched(
    revisions: list[int], unknown: list[Operation], log: ChangeLog, seen_before: Callable[[float], int]
) -> list[int]:
    """Match revisions with distinct operations of unknown outcome, and return the revisions left over.

    Two deletions may explain the same revision, so this searches for augmenting paths.
    """
    by_value: dict[str | None, list[int]] = {}
    for index, operation in enumerate(unknown):
        for action in operation.request.success + operation.request.failure:
            if not isinstance(action, Get):
                by_value.setdefault(getattr(action, "value", None), []).append(index)
    matched: dict[int, int] = {}

    def match(revision: int, visited: set[int]) -> bool:
        events = log.requested[revision]
        value = next((event.current.value for event in events if event.current), None)
        for index in sorted(by_value.get(value, ()), key=matched.__contains__):
            operation = unknown[index]
            if index in visited or seen_before(operation.start) >= revision:
                continue
            if log.execute(operation.request, log.state_before(revision), revision)[1] == events:
                visited.add(index)
                if index not in matched or match(matched[index], visited):
                    matched[index] = revision
                    return True
        return False

    return [revision for revision in revisions if not match(revision, set())]


def monotonic(history: History, log: ChangeLog) -> Iterator[str]:
    for endpoint in sorted({operation.endpoint for operation in history.operations}):
        operations = [operation for operation in history.operations if operation.endpoint == endpoint]
        returned_before = _highest_before(
            (operation.end, response.revision) for operation, response in _answered(operations)
        )
        for operation in operations:
            returned, outcome = returned_before(operation.start), operation.outcome
            if (isinstance(outcome, Response) and outcome.revision < returned) or (
                outcome == "future" and _past_revision(operation) <= returned
            ):
                yield f"{operation}: the endpoint had already returned revision {returned}"
        for watch in (watch for stream in history.streams if stream.endpoint == endpoint for watch in stream.watches):
            returned = returned_before(watch.requested_at)
            if watch.created_revision is not None and watch.created_revision < returned:
                yield f"{_name(watch)}: created at {watch.created_revision}, after the endpoint returned {returned}"


def authorized(history: History, log: ChangeLog) -> Iterator[str]:
    for operation, _ in _answered(history.operations):
        if operation.by_reader and any(
            start < operation.start and operation.end < end for start, end in history.revocations
        ):
            yield f"{operation}: the permission was revoked"


def _answered(operations: Iterable[Operation]) -> Iterator[tuple[Operation, Response]]:
    return ((operation, operation.outcome) for operation in operations if isinstance(operation.outcome, Response))


def _past_revision(operation: Operation) -> int:
    return max((action.revision for action in operation.request.success if isinstance(action, Get)), default=0)


def _compacted_by(history: History, time: float = float("inf")) -> int:
    """Return the highest revision at which the store may have been compacted by this time."""
    return max((compaction.revision for compaction in history.compactions if compaction.start < time), default=0)


def _highest_before(observations: Iterable[tuple[float, int]]) -> Callable[[float], int]:
    """Return a function from a time to the highest revision that was observed strictly before it."""
    by_time = sorted(observations)
    highest = [0, *accumulate((revision for _, revision in by_time), max)]
    return lambda time: highest[bisect_left(by_time, (time,))]


# --- watches ------------------------------------------------------------------------------------------------------------


def ordered(history: History, log: ChangeLog) -> Iterator[str]:
    for watch in history.watches:
        for earlier, later in pairwise(watch.events):
            if later.revision < earlier.revision:
                yield f"{_name(watch)}: revision {later.revision} follows {earlier.revision}"


def unique(history: History, log: ChangeLog) -> Iterator[str]:
    for watch in history.watches:
        for (revision, key), count in Counter(map(_identity, watch.events)).items():
            if count > 1:
                yield f"{_name(watch)}: {key!r} at revision {revision} appears {count} times"


def reliable(history: History, log: ChangeLog) -> Iterator[str]:
    if history.stalled_watchers:
        yield f"the watches of {history.stalled_watchers} clients did not catch up"
    compacted = _compacted_by(history)
    for watch in history.watches:
        events = watch.events
        revisions = {event.revision for event in events}
        first = min(revisions, default=watch.first_revision)
        expected = {_identity(event): event for event in _due(watch, log, first, max([watch.must_reach, *revisions]))}
        for event in events:
            change = expected.get(_identity(event))
            # etcd reads the previous value when it sends the event, and omits a compacted one.
            if change and (not watch.request.prev_kv or (event.revision <= compacted and not event.previous)):
                change = replace(change, previous=None)
            if event != change:
                yield f"{_name(watch)}: got {event}, expected {change}"
        if missing := sorted({revision for revision, _ in expected} - revisions):
            yield f"{_name(watch)}: missed the revisions {missing[:10]}"


def atomic(history: History, log: ChangeLog) -> Iterator[str]:
    for watch in history.watches:
        for delivery in watch.deliveries:
            for revision, events in groupby(delivery.events, attrgetter("revision")):
                keys = {event.key for event in events}
                if missing := [event.key for event in _due(watch, log, revision, revision) if event.key not in keys]:
                    yield f"{_name(watch)}: a response with revision {revision} lacks {missing}"


def resumable(history: History, log: ChangeLog) -> Iterator[str]:
    compacted = _compacted_by(history)
    for stream in history.streams:
        if stream.status and stream.status not in RETRYABLE:
            yield f"a stream of endpoint {stream.endpoint} ended with {stream.status}, which clients treat as final"
    for watch in history.watches:
        if (first := min((event.revision for event in watch.events), default=None)) is not None:
            if first < watch.first_revision:
                yield f"{_name(watch)}: got revision {first} from before its start"
            elif skipped := _due(watch, log, watch.first_revision, first - 1):
                yield f"{_name(watch)}: began at revision {first}, and skipped {skipped[0].revision}"
        if watch.cancel_reason is not None and not watch.first_revision < watch.compact_revision <= compacted:
            yield f"{_name(watch)}: canceled with {watch.cancel_reason!r}, compact revision {watch.compact_revision}"


def bookmarkable(history: History, log: ChangeLog) -> Iterator[str]:
    for stream in history.streams:
        sent_before = _highest_before(
            (delivery.time, event.revision)
            for watch in stream.watches
            for delivery in watch.deliveries
            for event in delivery.events
        )
        for watch in stream.watches:
            last_event = progress = 0
            for delivery in watch.deliveries:
                if delivery.events:
                    if (first := delivery.events[0].revision) <= progress:
                        yield f"{_name(watch)}: an event of revision {first} follows progress {progress}"
                    last_event = delivery.events[-1].revision
                    continue
                sent = sent_before(delivery.time) if delivery.broadcast else last_event
                if delivery.revision < sent:
                    yield f"{_name(watch)}: progress {delivery.revision} follows an event of revision {sent}"
                first = max(watch.first_revision, last_event + 1, progress + 1)
                if pending := _due(watch, log, first, delivery.revision):
                    yield f"{_name(watch)}: progress {delivery.revision} came without revision {pending[0].revision}"
                progress = max(progress, delivery.revision)


def _due(watch: Watch, log: ChangeLog, first: int, last: int) -> list[Event]:
    """Return the events that match a watch, from the revision `first` to `last`."""
    request = watch.request
    return [
        event
        for event in log.between(first, last)
        if in_range(event.key, request.key, request.end) and not (request.no_put and event.current)
    ]


def _identity(event: Event) -> tuple[int, str]:
    return event.revision, event.key


def _name(watch: Watch) -> str:
    request = watch.request
    return f"watch of {request.key!r}..{request.end!r} from {watch.first_revision} at {watch.requested_at:.3f} s"
