"""One pure function for each guarantee of leases, locks and elections.

A lease *ends* in the revision that deletes its keys. Times come from the clients' clock, and
deadlines count responsive time (`timeline.py`).
"""

import math
from collections.abc import Iterator
from itertools import groupby
from operator import attrgetter
from typing import TypeAlias

from tests.correctness.etcd_guarantees.history import Claim, History, KeyValue, Lease, Put
from tests.correctness.etcd_guarantees.model import ChangeLog, ended_lease
from tests.correctness.etcd_guarantees.timeline import Timeline

IN_TIME_S = 1.5
"""A renewal is in time if its endpoint was responsive for this long before the lease was due."""
EXPIRY_SLACK_S = 3.0
"""Responsive time after its TTL within which a lease must expire."""
HANDOVER_S = 3.0
"""Responsive time within which the oldest claim's call must return."""
REQUEST_S = 7.0
"""How long an endpoint may keep trying a request whose client is gone."""

_Turns: TypeAlias = dict[str, list[tuple[int, float]]]


def lease_ends(history: History, log: ChangeLog) -> dict[int, int]:
    """Return the revision in which each lease first lost a key that its client had not given up."""
    given_up = {
        claim.key for claim in history.claims if claim.error or claim.cancelled_calls or claim.release_start is not None
    }
    ends: dict[int, int] = {}
    for revision, events in log.events.items():
        for event in events:
            if (lease := ended_lease(event)) and event.key not in given_up:
                ends.setdefault(lease, revision)
    return ends


def valid_until(lease: Lease, timeline: Timeline | None = None) -> float:
    """Return the time before which a lease must not end.

    Acknowledged renewals count. With a timeline, so do renewals that were sent in time.
    """
    until = lease.requested_at + lease.ttl
    for renewal in sorted(lease.renewals, key=attrgetter("start")):
        is_lost = renewal.ttl is None and renewal.end is not None
        due = min(until, renewal.end or math.inf) if is_lost else until
        if renewal.ttl or (timeline and timeline.responsive_s(renewal.start, due, renewal.endpoint) >= IN_TIME_S):
            until = max(until, renewal.start + lease.ttl)
    return until if lease.revoked_at is None else min(until, lease.revoked_at)


def renewed(history: History, log: ChangeLog, timeline: Timeline) -> Iterator[str]:
    gone = {lease: timeline.committed_by(revision) for lease, revision in lease_ends(history, log).items()}
    for operation in history.operations:
        leases = {action.lease for action in operation.request.success if isinstance(action, Put)} - {0}
        if operation.outcome == "no lease" and len(leases) == 1:
            (refused,) = leases
            gone[refused] = min(gone.get(refused, math.inf), operation.end)
    for lease in history.leases:
        refusals = [renewal.end for renewal in lease.renewals if renewal.ttl == 0 and renewal.end is not None]
        gone_at = min([gone.get(lease.id, math.inf), *refusals])
        if gone_at < math.inf and gone_at < (until := valid_until(lease, timeline)):
            how = "acknowledged" if gone_at < valid_until(lease) else "sent in time"
            yield f"{_name(lease)} was gone at {gone_at:.3f} s, but renewals that were {how} last until {until:.3f} s"


def expiry_windows(history: History, log: ChangeLog, timeline: Timeline) -> Iterator[tuple[Lease, float, float]]:
    """Yield each lease with keys, when it was last renewed at the latest, and when it was last seen."""
    ends = lease_ends(history, log)
    with_keys = {pair.lease for pair in log.state_at(max(log.revisions, default=0)).values()}
    for lease in history.leases:
        if lease.id in ends or lease.id in with_keys:
            last_renewal = max(
                (
                    math.inf if renewal.end is None else renewal.end + REQUEST_S * (renewal.ttl is None)
                    for renewal in lease.renewals
                    if renewal.ttl != 0
                ),
                default=lease.granted_at,
            )
            yield lease, last_renewal, timeline.committed_after(ends.get(lease.id, log.revisions[-1] + 1))


def expiring(history: History, log: ChangeLog, timeline: Timeline) -> Iterator[str]:
    for lease, last_renewal, last_seen in expiry_windows(history, log, timeline):
        if timeline.responsive_s(last_renewal, last_seen) > lease.ttl + EXPIRY_SLACK_S:
            yield f"{_name(lease)} was not renewed after {last_renewal:.3f} s, but had its keys at {last_seen:.3f} s"


def attached(history: History, log: ChangeLog, timeline: Timeline) -> Iterator[str]:
    ends = lease_ends(history, log)
    for revision in sorted(set(ends.values())):
        if left := [pair.key for pair in log.state_at(revision).values() if ends.get(pair.lease) == revision]:
            yield f"leases ended at revision {revision} without {len(left)} of their keys, such as {left[0]!r}"
    for revision, events in log.events.items():
        for event in events:
            if event.current and (end := ends.get(event.current.lease, revision)) < revision:
                yield f"revision {revision} put {event.key!r} on a lease that ended at revision {end}"


def exclusive(history: History, log: ChangeLog, timeline: Timeline) -> Iterator[str]:
    leases = {lease.id: lease for lease in history.leases}
    turns = _turns(history, log)
    created = {event.key: event.current.create_revision for event in history.changes if event.current}
    holders = [(claim.name, claim.acquired_at, claim) for claim in history.claims if claim.acquired_at is not None]
    for name, group in groupby(sorted(holders, key=lambda holder: holder[:2]), lambda holder: holder[0]):
        held_until = -math.inf
        for _, acquired_at, claim in group:
            since, revision = timeline.revisions(acquired_at, acquired_at)
            # etcd's Campaign also returns if its lease has expired meanwhile, once no older claim is left.
            oldest = _oldest(log, name, int(revision)) if revision < math.inf else None
            until = min(valid_until(leases[claim.lease]), claim.release_start or math.inf)
            if acquired_at < min(held_until, until):
                yield f"{_call(claim)} returned while another client held it until {held_until:.3f} s"
            elif claim.cancelled_calls:  # the key may have been created several times
                if acquired_at < until and not _was_oldest(turns, claim.key, since, revision):
                    yield f"{_call(claim)} returned, but a cancelled call has deleted its key"
            elif oldest and oldest.create_revision < created.get(claim.key, math.inf) < math.inf:
                yield f"{_call(claim)} returned, but the older claim {oldest.key!r} existed at revision {revision}"
            elif claim.key not in (created if claim.is_campaign else turns):
                yield f"{_call(claim)} returned, but its key never was the oldest"
            held_until = max(held_until, until)
    for read in history.leader_reads:
        first, last = timeline.revisions(read.start, read.end)
        if not _was_oldest(turns, read.key, first, last):
            yield f"{read}: this key was not the oldest claim at any revision from {first} to {last}"


def served(history: History, log: ChangeLog, timeline: Timeline) -> Iterator[str]:
    leases = {lease.id: lease for lease in history.leases}
    turns = _turns(history, log)
    for claim in history.claims:
        end, valid = claim.end or math.inf, valid_until(leases[claim.lease])
        for first, last in turns.get(claim.key, ()):
            turn = max(timeline.committed_by(first), claim.start)
            turn_end = timeline.committed_after(last) if claim.cancelled_calls else math.inf
            if timeline.responsive_s(turn, min(end, valid, turn_end), claim.endpoint) > HANDOVER_S:
                yield f"{_call(claim)} kept waiting, although its key was the oldest from {turn:.3f} s"
        if claim.error and end < valid and timeline.was_responsive(claim.start, end, claim.endpoint):
            yield f"{_call(claim)} failed without a fault: {claim.error}"
        elif "lease not found" in claim.error and end < valid:
            yield f"{_call(claim)} reported its valid lease as not found"
        if claim.release_end is not None and not claim.cancelled_calls:
            _, revision = timeline.revisions(claim.release_end, claim.release_end)
            if revision < math.inf and claim.key in log.state_at(int(revision)):
                yield f"{_call(claim)} was released, but its key existed at revision {revision}"


LEASE_CHECKS = renewed, expiring, attached, exclusive, served


def _oldest(log: ChangeLog, name: str, revision: int) -> KeyValue | None:
    claims = (pair for key, pair in log.state_at(revision).items() if key.startswith(f"{name}/"))
    return min(claims, key=attrgetter("create_revision"), default=None)


def _turns(history: History, log: ChangeLog) -> _Turns:
    """Return the ranges of revisions, without their ends, in which each claim's key was the oldest."""
    names = {claim.key: claim.name for claim in history.claims}
    turns: _Turns = {}
    current: dict[str, str] = {}
    for revision, events in log.events.items():
        for name in {names[event.key] for event in events if event.key in names}:
            if former := current.pop(name, ""):
                turns[former][-1] = turns[former][-1][0], revision
            if oldest := _oldest(log, name, revision):
                first = turns[former].pop()[0] if oldest.key == former else revision
                turns.setdefault(oldest.key, []).append((first, math.inf))
                current[name] = oldest.key
    return turns


def _was_oldest(turns: _Turns, key: str, first: int, last: float) -> bool:
    """Return whether a key was the oldest claim at any revision from `first` to `last`."""
    return any(start <= last and first < end for start, end in turns.get(key, ()))


def _name(lease: Lease) -> str:
    return f"lease {lease.id:x} with a TTL of {lease.ttl} s"


def _call(claim: Claim) -> str:
    method = "Campaign" if claim.is_campaign else "Lock"
    return f"{method} with the key {claim.key!r} at endpoint {claim.endpoint}, begun at {claim.start:.3f} s,"
