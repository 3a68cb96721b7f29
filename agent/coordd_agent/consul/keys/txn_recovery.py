"""Rebuild the results of a committed transaction whose response was lost, as in a leader change.

The servers deduplicate the retry, but keep only the index and whether the transaction took effect.
So its reads are repeated, and used where the indexes prove that they give the same rows. The result
of a key's write follows from the write itself if the key has changed since.
"""

from msgspec.structs import replace

from coordd.messages.command import KvDelete, KvPut, Look, Register, Step
from coordd.messages.query import KvPair, ReadTransaction, Transacted
from coordd.types import Index


def query(steps: tuple[Step, ...], *, values: bool = False) -> ReadTransaction:
    """Return a query that repeats the reads of the steps, under the same step numbers. With
    `values`, all of them return values."""
    looks = (step.look and replace(step.look, optional=True, value=values or step.look.value) for step in steps)
    return ReadTransaction(tuple(Step(look=look) for look in looks))


def results_by_value(steps: tuple[Step, ...], committed: Index, current: Transacted) -> Transacted | None:
    """Return the results of a transaction across Raft groups, whose indexes can't be compared. They
    are known only if each step that returns a key has set it, and the key still has that value."""
    pairs, keys = dict(current.keys), []
    for number, step in enumerate(steps):
        if step.look is None:
            continue
        pair, put = pairs.get(number), step.change
        if pair is None or not isinstance(put, KvPut) or (pair.value, pair.flags) != (put.value, put.flags):
            return None
        keys.append((number, pair if step.look.value else replace(pair, value=b"")))
    return Transacted(committed, (), tuple(keys))


def results(steps: tuple[Step, ...], committed: Index, current: Transacted, changed: Index) -> Transacted | None:
    """Return the results of a transaction that took effect at index `committed`, or None if they
    can't be known. `current` is the result of `query`, and none of its rows has changed after `changed`."""
    if current.errors:
        return None
    indexes = {
        number: row.modify_index
        for rows in (current.keys, current.nodes, current.services, current.checks)
        for number, row in rows
    }
    pairs = dict(current.keys)
    written: dict[int, KvPair] = {}
    for number, step in enumerate(steps):
        if step.look is None:
            continue
        index = changed if step.look.prefix else indexes.get(number, changed)
        overwritten = any(_may_change(later, step.look) for later in steps[number + 1 :])
        if index < committed or (index == committed and not overwritten):
            continue
        if not isinstance(step.change, KvPut):
            return None
        written[number] = _written(step.change, committed, pairs.get(number))
    keys = [*(entry for entry in current.keys if entry[0] not in written), *written.items()]
    return replace(current, index=committed, keys=tuple(sorted(keys, key=lambda entry: entry[0])))


def _may_change(step: Step, look: Look) -> bool:
    match step.change:
        case KvPut(key=key) | KvDelete(key=key):
            return look.thing == "key" and (key.startswith(look.name) if look.prefix else key == look.name)
        case Register():
            return step.look == look
    return step.change is not None


def _written(put: KvPut, committed: Index, current: KvPair | None) -> KvPair:
    """Return the key as the write left it. Its create index, lock index and session are taken from
    the current row if the key has not been deleted since."""
    if current is None or current.create_index > committed:
        locks = int(bool(put.acquire))
        current = KvPair(
            put.key, value=b"", flags=0, create_index=committed, modify_index=committed, lock_index=locks, version=1
        )
    session = put.acquire or ("" if put.release else current.session)
    return replace(current, flags=put.flags, modify_index=committed, session=session)
