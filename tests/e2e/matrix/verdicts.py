"""Decides whether what a user observed after an event is a failure."""

from fnmatch import fnmatchcase
from typing import NamedTuple

from tests.e2e.matrix.accepted import expected_refusal, page


class Verdict(NamedTuple):
    word: str
    """One of right, accepted, refused and FAULT."""
    text: str = ""

    @property
    def is_fault(self) -> bool:
        return self.word == "FAULT"


def fault(text: str) -> Verdict:
    return Verdict("FAULT", text)


def decide_verdict(feature: str, event: str, *, before: str, difference: str, refusal: str) -> Verdict:
    """`difference` is the observation if it has changed, and `refusal` the error if the event was refused."""
    expected, refusal = expected_refusal(feature, event), " ".join(refusal.split())
    if not fnmatchcase(refusal, expected):
        return fault(f"unexpected refusal: {refusal}" if refusal else f"not refused with: {expected}")
    if not difference:
        return Verdict("refused", refusal) if refusal else Verdict("right")
    if not refusal and (documented := page(feature, event, difference)):
        return Verdict("accepted", f"{difference} ({documented})")
    return fault(f"before: {before}; now: {difference}{refusal and f'; refused: {refusal}'}")
