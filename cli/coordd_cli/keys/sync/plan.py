"""Compute the changes that make the current keys match the desired values. No I/O."""

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from typing import Literal, NamedTuple

from coordd import limits
from coordd.errors import ConfigError, ConflictError, InvalidError
from coordd.messages.codec import MAX_LARGE_VALUE_BYTES, MAX_VALUE_BYTES
from coordd.messages.command import Expect, KvDelete, KvPut, Step
from coordd.messages.key_bytes import is_own_text
from coordd.messages.query import KvPair
from coordd_cli.core.render import shortened
from coordd_cli.keys.key_writes import records_holders

MAX_KEY_BYTES = limits.KV_KEY.size
MAX_STEPS = limits.TRANSACTION_STEPS.size
MAX_TRANSACTION_BYTES = MAX_LARGE_VALUE_BYTES
_STEP_BYTES = 64
"""An upper bound for the encoding of a step, without its key and value."""


class SyncChange(NamedTuple):
    """One key that differs. `old` is None if the key is created, and `new` if it is deleted."""

    key: str
    old: KvPair | None
    new: bytes | None
    flags: int | None = None
    """The flags to write. None keeps those of `old`."""
    requires: KvPair | None = None
    """Another key that must be unchanged, such as the source of a copy."""
    is_blind: bool = False
    """Whether the key was not read, so that the write is no compare-and-swap."""

    @property
    def is_large(self) -> bool:
        """Return whether only etcd's operations can write the value, and so no transaction."""
        return len(self.new or b"") > MAX_VALUE_BYTES

    @property
    def action(self) -> Literal["create", "update", "delete"]:
        return "create" if self.old is None else "delete" if self.new is None else "update"

    def step(self) -> Step:
        index, flags = (0, 0) if self.old is None else (self.old.modify_index, self.old.flags)
        expect = None if self.requires is None else Expect("key", self.requires.key, index=self.requires.modify_index)
        if self.new is None:
            return Step(expect, KvDelete(self.key, cas=index))
        cas = None if self.is_blind else index
        return Step(expect, KvPut(self.key, self.new, flags if self.flags is None else self.flags, cas=cas))


class SyncPlan(NamedTuple):
    changes: list[SyncChange]
    """Writes in key order, then deletions in key order. In a move, each deletion follows its write."""
    unchanged: int
    kept: list[str]
    """Keys that are not in the source, and are not deleted."""


def with_prefix(prefix: str, values: Mapping[str, bytes]) -> dict[str, bytes]:
    """Prepend the prefix to each key. Raises: ConfigError for a key that the servers would refuse."""
    desired = {prefix + name: value for name, value in values.items()}
    for key in desired:
        if not 0 < len(key.encode()) <= MAX_KEY_BYTES:
            raise ConfigError(f"invalid key '{shortened(key)}': expected 1 to {MAX_KEY_BYTES} bytes")
        if "\0" in key or not is_own_text(key):
            raise ConfigError(f"invalid key '{shortened(key)}': it contains NUL or a reserved character")
    return desired


def make_plan(
    desired: Mapping[str, bytes],
    current: Iterable[KvPair],
    *,
    prune: bool,
    keep: Container[str] = (),
    expiring: Container[str] = (),
) -> SyncPlan:
    """Compare the keys under one prefix. Keys in `keep` are not pruned. Keys in `expiring` are written even if they
    have the value, which removes their TTL. Raises: ConflictError if a held key would have to change."""
    pairs = {pair.key: pair for pair in current}
    writes = [
        SyncChange(key, pairs.get(key), value)
        for key, value in sorted(desired.items())
        if key not in pairs or pairs[key].value != value or key in expiring
    ]
    if held := [change.key for change in writes if change.old is not None and is_held(change.old)]:
        raise ConflictError(f"can't change keys that belong to a session, lease or lock: {shortened(', '.join(held))}")
    extra = sorted(pairs.keys() - desired.keys())
    deletions = [
        SyncChange(key, pairs[key], None) for key in extra if prune and key not in keep and not is_held(pairs[key])
    ]
    kept = [key for key in extra if not prune or key in keep or is_held(pairs[key])]
    return SyncPlan(writes + deletions, len(desired) - len(writes), kept)


def plan_import(writes: Iterable[KvPut]) -> list[SyncChange]:
    """Return the last write of each key. Large values come first, because each takes a transaction of its own, and
    only they need the watch history. Raises: InvalidError for a key that the servers would refuse."""
    last = {write.key: SyncChange(write.key, None, write.value, write.flags, is_blind=True) for write in writes}
    try:
        with_prefix("", dict.fromkeys(last, b""))
    except ConfigError as error:
        raise InvalidError(f"nothing was changed: {error}") from error
    return sorted(last.values(), key=lambda change: not change.is_large)


def is_held(pair: KvPair) -> bool:
    return bool(pair.session) or records_holders(pair.flags)


def split_into_transactions(changes: Iterable[SyncChange]) -> list[list[SyncChange]]:
    """Split the changes, in order, into as few transactions as the limits allow. A write stays with the
    deletion of its source."""
    batches: list[list[SyncChange]] = []
    free = 0
    for unit in _inseparable(changes):
        size = sum(map(_size, unit))
        if size > free or len(batches[-1]) + len(unit) > MAX_STEPS:
            batches.append([])
            free = MAX_TRANSACTION_BYTES
        batches[-1].extend(unit)
        free -= size
    return batches


def _inseparable(changes: Iterable[SyncChange]) -> Iterator[list[SyncChange]]:
    unit: list[SyncChange] = []
    for change in changes:
        if unit and (unit[-1].requires is None or unit[-1].requires.key != change.key):
            yield unit
            unit = []
        unit.append(change)
    if unit:
        yield unit


def _size(change: SyncChange) -> int:
    if change.is_large:
        return MAX_TRANSACTION_BYTES
    condition = 0 if change.requires is None else len(change.requires.key.encode()) + _STEP_BYTES
    return len(change.key.encode()) + len(change.new or b"") + _STEP_BYTES + condition


def atomicity_obstacle(transactions: Sequence[Sequence[SyncChange]]) -> str:
    """Return why these transactions need `--non-atomic`, or ""."""
    if len(transactions) <= 1:
        return ""
    return (
        f"{sum(map(len, transactions))} changes exceed one transaction ({MAX_STEPS} keys or "
        f"{MAX_TRANSACTION_BYTES / 2**20:g} MiB, and {MAX_VALUE_BYTES >> 10} KiB for a value); "
        f"--non-atomic applies them in {len(transactions)}, and readers may see part of the change"
    )
