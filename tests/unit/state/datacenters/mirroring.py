"""Helpers that mirror a key prefix from one state machine to another."""

from coordd.messages.mirror import CopyKeys, CopyPart, ListCopies, MirrorInfo, Mirrors, ReadCopy
from coordd.messages.query import KvList, KvPairs
from tests.unit.state.harness import StateHarness

APP = "app/"


def pairs(state: StateHarness, prefix: str = APP) -> dict[str, tuple[bytes, int]]:
    return {pair.key: (pair.value, pair.flags) for pair in state.get(KvPairs, KvList(prefix)).pairs}


def info(state: StateHarness, prefix: str = APP) -> MirrorInfo:
    found = state.get(Mirrors, ListCopies())
    (one,) = [copy for copy in found.copies if copy.prefix == prefix]
    return one


def part(here: StateHarness, there: StateHarness, prefix: str = APP) -> CopyPart:
    return there.get(CopyPart, ReadCopy(prefix, info(here, prefix).position))


def pull(here: StateHarness, there: StateHarness, prefix: str = APP, maximum: int = 1000) -> None:
    """Copy until nothing is left to copy."""
    for _ in range(maximum):
        one = part(here, there, prefix)
        here.run(CopyKeys(prefix, info(here, prefix).datacenter, one))
        now = info(here, prefix)
        if now.stopped or (now.whole and not one.more):
            return
