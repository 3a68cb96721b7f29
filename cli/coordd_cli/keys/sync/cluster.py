"""Read the keys under a prefix, and apply a plan's transactions."""

from collections.abc import Callable, Iterable, Sequence

from coordd.client import request_types
from coordd.client.request_types import expect
from coordd.errors import ConflictError, CoorddError, DeniedError, InvalidError, RequestError, reworded
from coordd.messages.command import Done, KvPut
from coordd.messages.query import KvGet, KvList, KvPairs
from coordd_cli.core import progress
from coordd_cli.core.connect import Link
from coordd_cli.core.render import shortened
from coordd_cli.keys import hidden_keys
from coordd_cli.keys.key_writes import write_keys
from coordd_cli.keys.sync.plan import SyncChange

_MAX_NAMED = 5
"""How many failed steps an error names."""
_STEP_ERRORS: dict[str, type[RequestError]] = {"denied": DeniedError, "invalid": InvalidError}


def read_listing(link: Link, prefix: str, desired: Iterable[str], *, prune: bool) -> tuple[KvPairs, bool]:
    """Return the keys under the prefix, and whether it may have others that the token can't read. The read is never
    stale, whatever the settings say.

    Raises: DeniedError if the token may not read a desired key or, with `prune`, the whole prefix.
    """
    result = link.client.read(KvList(prefix, with_expiring=True))
    listed = expect(result.value, KvPairs)
    if is_filtered := result.filtered and not hidden_keys.may_read_all(link, prefix):
        if prune:
            raise DeniedError(f"--prune requires permission to read all keys under {prefix!r}")
        # A list omits a forbidden key, but a read of that key fails.
        for key in sorted(set(desired) - {pair.key for pair in listed.pairs}):
            link.client.read(KvGet(key))
    return listed, is_filtered


def apply(
    link: Link, transactions: Sequence[Sequence[SyncChange]], on_commit: Callable[[int], None] = lambda index: None
) -> None:
    """Commit the transactions in order, and pass each index to `on_commit`.
    Raises: the first error, with how much was applied before it."""
    applied, total = 0, sum(map(len, transactions))
    with progress.phase("committing transactions"):
        for changes in progress.counted(transactions):
            try:
                on_commit(commit(link, changes))
            except CoorddError as error:
                if applied:
                    raise reworded(error, f"{error}; {applied} of {total} changes were applied before that") from error
                if isinstance(error, ConflictError | DeniedError | InvalidError):
                    raise reworded(error, f"nothing was changed: {error.text}") from error
                raise
            applied += len(changes)


def commit(link: Link, changes: Sequence[SyncChange]) -> int:
    """Write one batch of `split_into_transactions`, and return its index."""
    if changes[0].is_large and isinstance(put := changes[0].step().change, KvPut):
        return write_keys(link, [put])
    result = link.client.ask(request_types.transact(tuple(change.step() for change in changes)))
    if isinstance(result, Done):  # the reply to a retry has no details
        if not result.ok:
            raise ConflictError("the transaction was rolled back; run the command again")
    elif result.errors:
        reasons = [f"{shortened(changes[error.step].key)}: {error.text}" for error in result.errors[:_MAX_NAMED]]
        if len(result.errors) > _MAX_NAMED:
            reasons.append(f"{len(result.errors) - _MAX_NAMED} more")
        raise _STEP_ERRORS.get(result.errors[0].code, ConflictError)("; ".join(reasons))
    return result.index
