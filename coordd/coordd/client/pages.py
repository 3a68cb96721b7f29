"""Reading a long list in several pages. No I/O: the caller asks for each page.

    pages = Pages(query)
    while not pages.complete:
        pages.add(ask(pages.query))
    return pages.result

**Consistent keys.** Keys may depend on each other, so a list of keys should show them all at one
moment. If a write comes between two pages, the pages have different indexes. Then the list is read
again, and after a second failure in one piece. There are two exceptions, in which the result may
mix two moments:

- lists of more than 8 pages: one that always changes would be read forever
- lists of which the token sees only a part: the indexes don't tell about the hidden part

Keys that live in several clusters can't be shown at one moment, either. Those of each cluster are.

Checks and service instances don't depend on each other and are never read again.
"""

import msgspec

from coordd.client.routing import cluster_of
from coordd.errors import RequestError
from coordd.messages.client import ReadResult
from coordd.messages.pages import first_page, joined, next_page
from coordd.messages.query import KvList, Query

_TRIES = 2
_FEW_PAGES = 8


class Pages:
    def __init__(self, query: Query) -> None:
        self.query = first_page(query)
        self.complete = False
        self._whole = query
        self._tries = 0
        self._pages: list[ReadResult] = []
        self._torn: list[ReadResult] = []

    def add(self, page: ReadResult) -> None:
        self._pages.append(page)
        following = next_page(self.query, page.value)
        if following is not None:
            self.query = following
        elif self._is_torn():
            self._tries += 1
            self._torn, self._pages = self._pages, []
            self.query = first_page(self._whole) if self._tries < _TRIES else self._whole
        else:
            self.complete = True

    def refused(self, error: RequestError) -> None:
        """Handle an error in answer to `query`. If that was the attempt to read everything in one
        piece, which may be too large or in several clusters, the pages read before are used.
        Raises: the error, in all other cases."""
        if not self._torn or self.query != self._whole:
            raise error
        self._pages, self.complete = self._torn, True

    def _is_torn(self) -> bool:
        if not isinstance(self._whole, KvList) or self._tries >= _TRIES or len(self._pages) > _FEW_PAGES:
            return False
        indexes = {page.index for page in self._pages if not page.filtered}
        return len(indexes) > max(1, len({cluster_of(index) for index in indexes}))

    @property
    def result(self) -> ReadResult:
        """All pages as one, with the lowest index, so that a blocking read then misses nothing."""
        first = self._pages[0]
        if len(self._pages) == 1:
            return first
        return msgspec.structs.replace(
            first,
            index=min(page.index for page in self._pages),
            value=joined([page.value for page in self._pages]),
            age_ms=max((page.age_ms for page in self._pages), key=lambda age: (age < 0, age)),
            known_leader=all(page.known_leader for page in self._pages),
            filtered=any(page.filtered for page in self._pages),
        )
