"""What programs that take locks write down, and the verdict on it.

A program relies on a lock from when it knows of its grant until it begins to give it back; if it never does, for as long as the
library has promised it the lock. All programs share one clock.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec


class Claim(msgspec.Struct, frozen=True, array_like=True, tag="claim"):
    """Somebody relies on a lock. Of several with one `id` the last one counts."""

    id: str
    lock: str
    token: int
    shared: bool
    places: int
    """0: one holder, or all who share it."""
    asked: float
    since: float
    until: float
    came: int = 0
    """Index of the first request for a lock by this session."""
    queued: int = 0
    """Index of the request that was granted, for which it has waited without a break. Another one than the first if it has shared
    the lock before, and may then go before others."""
    queued_at: float = 0.0

    def excludes(self, other: "Claim") -> bool:
        return not (self.shared and other.shared)


class Write(msgspec.Struct, frozen=True, array_like=True, tag="write"):
    """A write under the token of a claim was accepted, at that index."""

    claim: str
    index: int
    given_back: bool
    """The claim was over before it was sent."""


Line = Claim | Write


class Diary:
    """A line is there as soon as it is written, whatever becomes of its writer."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("ab", buffering=0)

    def write(self, line: Line) -> None:
        self._file.write(msgspec.json.encode(line) + b"\n")


def read(paths: Iterable[Path]) -> tuple[list[Claim], list[Write]]:
    claims: dict[str, Claim] = {}
    writes = []
    for path in paths:
        for text in path.read_bytes().split(b"\n")[:-1]:  # behind the last one is what is just being written
            line = msgspec.json.decode(text, type=Line)  # type: ignore[arg-type]
            if isinstance(line, Claim):
                claims[line.id] = line
            else:
                writes.append(line)
    return sorted(claims.values(), key=lambda claim: claim.since), writes


def faults(claims: Sequence[Claim], writes: Iterable[Write]) -> list[str]:
    """`claims`: in the order of `since`."""
    of_lock: dict[str, list[Claim]] = defaultdict(list)
    for claim in claims:
        of_lock[claim.lock].append(claim)
    found = []
    for of_one in of_lock.values():
        # A program that stood still when it was granted a lock may have learned of it when it was lost.
        relied_on = [claim for claim in of_one if claim.until > claim.since]
        found += _overlaps(relied_on) + _falling_tokens(relied_on) + _passed(of_one)
    return found + _stale_writes(claims, writes)


def _overlaps(claims: list[Claim]) -> list[str]:
    found, present = [], list[Claim]()
    for claim in claims:
        present = [one for one in present if one.until > claim.since]
        if claim.places:
            wrong = present if len(present) >= claim.places else []
        else:
            wrong = [one for one in present if one.excludes(claim)]
        if wrong:
            found.append(f"{claim} overlaps with {wrong}")
        present.append(claim)
    return found


def _falling_tokens(claims: list[Claim]) -> list[str]:
    """Of two holders that exclude each other the later one has the higher token; of others, if it asked after the grant."""
    found = []
    for place, claim in enumerate(claims):
        for earlier in claims[max(0, place - 50) : place]:
            in_order = earlier.since < claim.asked or (not claim.places and earlier.excludes(claim))
            if in_order and earlier.token >= claim.token and _turn(earlier) != _turn(claim):
                found.append(f"{claim} has no higher token than {earlier}")
    return found


def _passed(claims: list[Claim]) -> list[str]:
    """While somebody waits, nobody who came later gets what excludes him."""
    found, granted = [], sorted(claims, key=lambda claim: claim.token)
    tokens = [claim.token for claim in granted]
    for claim in claims:
        meanwhile = granted[bisect_right(tokens, claim.queued) : bisect_left(tokens, claim.token)]
        if passing := [one for one in meanwhile if one.came > claim.queued and one.excludes(claim)]:
            found.append(f"{claim} was passed by {passing}")
    return found


def _stale_writes(claims: Iterable[Claim], writes: Iterable[Write]) -> list[str]:
    known = {claim.id: claim for claim in claims}
    tokens: dict[tuple[str, bool], list[int]] = defaultdict(list)
    """Of each lock, those that end what is shared, and all."""
    for claim in sorted(known.values(), key=lambda claim: claim.token):
        if not claim.places:
            tokens[claim.lock, False].append(claim.token)
            if not claim.shared:
                tokens[claim.lock, True].append(claim.token)
    found = []
    for write in writes:
        claim = known[write.claim]
        ending = tokens[claim.lock, claim.shared]
        newer = ending[bisect_right(ending, claim.token) : bisect_right(ending, write.index)]
        if write.given_back or newer:
            found.append(f"{write} was accepted under {claim}, behind the grants {newer}")
    return found


def _turn(claim: Claim) -> str:
    """Who changes how it holds a lock has several claims."""
    return claim.id.partition("/")[0]
