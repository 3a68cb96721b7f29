"""Each check of leases, locks and elections accepts a correct history, and detects a broken one."""

from typing import Any

import pytest

from tests.correctness.etcd_guarantees.activity import LEASE_MINIMUM, lease_activity
from tests.correctness.etcd_guarantees.checks import violations
from tests.correctness.etcd_guarantees.history import (
    Claim,
    Event,
    Get,
    History,
    KeyValue,
    LeaderRead,
    Lease,
    Operation,
    Put,
    Renewal,
    Request,
    Response,
)

TTL = 5
END_S = 20


def revision(time: float) -> int:
    """Return the revision of a change at this time. Probes have the revisions that end in 5."""
    return round(time * 100)


class Run:
    """Builds a history in which endpoint 0 acknowledges a write every 0.1 s, except during a stall."""

    def __init__(self, *, stall: tuple[float, float] = (0, 0), **fields: Any) -> None:
        self.history = History(**fields)
        for time in (tenth / 10 + 0.05 for tenth in range(10 * END_S)):
            if not stall[0] <= time < stall[1]:
                self.put(time, f"probe/{time:.2f}")

    def put(self, time: float, key: str, lease: int = 0) -> Run:
        request, response = Request((Put(key, "", lease=lease),)), Response(revision(time), ((),))
        self.history.operations.append(Operation(0, time - 0.001, time + 0.001, request, response))
        return self._create(time, key, lease)

    def _create(self, time: float, key: str, lease: int) -> Run:
        self.history.changes.append(Event(revision(time), key, pair(time, key, lease)))
        return self

    def delete(self, time: float, *keys: str) -> Run:
        self.history.changes += [Event(revision(time), key, None) for key in keys]
        return self

    def lease(self, *renewals: Renewal, end: float | None, revoked_at: float | None = None) -> Run:
        """Grant lease 1 at time 0, with the keys `a` and `b`, which are deleted at `end`."""
        self.history.leases.append(Lease(1, TTL, 0, 0.01, list(renewals), revoked_at))
        self.put(0.1, "a", 1).put(0.2, "b", 1)
        return self if end is None else self.delete(end, "a", "b")

    def claim(self, lease: int, start: float, end: float | None, release: float | None, **fields: Any) -> Run:
        """Add a claim to `job` whose lease outlasts the run, unless `ttl` is given."""
        self.history.leases.append(Lease(lease, fields.pop("ttl", 2 * END_S), 0, 0.01))
        claim = Claim(0, "job", lease, start - 0.001, end=end, release_start=release, **fields)
        self.history.claims.append(claim)
        self._create(start, claim.key, lease)
        return self if release is None else self.delete(release + 0.01, claim.key)

    def add(self, operation: Operation) -> Run:
        self.history.operations.append(operation)
        return self

    def register(self, time: float, *members: KeyValue) -> Run:
        """Put a key and list the keys `a` and `b` in one transaction."""
        request, response = Request((Put("new", ""), Get("a", "c"))), Response(revision(time), ((), members))
        return self.add(Operation(0, time - 0.001, time + 0.001, request, response))._create(time, "new", 0)


def pair(time: float, key: str, lease: int) -> KeyValue:
    return KeyValue(key, "", revision(time), revision(time), 1, lease)


def acknowledged(start: float) -> Renewal:
    return Renewal(0, start, start + 0.01, TTL)


def refused(start: float, end: float) -> Renewal:
    return Renewal(0, start, end, 0)


def first_holder(**fields: Any) -> Run:
    """Return a run in which lease 1 holds `job` from 1 s to 3 s."""
    return Run(**fields).claim(1, 1, 1.01, 3)


CORRECT = {
    "expiry after the TTL": Run().lease(end=5.1),
    "expiry after a renewal": Run().lease(acknowledged(3), end=8.1),
    "revocation": Run().lease(end=2, revoked_at=1.9),
    "renewal at the last moment": Run().lease(refused(4.5, 5.2), end=5.1),
    "renewal during a stall": Run(stall=(2.5, 5)).lease(refused(2, 5.2), end=5.1),
    "renewal during an outage": Run(outages=[(2.5, 4.5)]).lease(refused(2, 5.2), end=5.1),
    "renewal at an unresponsive endpoint": Run().lease(Renewal(1, 2, 5.2, 0), end=5.1),
    "renewal on a stream that broke": Run().lease(Renewal(0, 2, 2.1), end=5.1),
    "late expiry after a stall": Run(stall=(2, 9)).lease(end=13),
    "late expiry after an outage": Run(outages=[(4, 6)]).lease(end=12),
    "late expiry after an election": Run(terms={1: 0, 2: 9}).lease(end=12),
    "late expiry after a renewal with an unknown outcome": Run().lease(Renewal(0, 2, 2.1), end=12),
    "transaction before an expiry": Run().lease(end=5.2).register(5.1, pair(0.1, "a", 1), pair(0.2, "b", 1)),
    "transaction that follows an expiry in its revision": Run().lease(end=5.1).register(5.1),
    "handover": first_holder().claim(2, 2, 3.1, 4),
    "handover after an expiry": Run().claim(1, 1, 1.01, None, ttl=3).delete(3.1, "job/1").claim(2, 2, 3.2, 4),
    "late handover after a stall": first_holder(stall=(3.5, 8)).claim(2, 2, 8.1, 9),
    "waiter that fails in an outage": first_holder(outages=[(2.4, 2.6)]).claim(2, 2, 2.5, None, error="no leader"),
    "campaign that returns after its lease expired": first_holder()
    .claim(2, 2, 3.1, None, ttl=2, is_campaign=True)
    .delete(2.5, "job/2"),
    "leader reads during a handover": first_holder(
        leader_reads=[LeaderRead(2.9, 3.2, "job", "job/1"), LeaderRead(2.9, 3.2, "job", "job/2")]
    ).claim(2, 2, 3.1, 4),
}

BROKEN = {
    "linearizable": {
        "transaction lists keys that expire in its revision": Run()
        .lease(end=5.1)
        .register(5.1, pair(0.1, "a", 1), pair(0.2, "b", 1)),
        "key without a lease is deleted": Run().put(1, "a").delete(2, "a"),
    },
    "renewed": {
        "expiry before the TTL": Run().lease(end=4.8),
        "expiry despite an acknowledged renewal": Run(outages=[(0, 20)]).lease(acknowledged(3), end=7),
        "expiry while a renewal is queued": Run().lease(refused(2, 5.2), end=5.1),
        "expiry after several queued renewals": Run().lease(Renewal(0, 2), Renewal(0, 5), end=8),
        "refused renewal": Run().lease(refused(4.5, 4.6), end=5.1),
        "refused put": Run().lease(end=5.1).add(Operation(0, 1, 2, Request((Put("c", "", lease=1),)), "no lease")),
        "waiter loses its key": first_holder().claim(2, 2, None, None).delete(2.5, "job/2"),
    },
    "expiring": {
        "late expiry": Run().lease(end=8.5),
        "no expiry": Run().lease(acknowledged(3), end=None),
        "late expiry long after an outage": Run(outages=[(1, 2)]).lease(end=11),
    },
    "attached": {
        "keys are deleted in two revisions": Run().lease(end=None).delete(5.1, "a").delete(5.2, "b"),
        "key is attached after the expiry": Run().lease(end=5.1).put(6, "c", 1),
    },
    "exclusive": {
        "two holders": first_holder().claim(2, 2, 2.5, 4),
        "two leaders": first_holder().claim(2, 2, 2.5, 4, is_campaign=True),
        "waiter is overtaken": first_holder().claim(2, 2, 4.1, 5).claim(3, 2.5, 3.1, 4),
        "lock returns after its lease expired": first_holder().claim(2, 2, 3.1, None, ttl=2).delete(2.5, "job/2"),
        "former leader is reported": first_holder(leader_reads=[LeaderRead(3.5, 3.6, "job", "job/1")]),
        "waiter is reported as the leader": first_holder(leader_reads=[LeaderRead(2.5, 2.6, "job", "job/2")]).claim(
            2, 2, 3.1, 4
        ),
    },
    "served": {
        "waiter is never served": first_holder().claim(2, 2, None, None),
        "waiter is served late": first_holder().claim(2, 2, 7, 8),
        "waiter fails": first_holder().claim(2, 2, 2.5, None, error="required revision has been compacted"),
        "released key stays": Run().claim(1, 1, 1.01, None, release_end=2),
    },
}


@pytest.mark.parametrize("name", CORRECT)
def test_correct_history_passes(name: str) -> None:
    assert violations(CORRECT[name].history) == {}


@pytest.mark.parametrize(
    ("guarantee", "name"), [(guarantee, name) for guarantee in BROKEN for name in BROKEN[guarantee]]
)
def test_broken_history_violates_only_its_guarantee(guarantee: str, name: str) -> None:
    assert list(violations(BROKEN[guarantee][name].history)) == [guarantee]


def test_empty_history_has_no_activity() -> None:
    assert lease_activity(History()) == dict.fromkeys(LEASE_MINIMUM, 0)


@pytest.mark.parametrize(("stall", "count"), [((0, 0), 1), ((3, 8), 0)])
def test_activity_counts_only_what_happened_in_responsive_time(stall: tuple[float, float], count: int) -> None:
    counts = lease_activity(Run(stall=stall).lease(acknowledged(3), end=8.1).history)
    assert (counts["renewals in time"], counts["timed expiries"], counts["expired leases"]) == (count, count, 1)
