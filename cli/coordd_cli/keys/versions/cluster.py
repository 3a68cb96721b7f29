"""Read versions and their settings, and explain an empty result."""

import math
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from coordd.client import request_types
from coordd.client.protocol.routing import NO_SNAPSHOT
from coordd.client.request_types import expect
from coordd.errors import ConflictError, CoorddError, DeniedError, NotFoundError
from coordd.messages.client import Consistency
from coordd.messages.key_versions import (
    MAX_PAGE,
    KeyVersion,
    KeyVersions,
    ListVersionedPrefixes,
    ListVersions,
    VersionedPrefix,
    VersionedPrefixes,
)
from coordd.messages.query import Keys, KvGet, KvList, KvPair, KvPairs, Query
from coordd.processes.advice import shell_command
from coordd_cli.core import progress
from coordd_cli.core.connect import Link
from coordd_cli.keys import hidden_keys, leading_slash

_ADVICE_TIMEOUT_S = 2.0


class History(NamedTuple):
    name: str
    """The key or prefix that was read, which may lack the requested leading slash."""
    versions: list[KeyVersion]
    has_more: bool
    is_enabled: bool
    is_incomplete: bool
    is_filtered: bool


def read(link: Link, query: ListVersions, limit: float = math.inf, consistency: Consistency = "default") -> History:
    """Return at least one version, of the name that `leading_slash` chooses.
    Raises: NotFoundError, or DeniedError if the token may read nothing of that name."""
    requested, stripped, hint = query.key, replace(query, key=leading_slash.stripped(query.key)), ""
    try:
        history = _pages(link, query, limit, consistency)
    except DeniedError:
        if not (stripped.key and _has_readable_changes(link, stripped, consistency)):
            raise
        return _pages(link, stripped, limit, consistency)
    if stripped.key and not _has_changes(history):
        exists = _exists(link, query, consistency)
        has_changes = partial(_has_readable_changes, link, stripped, consistency)
        if leading_slash.history_is_stripped(
            exists=exists, is_versioned=history.is_enabled, stripped_has_changes=has_changes
        ):
            query, history = stripped, _pages(link, stripped, limit, consistency)
        elif exists:
            hint = f" ({stripped.key} is a different {'prefix' if query.recurse else 'key'})"
    if history.versions:
        return history
    if query.recurse and history.is_filtered and not hidden_keys.may_read_some(link, requested, consistency):
        hidden_keys.require_some(link, query.key, consistency)
    subject = f"keys under {query.key!r}{hint} have" if query.recurse else f"the key {query.key!r}{hint} has"
    subject = subject if query.key else "readable keys have"
    raise NotFoundError(_explain_empty(link, query, history, subject, consistency))


def read_replaced(link: Link, versions: Iterable[KeyVersion]) -> list[KvPair]:
    """Return the existing keys that were written again after these versions."""
    keys = {version.key for version in versions if version.status == "replaced" and version.modify_index}
    with progress.phase("comparing keys"):
        return [pair for key in progress.counted(keys) for pair in link.read(KvGet(key), KvPairs, "default").pairs]


def read_for_advice[T](link: Link, query: Query, kind: type[T]) -> T:
    """Read with a short timeout, because only advice depends on the result."""
    return expect(link.client.ask(request_types.read(query, timeout=_ADVICE_TIMEOUT_S)).value, kind)


def known_prefixes(link: Link) -> tuple[VersionedPrefix, ...]:
    """Return the versioned prefixes that the token may read, or none if the query fails."""
    with suppress(CoorddError):
        return read_for_advice(link, ListVersionedPrefixes(), VersionedPrefixes).prefixes
    return ()


def _has_changes(history: History) -> bool:
    """Return whether the history has more than the markers of restores."""
    return history.has_more or any(version.key for version in history.versions)


def _has_readable_changes(link: Link, query: ListVersions, consistency: Consistency) -> bool:
    with suppress(ConflictError, DeniedError):
        return _has_changes(_pages(link, query, query.limit, consistency))
    return False


def _exists(link: Link, query: ListVersions, consistency: Consistency) -> bool:
    if not query.recurse:
        return bool(link.read(KvGet(query.key), KvPairs, consistency).pairs)
    with suppress(DeniedError):
        result = link.client.read(KvList(query.key, keys_only=True, after=NO_SNAPSHOT), consistency=consistency)
        return bool(expect(result.value, Keys).keys)
    return False


def _is_denied(link: Link, key: str, consistency: Consistency) -> bool:
    try:
        _pages(link, ListVersions(key), 1, consistency)
    except DeniedError:
        return True
    return False


def _explain_empty(link: Link, query: ListVersions, history: History, subject: str, consistency: Consistency) -> str:
    directory = ListVersions(query.key + "/", recurse=True)
    if not query.recurse and _has_readable_changes(link, directory, consistency):
        list_changes = shell_command("coordctl kv history {}", directory.key)
        of_index = f" of index {query.index}" if query.index else ""
        return f"{subject} no versions{of_index}; a prefix ends with a slash: {list_changes}"
    if not history.is_enabled:
        readable = " that the token may read" if query.recurse and query.key and history.is_filtered else ""
        if history.is_filtered and _is_denied(link, query.key, consistency):
            link.filtered = True  # the error then names the token
            return f"{subject} no versions{readable}"
        prefix = query.key if query.recurse else query.key[: query.key.rfind("/") + 1] or query.key
        enable = shell_command("coordctl kv versions on {}", prefix or "PREFIX")
        return f"{subject} no versions{readable}; to record them from now on: {enable}"
    if query.key.endswith("/") and not query.recurse:
        list_changes = shell_command("coordctl kv history {}", query.key)
        return f"{subject} no versions; for a prefix, add --index with an index from: {list_changes}"
    if query.index:
        return (
            f"{subject} no versions of index {query.index}: it changed none, its versions are gone,"
            " or a backup was restored since"
        )
    return (
        f"{subject} no versions: nothing has changed since they were enabled,"
        " or retention, a purge or a restore removed them"
    )


def _pages(link: Link, query: ListVersions, limit: float, consistency: Consistency) -> History:
    versions, is_incomplete = list[KeyVersion](), False
    while True:
        query = replace(query, limit=int(min(MAX_PAGE, limit - len(versions))))
        result = link.client.read(query, consistency=consistency)
        page = expect(result.value, KeyVersions)
        versions += page.versions
        # A cursor promises more versions, so an empty page means that they were dropped meanwhile.
        is_incomplete = is_incomplete or page.is_incomplete or bool(query.after and not page.versions)
        if not page.next or len(versions) >= limit:
            return History(query.key, versions, bool(page.next), page.is_enabled, is_incomplete, result.filtered)
        query = replace(query, after=page.next)
