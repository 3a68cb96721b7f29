"""Restore the keys under one prefix from a backup.

Keys that were deleted or changed since the backup get their old values back. Newer keys and the
rest of the state are kept. Each write is a compare-and-swap, so no concurrent change is lost.

Ephemeral keys (with a TTL, or bound to a process, session or lease) are not restored, because they
would never expire. Neither are keys that record lock holders or that a session holds now: clients
use them to find their leader.
"""

from collections.abc import Container, Iterable
from typing import Any, NamedTuple, cast

from coordd.backups.archive_file import ArchivedKey
from coordd.errors import ConflictError, DeniedError, HistoryOffError, InvalidError, NotFoundError
from coordd.messages.command import KvPut
from coordd.messages.query import KvPair
from coordd_cli.core import progress
from coordd_cli.core.call import Call
from coordd_cli.core.connect import Link
from coordd_cli.core.documents import text_or_base64
from coordd_cli.core.render import shortened
from coordd_cli.keys import expiring_keys
from coordd_cli.keys.key_writes import records_holders, write_keys
from coordd_cli.keys.sync import plan
from coordd_cli.keys.sync.cluster import commit, read_listing


class KeyDifference(NamedTuple):
    """A key that differs. `then` is None for a new key, `now` for a deleted one. One that a session
    holds stays as it is."""

    then: ArchivedKey | None
    now: KvPair | None

    @property
    def key(self) -> str:
        return self.then.key if self.then is not None else self.now.key if self.now is not None else ""

    @property
    def kind(self) -> str:
        if self.now is not None and self.now.session:
            return "held"
        return "new" if self.then is None else "deleted" if self.now is None else "changed"

    def document(self) -> dict[str, Any]:
        return {
            "key": self.key,
            "change": self.kind,
            **text_or_base64("now", None if self.now is None else self.now.value),
            **text_or_base64("then", None if self.then is None else self.then.value),
        }

    def shown(self) -> dict[str, str]:
        """Return the beginnings of both values, for the cells of a table."""
        return {
            name: "" if pair is None else shortened(pair.value)
            for name, pair in (("now", self.now), ("then", self.then))
        }


def differences(then: Iterable[ArchivedKey], now: Iterable[KvPair], expiring: Container[str]) -> list[KeyDifference]:
    """Return the keys whose value or flags differ, or that are `expiring` now, sorted by key."""
    earlier, present = {pair.key: pair for pair in then}, {pair.key: pair for pair in now}
    changes = [KeyDifference(earlier.get(key), present.get(key)) for key in sorted(earlier.keys() | present.keys())]
    return [
        change
        for change in changes
        if change.then is None
        or change.now is None
        or change.key in expiring
        or _content(change.then) != _content(change.now)
    ]


def compare(call: Call, prefix: str, archived: Iterable[ArchivedKey]) -> list[KeyDifference]:
    """Compare the present keys below a prefix with those of a backup. Raises: NotFoundError if the
    backup has no such key, DeniedError if the token may not read all of the present ones."""
    then = [pair for pair in archived if pair.key.startswith(prefix)]
    if not then:
        raise NotFoundError(f"no key began with {prefix!r} then")
    listed, is_filtered = read_listing(call.link, prefix, (), prune=False)
    if is_filtered:
        raise DeniedError(f"the token may not read all keys that begin with {prefix!r}")
    now, expiring = listed.pairs, expiring_keys.in_result(call, prefix, listed)
    left = {pair.key for pair in then if not pair.lasting or records_holders(pair.flags)}
    left |= {pair.key for pair in now if records_holders(pair.flags)}
    return differences(
        (pair for pair in then if pair.key not in left), (pair for pair in now if pair.key not in left), expiring
    )


def put_back(link: Link, changes: Iterable[KeyDifference]) -> int:
    """Restore these keys, and return their number. Raises: RequestError, after all are tried.

    They are written in transactions, each of which `kv undo` can revert as a whole. The keys of a
    refused transaction are written one by one.
    """
    writes = [
        plan.SyncChange(change.key, change.now, change.then.value, change.then.flags)
        for change in changes
        if change.then is not None and change.kind != "held"
    ]
    refused: list[KvPut] = []
    with progress.phase("committing transactions"):
        for batch in progress.counted(plan.split_into_transactions(writes)):
            try:
                commit(link, batch)
            except ConflictError, DeniedError, HistoryOffError, InvalidError:
                refused += [cast(KvPut, write.step().change) for write in batch]
    if refused:
        write_keys(link, refused, written_before=len(writes) - len(refused))
    return len(writes)


def _content(pair: ArchivedKey | KvPair) -> tuple[int, bytes]:
    return pair.flags, pair.value
