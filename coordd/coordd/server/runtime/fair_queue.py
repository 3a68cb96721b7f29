"""A queue that serves its owners by the time that each has used (start-time fair queuing).

    queue.push(watch, (token, connection))
    for watch in until(begin_slice(clock), queue.serve(clock)):
        evaluate(watch)

Time is divided equally among tokens, and a token's time equally among its connections. One
connection's items keep their order. An owner saves up no time while it is idle, and its debt is
forgotten once the queue is empty.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from heapq import heappop, heappush, heapreplace
from typing import Generic, TypeAlias, TypeVar

T = TypeVar("T", bound=Hashable)
Owner: TypeAlias = tuple[str, bytes]
"""A token and a connection. Unauthenticated clients must share one token, such as ""."""

_MIN_S = 1e-6
"""The cost of taking an item. With a frozen clock, owners are served round-robin."""


class _Flow(Generic[T]):
    """The whole queue, a token or a connection. Only a connection has items."""

    __slots__ = ("arrivals", "children", "heap", "items", "now", "size", "used")

    def __init__(self, used: float = 0.0) -> None:
        self.used = used
        """Seconds used, on the parent's virtual clock."""
        self.now = 0.0
        """The virtual clock, at which a new child starts."""
        self.size = self.arrivals = 0
        self.items: OrderedDict[T, None] = OrderedDict()
        self.children: dict[Hashable, _Flow[T]] = {}
        self.heap: list[tuple[float, int, Hashable]] = []
        """The children by `used`. An entry is updated or removed when it reaches the top."""

    def child(self, key: Hashable) -> "_Flow[T]":
        child = self.children.get(key)
        if child is None:
            child = self.children[key] = _Flow(self.now)
            self.arrivals += 1
            heappush(self.heap, (self.now, self.arrivals, key))
        elif not child.size:
            child.used = max(child.used, self.now)
        return child

    def least_served(self) -> "_Flow[T]":
        while True:
            used, arrival, key = self.heap[0]
            child = self.children[key]
            if used != child.used:
                heapreplace(self.heap, (child.used, arrival, key))
            elif child.size:
                self.now = max(self.now, used)
                return child
            else:
                heappop(self.heap)
                del self.children[key]


class FairQueue(Generic[T]):
    """A set of waiting items. The caller bounds their number."""

    def __init__(self) -> None:
        self._root: _Flow[T] = _Flow()
        self.owners: dict[T, Owner] = {}
        """The queued items with their owners. Hot paths test this dict, which saves a call of `__len__`."""

    def __len__(self) -> int:
        return len(self.owners)

    def __contains__(self, item: T) -> bool:
        return item in self.owners

    def __iter__(self) -> Iterator[T]:
        return iter(self.owners)

    def push(self, item: T, owner: Owner, *, first: bool = False) -> None:
        """Add an item, unless it is queued. With `first` it precedes its connection's other items."""
        if item in self.owners:
            return
        self.owners[item] = owner
        token = self._root.child(owner[0])
        connection = token.child(owner[1])
        token.size += 1
        connection.size += 1
        connection.items[item] = None
        if first:
            connection.items.move_to_end(item, last=False)

    def discard(self, item: T) -> None:
        owner = self.owners.pop(item, None)
        if owner is None:
            return
        if not self.owners:
            self._root.children.clear()
            self._root.heap.clear()
            return
        token = self._root.children[owner[0]]
        connection = token.children[owner[1]]
        token.size -= 1
        connection.size -= 1
        del connection.items[item]

    def pop(self) -> tuple[T, Owner]:
        """Remove the next item, and return it with its owner. The queue must not be empty."""
        item = next(iter(self._root.least_served().least_served().items))
        owner = self.owners[item]
        self.discard(item)
        self.charge(owner, _MIN_S)
        return item, owner

    def charge(self, owner: Owner, seconds: float) -> None:
        """Record the time that was spent on an owner's item."""
        flow = self._root
        for key in owner:
            child = flow.children.get(key)
            if child is None:
                return
            # The virtual clock advances too, or a stream of new owners would starve the others.
            flow.now += seconds / len(flow.children)
            child.used += seconds
            flow = child

    def serve(self, clock: Callable[[], float], maximum: int | None = None) -> Iterator[T]:
        """Remove and yield at most `maximum` items, and no more than are queued now. Each owner is
        charged the time until the caller takes the next item or stops."""
        for _ in range(len(self.owners) if maximum is None else min(maximum, len(self.owners))):
            if not self.owners:
                return
            item, owner = self.pop()
            began = clock()
            try:
                yield item
            finally:
                self.charge(owner, clock() - began)
