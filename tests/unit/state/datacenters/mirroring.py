"""Helpers that mirror a key prefix from one state machine to another."""

from coordd.messages.datacenter import JoinDatacenter, ServerElsewhere
from coordd.messages.mirror import CopyKeys, CopyPart, ListCopies, MirrorInfo, Mirrors
from coordd.messages.query import KvList, KvPairs
from tests.support.state.harness import StateHarness

APP = "app/"


def cluster(name: str) -> StateHarness:
    state = StateHarness()
    state.configure(name, name)
    state.raise_level(7)
    for other in ("dc1", "dc2", "dc3"):
        state.done(JoinDatacenter(other, other, (ServerElsewhere("10.0.0.1:8311", "k" * 40),), "here"))
    return state


def pairs(state: StateHarness, prefix: str = APP) -> dict[str, tuple[bytes, int]]:
    return {pair.key: (pair.value, pair.flags) for pair in state.get(KvPairs, KvList(prefix)).pairs}


def info(state: StateHarness, prefix: str = APP) -> MirrorInfo:
    mirrors = state.get(Mirrors, ListCopies())
    (mirror,) = [copy for copy in mirrors.copies if copy.prefix == prefix]
    return mirror


def part(here: StateHarness, there: StateHarness, prefix: str = APP) -> CopyPart:
    return there.get(CopyPart, info(here, prefix).next_read())


def pull(here: StateHarness, there: StateHarness, prefix: str = APP, maximum: int = 1000) -> None:
    """Apply chunks from `there` until the mirror has caught up or stopped."""
    for _ in range(maximum):
        chunk = part(here, there, prefix)
        here.run(CopyKeys(prefix, info(here, prefix).datacenter, chunk))
        mirror = info(here, prefix)
        if mirror.stopped or (mirror.whole and not chunk.more):
            return
