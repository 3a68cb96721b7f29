"""Helpers that fill and read ranges of keys."""

import random
from collections.abc import Callable

from coordd.messages import levels
from coordd.messages.key_bytes import text_of
from coordd.messages.keyspace import Choice, KvChange, KvOutcome, KvRead, Put, Range, ReadRange, SetHistory
from coordd_agent.etcd.keys import ALL
from tests.support.state.harness import StateHarness

LAYOUTS: dict[str, Callable[[int], bytes]] = {
    "text": lambda number: b"/jfs/%08d" % number,
    "juicefs": lambda number: b"/jfs\xfdA" + number.to_bytes(8, "big") + b"I",
    "seaweedfs": lambda number: b"dir\0%08d" % number,
    "integers": lambda number: (number << 16).to_bytes(4, "big"),
}
"""Keys that sort like their numbers."""


def with_history(path: str = ":memory:", level: int = levels.SUPPORTED) -> StateHarness:
    state = StateHarness(path, level=level)
    state.done(SetHistory())
    return state


def put_all(state: StateHarness, keys: list[bytes], value: bytes = b"", lease: str = "") -> None:
    for first in range(0, len(keys), 128):
        puts = tuple(Put(text_of(key), value, lease) for key in keys[first : first + 128])
        assert isinstance(state.run(KvChange(Choice(success=puts))), KvOutcome)


def read(state: StateHarness, operation: ReadRange) -> Range:
    result = state.get(KvOutcome, KvRead(operation)).result
    assert isinstance(result, Range)
    return result


PARTS = [b"\0", b"\1", b"a", b"b", b"/", b"\x7f", b"\x80", b"\xbf", b"\xc2", b"\xc3", b"\xf4", b"\xf8", b"\xff"]
PARTS += [text.encode() for text in "\x80¿Àé\ud7ff\ue000\U0010fe41\U0010ffff"]


def within(keys: set[bytes], key: bytes, end: bytes) -> list[bytes]:
    return sorted(name for name in keys if (name == key if not end else name >= key and (end == ALL or name < end)))


def random_key(rng: random.Random) -> bytes:
    return b"".join(rng.choices(PARTS, k=rng.randint(1, 4)))


def random_range(rng: random.Random) -> tuple[bytes, bytes]:
    key = ALL if rng.random() < 0.1 else random_key(rng)
    kept = key.rstrip(b"\xff")
    prefix_end = kept[:-1] + bytes((kept[-1] + 1,)) if kept else ALL
    return key, rng.choice([b"", ALL, key + b"\0", prefix_end, random_key(rng), random_key(rng), random_key(rng)])
