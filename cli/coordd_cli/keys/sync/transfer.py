"""Plan a copy or a move of keys, and decide which undo is exact. No I/O.

1. A put requires that its source and its destination are as they were read. A conditional deletion
   succeeds if the key is missing, so without the first condition a move would revive a deleted key.
2. If the destination already has the content, a move only deletes the source. That deletion
   requires that the destination is as it was read.
3. A put and the deletion of its source are in the same transaction, so an interrupted move can resume.
4. Keys of a session, lease or lock, and keys with a TTL, are never copied, changed or deleted.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from coordd.errors import ConflictError, InvalidError
from coordd.messages.codec import MAX_VALUE_BYTES
from coordd.messages.query import KvPair
from coordd_cli.core.render import shortened
from coordd_cli.keys.sync.plan import SyncChange, SyncPlan, is_held, split_into_transactions, with_prefix


class Transfer(NamedTuple):
    """A copy or a move, between two keys or between two prefixes that end with a slash."""

    source: str
    destination: str
    is_move: bool
    overwrite: bool = False
    prune: bool = False

    @property
    def is_prefix(self) -> bool:
        return self.source.endswith("/")

    @property
    def overlaps(self) -> bool:
        shorter, longer = sorted((self.source, self.destination), key=len)
        return longer.startswith(shorter) if self.is_prefix else shorter == longer

    def counterpart(self, key: str) -> str:
        """Return the destination of a source key."""
        return self.destination + key.removeprefix(self.source)


def select_sources(
    transfer: Transfer, pairs: Sequence[KvPair], expiring: Container[str] = ()
) -> tuple[dict[str, KvPair], list[str]]:
    """Return the keys to transfer by their destination, and the names of the held or expiring keys that a copy skips.
    Raises: ConflictError, InvalidError, or ConfigError if a destination is not a valid key."""
    sources = {transfer.counterpart(pair.key): pair for pair in pairs if not _is_exempt(pair, expiring)}
    if transfer.is_move or not sources:
        _refuse_exempt("move" if transfer.is_move else "copy", pairs, expiring)
    if large := [pair.key for pair in sources.values() if len(pair.value) > MAX_VALUE_BYTES]:
        raise InvalidError(f"a transaction can't write values above {MAX_VALUE_BYTES >> 10} KiB: {_names(large)}")
    with_prefix("", dict.fromkeys(sources, b""))  # validates the names
    return sources, [pair.key for pair in pairs if _is_exempt(pair, expiring)]


def _is_exempt(pair: KvPair, expiring: Container[str]) -> bool:
    return is_held(pair) or pair.key in expiring


def _refuse_exempt(verb: str, pairs: Sequence[KvPair], expiring: Container[str]) -> None:
    if held := [pair.key for pair in pairs if is_held(pair)]:
        raise ConflictError(f"can't {verb} keys that belong to a session, lease or lock: {_names(held)}")
    if with_ttl := [pair.key for pair in pairs if pair.key in expiring]:
        raise ConflictError(f"can't {verb} keys that have a TTL ({len(with_ttl)}): {_names(with_ttl)}")


def plan_transfer(
    transfer: Transfer,
    sources: Mapping[str, KvPair],
    skipped: Iterable[str],
    current: Iterable[KvPair],
    expiring: Container[str] = (),
) -> SyncPlan:
    """Compare the result of `select_sources` with the destination's `current` keys. Raises: ConflictError."""
    pairs = {pair.key: pair for pair in current}
    existing = sorted(pairs.keys() & sources.keys())
    _refuse_exempt("change", [pairs[key] for key in existing], expiring)
    same = {key for key in existing if (pairs[key].value, pairs[key].flags) == (sources[key].value, sources[key].flags)}
    if not transfer.overwrite and (different := [key for key in existing if key not in same]):
        raise ConflictError(f"keys exist with another value or other flags: {_names(different)}; use --overwrite")
    changes = []
    for key, source in sorted(sources.items()):
        if key not in same:
            changes.append(SyncChange(key, pairs.get(key), source.value, source.flags, requires=source))
        if transfer.is_move:
            changes.append(SyncChange(source.key, source, None, requires=pairs[key] if key in same else None))
    extra, protected = sorted(pairs.keys() - sources.keys()), set(map(transfer.counterpart, skipped))
    pruned = {key for key in extra if transfer.prune and key not in protected and not _is_exempt(pairs[key], expiring)}
    changes += [SyncChange(key, pairs[key], None) for key in extra if key in pruned]
    return SyncPlan(changes, len(same), [key for key in extra if key not in pruned])


def inverse(changes: Iterable[SyncChange]) -> list[SyncChange]:
    """Return the values and flags that the changed keys had."""
    return [
        SyncChange(change.key, None, change.old.value, change.old.flags)
        if change.old
        else SyncChange(change.key, None, None)
        for change in changes
    ]


def fits_one_undo(changes: Sequence[SyncChange]) -> bool:
    """Return whether the changes and their inverse are one transaction each. Between several
    transactions, retention could drop the versions that an undo needs."""
    undo = inverse(changes)
    if any(change.is_large for change in undo):  # `kv undo` can't restore the flags of such a value
        return False
    return len(split_into_transactions(changes)) == len(split_into_transactions(undo)) == 1


def reverse_is_atomic(transfer: Transfer, sources: Mapping[str, KvPair]) -> bool:
    reverse = Transfer(transfer.destination, transfer.source, is_move=True)
    moved = {pair.key: replace(pair, key=key) for key, pair in sources.items()}
    return len(split_into_transactions(plan_transfer(reverse, moved, (), ()).changes)) == 1


def _names(keys: Iterable[str]) -> str:
    return shortened(", ".join(keys))
