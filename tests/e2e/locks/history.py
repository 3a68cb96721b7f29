"""The history that lock holders record, and its checker.

A holder relies on a lock from when it learns of the grant until it begins the release or, without a release, until
the deadline that the library gave it. All holders share one clock.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec


class Claim(msgspec.Struct, frozen=True, array_like=True, tag="claim"):
    """The period in which a holder relies on a lock. A later record with the same `id` replaces an earlier one."""

    id: str
    lock: str
    token: int
    shared: bool
    limit: int
    """The limit of a semaphore, or 0 for an exclusive or shared lock."""
    requested_at: float
    since: float
    until: float
    first_index: int = 0
    """The index of this session's first lock request, or 0 if that was not answered and may have been queued."""
    queued: int = 0
    """The index of the granted request. It differs from `first_index` for an upgrade, which may overtake waiters."""
    queued_at: float = 0.0

    def excludes(self, other: Claim) -> bool:
        return not (self.shared and other.shared)


class Write(msgspec.Struct, frozen=True, array_like=True, tag="write"):
    """An accepted write under the fencing token of a claim."""

    claim: str
    index: int
    after_release: bool
    """Whether the write was sent after the claim had ended."""


Line = Claim | Write


class HistoryWriter:
    """An unbuffered file, so that each record survives a kill of its writer."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("ab", buffering=0)

    def write(self, line: Line) -> None:
        self._file.write(msgspec.json.encode(line) + b"\n")


def read(paths: Iterable[Path]) -> tuple[list[Claim], list[Write]]:
    claims: dict[str, Claim] = {}
    writes = []
    for path in paths:
        for text in path.read_bytes().split(b"\n")[:-1]:  # the last line may be incomplete
            line = msgspec.json.decode(text, type=Line)
            if isinstance(line, Claim):
                claims[line.id] = line
            else:
                writes.append(line)
    return sorted(claims.values(), key=lambda claim: claim.since), writes


def violations(claims: Sequence[Claim], writes: Iterable[Write]) -> list[str]:
    """Return all violations. `claims` must be sorted by `since`."""
    by_lock: dict[str, list[Claim]] = defaultdict(list)
    for claim in claims:
        by_lock[claim.lock].append(claim)
    problems = []
    for lock_claims in by_lock.values():
        # A paused holder may learn of a grant only after it has expired.
        relied_on = [claim for claim in lock_claims if claim.until > claim.since]
        problems += _overlaps(relied_on) + _falling_tokens(relied_on) + _overtaken(lock_claims)
    return problems + _stale_writes(claims, writes)


def _overlaps(claims: list[Claim]) -> list[str]:
    problems, present = [], list[Claim]()
    for claim in claims:
        present = [other for other in present if other.until > claim.since]
        if claim.limit:
            conflicting = present if len(present) >= claim.limit else []
        else:
            conflicting = [other for other in present if other.excludes(claim)]
        if conflicting:
            problems.append(f"{claim} overlaps with {conflicting}")
        present.append(claim)
    return problems


def _falling_tokens(claims: list[Claim]) -> list[str]:
    """Check that tokens increase between exclusive holders, and between any grant and a later request."""
    problems = []
    for position, claim in enumerate(claims):
        for earlier in claims[max(0, position - 50) : position]:
            in_order = earlier.since < claim.requested_at or (not claim.limit and earlier.excludes(claim))
            if in_order and earlier.token >= claim.token and _acquisition(earlier) != _acquisition(claim):
                problems.append(f"{claim} has no higher token than {earlier}")
    return problems


def _overtaken(claims: list[Claim]) -> list[str]:
    """Check FIFO order: no later request is granted ahead of a conflicting waiter."""
    problems, granted = [], sorted(claims, key=lambda claim: claim.token)
    tokens = [claim.token for claim in granted]
    for claim in claims:
        meanwhile = granted[bisect_right(tokens, claim.queued) : bisect_left(tokens, claim.token)]
        if passing := [other for other in meanwhile if other.first_index > claim.queued and other.excludes(claim)]:
            problems.append(f"{claim} was passed by {passing}")
    return problems


def _stale_writes(claims: Iterable[Claim], writes: Iterable[Write]) -> list[str]:
    known = {claim.id: claim for claim in claims}
    tokens: dict[tuple[str, bool], list[int]] = defaultdict(list)
    """The tokens that fence off a claim, by lock and by whether that claim is shared."""
    for claim in sorted(known.values(), key=lambda claim: claim.token):
        if not claim.limit:
            tokens[claim.lock, False].append(claim.token)
            if not claim.shared:
                tokens[claim.lock, True].append(claim.token)
    problems = []
    for write in writes:
        claim = known[write.claim]
        ending = tokens[claim.lock, claim.shared]
        newer = ending[bisect_right(ending, claim.token) : bisect_right(ending, write.index)]
        if write.after_release or newer:
            problems.append(f"{write} was accepted under {claim}, after the grants {newer}")
    return problems


def _acquisition(claim: Claim) -> str:
    """Return the id that the claims of one acquisition share across upgrades and downgrades."""
    return claim.id.partition("/")[0]
