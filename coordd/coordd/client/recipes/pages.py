"""Reads a long list in several pages. No I/O: the caller sends each query.

    pages = Pages(query)
    while not pages.complete:
        pages.add(ask(pages.query))
    return pages.result

**A list of keys is a snapshot.** Pages with the same index form one. If a page has another index, or
the token sees only a part of the prefix, the list is requested in one piece instead.

If it is too large for that, it is read in pages again, up to twice. If the indexes of a pass
differ, the pass catches up: one more request returns all changes since its oldest page
(`KvList.since`), and merging them gives the list as of that reply.

The indexes of filtered pages are not comparable, so the version of the visible keys is read before
and after them (`KvList.only_index`), and the pass catches up if the versions differ. The pages and
the changes must all cover the same key ranges (`KvPairs.scope`), since permissions can change too.

A list of names catches up too, unless it is filtered. Its passes read whole names, and the separator is
applied afterwards, because a deletion does not say whether the key's directory is now empty.

Filtered lists of names and lists in Raft groups can't catch up, and need a pass without changes. If
neither pass gives a snapshot, the read fails. Only a `stale` read returns the last pass instead.

A filtered list that spans groups has no version. A `default` read of it needs two equal passes.

Lists that span Raft groups are routed as described in `routing.py`. Any other list is not a
snapshot if it has several pages.

**A filtered page's index follows only that page.** The lowest index would hide a change from a
blocking query. The highest may be newer than the pages before it, so it is valid only for a later
pass. Such lists are therefore read twice if a later page is the newest. That is rare except for locks,
because the other filtered lists have pages only if they exceed one response.
"""

from bisect import bisect_left
from collections.abc import Callable
from itertools import chain
from operator import attrgetter

from msgspec.structs import replace

from coordd.client.protocol.routing import NO_SNAPSHOT, cluster_of
from coordd.errors import ConflictError, RequestError
from coordd.messages import reasons
from coordd.messages.client import Consistency, ReadResult
from coordd.messages.pages import first_page, folded_keys, joined, next_page
from coordd.messages.query import Keys, KvList, KvPairs, Query, QueryResult
from coordd.types import Index

_MAX_PASSES = 2
"""Passes over a list that is too large for one response."""


def hides_later_changes(query: Query, page: ReadResult) -> bool:
    """Return whether the list can change without raising the index of this page."""
    return page.filtered and next_page(query, page.value) is not None


def _merged[Row](
    rows: tuple[Row, ...], key_of: Callable[[Row], str], written: dict[str, Row], deleted: tuple[str, ...]
) -> tuple[Row, ...]:
    """Apply changes to sorted rows. Unchanged rows are copied in slices, because an agent's loop runs this."""
    merged: list[Row] = []
    start = 0
    for key in sorted({*written, *deleted}):
        end = bisect_left(rows, key, start, key=key_of)
        merged += rows[start:end]
        if key in written:
            merged.append(written[key])
        start = end + 1 if end < len(rows) and key_of(rows[end]) == key else end
    return (*merged, *rows[start:])


def _caught_up(listed: KvPairs | Keys, changes: KvPairs) -> KvPairs | Keys:
    deleted = changes.deleted or ()
    if isinstance(listed, Keys):
        return Keys(_merged(listed.keys, str, {pair.key: pair.key for pair in changes.pairs}, deleted))
    return KvPairs(_merged(listed.pairs, attrgetter("key"), {pair.key: pair for pair in changes.pairs}, deleted))


def _keeps_changing(whole: KvList) -> ConflictError:
    return ConflictError(
        f"the keys below {whole.prefix[:64]!a} keep changing, and are too many for one response:"
        " use a longer prefix, or a stale read, which is not a snapshot",
        reason=reasons.LIST_KEEPS_CHANGING,
    )


def _joined(pages: list[QueryResult]) -> QueryResult:
    """Merge the pages, with their expiring keys if every page names them."""
    whole = joined(pages)
    names = [page.expiring for page in pages if isinstance(page, KvPairs) and page.expiring is not None]
    return replace(whole, expiring=tuple(chain(*names))) if len(names) == len(pages) else whole


def _scope(page: ReadResult) -> str:
    return page.value.scope if isinstance(page.value, KvPairs) else ""


class Pages:
    def __init__(self, query: Query, consistency: Consistency = "default") -> None:
        self.query = self._first = first_page(query)
        self.complete = False
        self._list = query if isinstance(query, KvList) and query.after is None and not query.only_index else None
        self._consistency = consistency
        self._passes = 0
        """Passes begun since the list was refused in one piece."""
        self._is_filtered = False
        self._reads_whole_names = False
        """Whether this pass over a list of names omits the separator and the search, so that it can catch up."""
        self._earlier_pass: list[tuple[Index, QueryResult]] | None = None
        """The pages of the previous pass, if the list is filtered and has no version."""
        self._version: Keys | None = None
        """The version of a filtered list before this pass."""
        self._pages: list[ReadResult] = []
        self._floor: Index = 0
        """An index that the state had reached when this pass over a filtered list began."""

    def add(self, page: ReadResult) -> None:
        """Handle the reply to `query`. Raises: ConflictError if a list keeps changing, unless it is `stale`."""
        if self._list is not None and self._awaits_version:
            self._add_version(self._list, page)
            return
        if self._list is not None and self._awaits_changes:
            self._add_changes(self._list, page)
            return
        self._pages.append(page)
        following = next_page(self.query, page.value)
        if following is None and page.filtered and not self._floor and not isinstance(self.query, KvList):
            self._floor = max(page.index for page in self._pages)
            if self._floor > self._pages[0].index:
                following, self._pages = self._first, []
        if self._list is None or (following is None and len(self._pages) == 1):
            self._continue(following)
        elif self._earlier_pass is not None:
            self._compare_passes(self._list, following)
        elif not self._passes and (page.filtered or self._is_torn()):
            self.query, self._is_filtered, self._pages = self._list, page.filtered, []
        elif following is None and self._version is not None:
            self.query = replace(self._list, only_index=True)
        elif self._is_torn() and self._can_catch_up():
            self.query = following or self._changes_query(self._list)
        elif (page.filtered and self._version is None) or self._is_torn():
            self._retry(self._list, following)
        else:
            self._continue(following)

    def refused(self, error: RequestError) -> None:
        """Handle an error in reply to `query`. Raises: the error, unless the list can still be read
        in pages."""
        if self._list is None:
            raise error
        if self.query == self._list:
            self._begin_pass(self._list)
        elif self._awaits_changes:
            self._retry(self._list, None)
        elif self._awaits_version and self._consistency == "default":  # a list across groups has no version
            self.query, self._pages, self._earlier_pass = first_page(self._list), [], []
            self._version, self._floor = None, 0
        elif self._awaits_version and self._consistency == "stale":
            self._passes, self._version = _MAX_PASSES, None
            self._continue(None if self._pages else first_page(self._list))
        else:
            raise error

    @property
    def _awaits_version(self) -> bool:
        return isinstance(self.query, KvList) and self.query.only_index

    @property
    def _awaits_changes(self) -> bool:
        return isinstance(self.query, KvList) and self.query.since > 0 and self.query.after == NO_SNAPSHOT

    def _can_catch_up(self) -> bool:
        scope = _scope(self._pages[0])
        return all(  # a list across groups may begin with an empty page without an index
            (isinstance(page.value, KvPairs) or self._reads_whole_names)
            and _scope(page) == scope
            and (scope or not page.filtered)
            and page.index
            and not cluster_of(page.index)
            for page in self._pages
        )

    def _changes_query(self, whole: KvList) -> KvList:
        oldest = min(page.index for page in self._pages)
        pairs = KvList(whole.prefix) if self._reads_whole_names else whole
        return replace(pairs, after=NO_SNAPSHOT, since=oldest, with_scope=bool(_scope(self._pages[0])))

    def _add_changes(self, whole: KvList, reply: ReadResult) -> None:
        """Complete the list as of `reply`, unless its server lags behind a page or has ignored `since`,
        or the token's permissions have changed."""
        changes, listed = reply.value, _joined([page.value for page in self._pages])
        fits = not cluster_of(reply.index) and all(
            page.index <= reply.index and _scope(page) == _scope(reply) for page in self._pages
        )
        if fits and isinstance(listed, KvPairs | Keys) and isinstance(changes, KvPairs) and changes.deleted is not None:
            self._pages, self.complete = [replace(reply, value=_caught_up(listed, changes))], True
        else:
            self._retry(whole, None)

    def _continue(self, following: Query | None) -> None:
        if following is None:
            self.complete = True
        else:
            self.query = following

    def _begin_pass(self, whole: KvList) -> None:
        self._passes += 1
        self._pages, self._version = [], None
        has_names = whole.keys_only or bool(whole.separator)
        self._reads_whole_names = has_names and not self._is_filtered and self._consistency != "stale"
        if self._is_filtered:
            self.query = replace(whole, only_index=True)
        else:
            self.query = first_page(KvList(whole.prefix, keys_only=True) if self._reads_whole_names else whole)

    def _retry(self, whole: KvList, following: Query | None) -> None:
        """Handle a pass that is not a snapshot."""
        if self._passes < _MAX_PASSES:
            self._is_filtered = any(page.filtered for page in self._pages)
            self._begin_pass(whole)
        elif self._consistency == "stale":
            self._continue(following)
        else:
            raise _keeps_changing(whole)

    def _compare_passes(self, whole: KvList, following: Query | None) -> None:
        """Read the list until a pass has the same pages, with the same indexes, as the one before it."""
        if following is not None:
            self.query = following
        elif (pages := [(page.index, page.value) for page in self._pages]) == self._earlier_pass:
            self._floor, self.complete = max(index for index, _ in pages), True
        elif self._passes > _MAX_PASSES:
            raise _keeps_changing(whole)
        else:
            self._passes += 1
            self.query, self._pages, self._earlier_pass = first_page(whole), [], pages

    def _add_version(self, whole: KvList, reply: ReadResult) -> None:
        version = reply.value if isinstance(reply.value, Keys) and reply.value.keys else None
        if not self._pages:
            self.query = replace(first_page(whole), with_scope=True)
            self._version, self._floor = version, reply.index
        elif len({_scope(page) for page in self._pages} - {""}) > 1:  # an empty page of a list across groups has none
            self._retry(whole, None)
        elif version is not None and version == self._version and not self._has_transient_keys(version):
            self.complete = True
        elif self._can_catch_up():
            self.query = self._changes_query(whole)
        else:
            self._retry(whole, None)

    def _has_transient_keys(self, version: Keys) -> bool:
        """Return whether the pages show a key that was created and deleted between two equal
        versions. This can't be seen in names that a separator or a search has reduced."""
        count, last_modified = map(int, version.keys[0].split())
        match self.result.value:
            case KvPairs(pairs=pairs):
                return any(pair.modify_index > last_modified for pair in pairs)
            case Keys(keys=keys):
                return len(keys) > count
        return False

    def _is_torn(self) -> bool:
        indexes = {page.index for page in self._pages if not page.filtered}
        return len(indexes) > len({cluster_of(index) for index in indexes})

    @property
    def result(self) -> ReadResult:
        """All pages as one, with an index from which a blocking read misses nothing."""
        result = self._joined_pages()
        if self._reads_whole_names and self._list is not None and isinstance(result.value, Keys):
            return replace(result, value=folded_keys(result.value.keys, self._list))
        return result

    def _joined_pages(self) -> ReadResult:
        first = self._pages[0]
        if len(self._pages) == 1:
            return replace(first, value=replace(first.value, scope="")) if self._passes and _scope(first) else first
        indexes = [page.index for page in self._pages]
        return replace(
            first,
            index=max(min(indexes), min(self._floor, max(indexes))),
            value=_joined([page.value for page in self._pages]),
            age_ms=max((page.age_ms for page in self._pages), key=lambda age: (age < 0, age)),
            known_leader=all(page.known_leader for page in self._pages),
            filtered=any(page.filtered for page in self._pages),
        )
