"""Read the pages of a query for versions."""

import math
from typing import NamedTuple

from msgspec.structs import replace

from coordd.client.request_types import expect
from coordd.errors import NotFoundError, TimedOutError, reworded
from coordd.messages.client import Consistency
from coordd.messages.key_versions import MAX_PAGE, KeyVersion, KeyVersions, ListVersions
from coordd.processes.advice import shell_command
from coordd_cli.connect import Link


class History(NamedTuple):
    versions: list[KeyVersion]
    has_more: bool
    is_enabled: bool
    is_incomplete: bool
    is_filtered: bool


def read(link: Link, query: ListVersions, limit: float = math.inf, consistency: Consistency = "default") -> History:
    """Return at least one version. As in `kv get`, /app/a means app/a if it has no versions itself.
    Raises: NotFoundError."""
    history = _pages(link, query, limit, consistency)
    if not (history.versions or history.is_enabled) and query.key.startswith("/") and query.key[1:]:
        history = _pages(link, replace(query, key=query.key[1:]), limit, consistency)
    if history.versions:
        return history
    subject = f"keys under {query.key!r} have" if query.recurse else f"the key {query.key!r} has"
    subject = subject if query.key else "readable keys have"
    if not history.is_enabled:
        prefix = query.key if query.recurse else query.key[: query.key.rfind("/") + 1] or query.key
        enable = shell_command("coordctl kv versions on {}", prefix or "PREFIX")
        readable = " that the token may read" if query.recurse and query.key and history.is_filtered else ""
        raise NotFoundError(f"{subject} no versions{readable}; to record them from now on: {enable}")
    if query.key.endswith("/") and not query.recurse:
        list_changes = shell_command("coordctl kv history {}", query.key)
        raise NotFoundError(f"{subject} no versions; for a prefix, add --index with an index from: {list_changes}")
    if query.index:
        raise NotFoundError(
            f"{subject} no versions of index {query.index}: it changed none, its versions are gone,"
            " or a backup was restored since"
        )
    raise NotFoundError(f"{subject} no versions: nothing has changed since they were enabled, or they are gone")


def _pages(link: Link, query: ListVersions, limit: float, consistency: Consistency) -> History:
    versions, is_incomplete = list[KeyVersion](), False
    while True:
        query = replace(query, limit=int(min(MAX_PAGE, limit - len(versions))))
        try:
            result = link.client.read(query, consistency=consistency)
        except TimedOutError as error:
            raise reworded(error, f"{error}; servers before version 0.4 don't answer queries for versions") from error
        page = expect(result.value, KeyVersions)
        versions += page.versions
        # A cursor promises more versions, so an empty page means that they were dropped meanwhile.
        is_incomplete = is_incomplete or page.is_incomplete or bool(query.after and not page.versions)
        if not page.next or len(versions) >= limit:
            return History(versions, bool(page.next), page.is_enabled, is_incomplete, result.filtered)
        query = replace(query, after=page.next)
