"""Write many keys for one command, continuing if the cluster rejects some of them."""

from collections.abc import Collection, Iterable, Iterator
from typing import cast

from coordd.client.recipes import elections, semaphores
from coordd.errors import ConflictError, RequestError, reworded
from coordd.messages.codec import MAX_VALUE_BYTES
from coordd.messages.command import Command, Done, KvPut
from coordd.messages.keyspace import Choice, Compare, KvChange, KvOutcome, Put, TxnResult
from coordd_cli.core import progress
from coordd_cli.core.connect import Link

_MAX_NAMED = 10
"""How many refused keys an error names."""


def records_holders(flags: int) -> bool:
    """Return whether a key with these flags records the holders of a lock, election or semaphore.
    Such a value would be wrong at another time or in another cluster."""
    return flags in (elections.FLAGS, semaphores.FLAGS)


def write_keys(link: Link, writes: Collection[KvPut], *, written_before: int = 0) -> int:
    """Write what can be written, and return the highest index. The last write of a key wins.
    Raises: the first refusal, with the names of the refused keys."""
    refused: list[tuple[str, RequestError]] = []
    index = 0
    with progress.phase("writing keys"):
        for write, outcome in zip(progress.counted(writes), _outcomes(link, writes), strict=True):
            if isinstance(outcome, RequestError):
                refused.append((write.key, outcome))
            elif not _has_changed(outcome):
                refused.append((write.key, ConflictError("modified concurrently, so left unchanged")))
            else:
                index = max(index, cast(Done | KvOutcome, outcome).index)
    if not refused:
        return index
    reasons: dict[str, list[str]] = {}
    for key, error in refused[:_MAX_NAMED]:
        reasons.setdefault(error.text, []).append(key)
    parts = [f"{', '.join(keys)}: {reason}" for reason, keys in reasons.items()]
    if len(refused) > _MAX_NAMED:
        parts.append(f"{len(refused) - _MAX_NAMED} more were refused")
    raise reworded(refused[0][1], f"{'; '.join(parts)}. Keys written: {written_before + len(writes) - len(refused)}")


def _outcomes(link: Link, writes: Iterable[KvPut]) -> Iterator[object]:
    """Pipeline the writes, but wait before a key is written again, because HTTP does not order concurrent requests."""
    pending: dict[str, KvPut] = {}
    for write in writes:
        if write.key in pending:
            yield from link.outcomes(map(_command, pending.values()))
            pending = {}
        pending[write.key] = write
    yield from link.outcomes(map(_command, pending.values()))


def _command(write: KvPut) -> Command:
    """Return the command that writes this key. Large values need the command used for etcd's
    API."""
    if len(write.value) <= MAX_VALUE_BYTES:
        return write
    condition = () if write.cas is None else (Compare(write.key, "modify", "=", write.cas),)
    return KvChange(Choice(condition, (Put(write.key, write.value),)))


def _has_changed(outcome: object) -> bool:
    if isinstance(outcome, KvOutcome):
        return isinstance(outcome.result, TxnResult) and outcome.result.succeeded
    return isinstance(outcome, Done) and outcome.ok
