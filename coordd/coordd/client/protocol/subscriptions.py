"""Subscriptions: queries whose changes the server pushes. No I/O.

A subscription is bound to one connection. The server sends a **view** with the full result, and
another after each change. Each view names the index of the previous one:

    index=40 previous=0     the first view
    index=47 previous=40    a change
    index=60 previous=52    the view with index 52 is missing: resubscribe

After a gap or a lost connection the client resubscribes under a new request id, and ignores views
with the old id.

**Deltas.** For lists of the catalog the client asks for deltas instead (`messages/stream.py`), and
assembles the same views from them. It resubscribes with the checkpoint of its last view, so that
the next server can skip the snapshot.

**Monotonic reads.** The next server may lag, so its views are suppressed until they catch up with
what the application has seen. There are two exceptions, and both deliver a view with `reset`: the
client or its agent has switched to a new cluster, or the server has proved to be up to date.

**Backpressure.** At most `CREDIT` views may be unread. The server sends more once the application
has processed some.
"""

import math
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import cast

import msgspec
from msgspec.structs import replace

from coordd.client.freshness import Freshness
from coordd.client.protocol.deltas import Assembler
from coordd.client.token_rotation import TokenRotation
from coordd.errors import RequestError
from coordd.messages.client import Subscribe, View
from coordd.messages.query import KvGet, Query
from coordd.messages.stream import Checkpoint, Delta, has_deltas
from coordd.types import Index

CREDIT = 8
"""Views that may be on their way or unread. Credit is returned for half as many at a time."""


def without_expiry[Q](query: Q) -> Q | KvGet:
    """Return the query for a view. A renewal sends no view, so a view's date of expiry would look current
    although it is not."""
    return KvGet(query.key) if isinstance(query, KvGet) else query


class Subscription(msgspec.Struct, eq=False):
    """The state of one subscription. Only the core changes it. `context` belongs to the shell."""

    query: Query
    token: str
    context: object = None
    number: int = 0
    server: str = ""
    """The server that has the subscription, or "" while it waits for one."""
    request: int = 0
    index: Index = 0
    """Index of the last view from this server. 0 before the first one."""
    shown: Index = 0
    """Index of the last view that the application was given, at `shown_at`."""
    shown_at: float = 0.0
    lags: bool = False
    """Whether the last view was older than `shown`, and therefore hidden."""
    trusted_request: int = 0
    """Id of a request to a server that is known to be up to date. Its views are never
    suppressed."""
    unread: int = 0
    """Number of views that the application has not processed yet, from any server."""
    taken: int = 0
    """Number of views that were processed since credit was last returned."""
    refusals: int = 0
    retry_at: float = 0.0
    ended: bool = False
    deltas: bool = True
    """Whether to ask for deltas where the query has them. Set it before the subscription starts."""
    raw: bool = False
    """Whether to ask for deltas of any query, and deliver each `Delta` in place of a `View`."""
    at_leader: bool = False
    """Whether to subscribe at the leader, which sends a write's changes before its reply."""
    sequence: int = 0
    """Number of the last delta from this server."""
    checkpoint: Checkpoint | None = None
    assembler: Assembler = msgspec.field(default_factory=Assembler)
    filtered: bool = False
    changed: Index = 0
    """This and `filtered`: as in the last view that was assembled from deltas."""
    freshness: Freshness = msgspec.field(default_factory=lambda: Freshness(0.0))
    """The age of the last view that was delivered."""
    has_view: bool = False
    """Whether this server has sent a complete view."""
    is_reset: bool = False
    """Whether the next view that is delivered belongs to another history."""
    behind_since: float = math.inf
    restarts: int = 0
    """This and `behind_since` are the watchdog's (`progress.py`)."""
    refusal: RequestError | None = None
    """The last transient error, which counts while `refusals` is not 0."""
    rotation: TokenRotation | None = None
    """Supplies another token after a denial. None if the token must not be replaced."""
    denied: tuple[str, ...] = ()
    """The tokens that were denied since the last view."""
    queued_at: deque[float] = msgspec.field(default_factory=deque)
    """The arrival times of the views that wait for their consumer. The shell maintains them."""
    confirmation: tuple[float, float] = -math.inf, 0.0
    """The last arguments of `confirm`. They apply in full once no view is queued."""

    def confirm(self, current_at: float, grace_s: float) -> None:
        self.confirmation = current_at, grace_s
        with suppress(IndexError):  # another thread may empty the queue at any moment
            current_at = min(current_at, self.queued_at[0])
        if current_at > -math.inf:
            self.freshness.confirm(current_at, grace_s)

    def dequeued(self) -> None:
        """Record that the consumer has received the oldest queued view. Only for the core's thread."""
        self.queued_at.popleft()
        if self.freshness.grace_s > -math.inf and self.confirmation[0] > self.freshness.current_at:
            self.confirm(*self.confirmation)

    def backdate(self, current_at: float) -> None:
        """Record that a view which was never confirmed may be as old as that."""
        if not self.freshness.is_confirmed and current_at > -math.inf:
            self.freshness.current_at = min(self.freshness.current_at, current_at)

    def subscribe(self) -> Subscribe:
        """Return the request that starts the subscription at a server."""
        credit = CREDIT - self.unread  # may be 0: reading the views that are there returns credit
        deltas = self.raw or (self.deltas and has_deltas(self.query))
        return Subscribe(self.number, without_expiry(self.query), credit, deltas, self.checkpoint)


class Subscriptions:
    def __init__(self, next_request: Callable[[], int]) -> None:
        self._next_request = next_request
        self._by_number: dict[int, Subscription] = {}
        self._by_request: dict[int, Subscription] = {}
        self._last = 0
        self.unplaced: dict[int, Subscription] = {}
        """Subscriptions that wait for a server or for the end of a pause."""

    def __len__(self) -> int:
        return len(self._by_number)

    def __iter__(self) -> Iterator[Subscription]:
        return iter(self._by_number.values())

    def add(self, subscription: Subscription, shown: Index = 0) -> None:
        """Add a subscription. Views older than the index `shown` are suppressed."""
        self._last += 1
        subscription.number, subscription.ended = self._last, False
        subscription.server, subscription.request, subscription.trusted_request = "", 0, 0
        subscription.shown, subscription.shown_at, subscription.lags = shown, 0.0, False
        self._by_number[self._last] = self.unplaced[self._last] = subscription

    def end(self, subscription: Subscription) -> None:
        if subscription.ended:  # its number may be that of another one here
            return
        subscription.ended = True
        self._by_number.pop(subscription.number, None)
        self.unplaced.pop(subscription.number, None)
        self._by_request.pop(subscription.request, None)

    def end_all(self) -> list[Subscription]:
        ended = list(self._by_number.values())
        for subscription in ended:
            self.end(subscription)
        return ended

    def forget_shown(self) -> None:
        """Show the next views whatever their index is: another cluster sends them."""
        for subscription in self._by_number.values():
            subscription.shown, subscription.is_reset = 0, bool(subscription.shown_at)

    def place(self, subscription: Subscription, server: str) -> int:
        self._by_request.pop(subscription.request, None)
        self.unplaced.pop(subscription.number, None)
        if server != subscription.server:
            subscription.behind_since = math.inf
        subscription.server, subscription.request = server, self._next_request()
        subscription.has_view = False
        subscription.index = subscription.taken = subscription.sequence = 0
        subscription.assembler.discard_pending()
        self._by_request[subscription.request] = subscription
        return subscription.request

    def unplace(self, subscription: Subscription, retry_at: float = 0.0) -> None:
        self._by_request.pop(subscription.request, None)
        subscription.server, subscription.request, subscription.retry_at = "", 0, retry_at
        self.unplaced[subscription.number] = subscription

    def of_request(self, request: int) -> Subscription | None:
        return self._by_request.get(request)

    def at(self, server: str) -> list[Subscription]:
        return [subscription for subscription in self._by_number.values() if subscription.server == server]

    def placed(self) -> list[Subscription]:
        return [subscription for subscription in self._by_number.values() if subscription.server]

    def follows(self, subscription: Subscription, view: View | Delta) -> bool:
        """Return whether nothing is missing before this view or delta, which then counts as unread."""
        if view.subscription != subscription.number:
            return False
        if isinstance(view, Delta):
            if view.sequence != subscription.sequence + 1:
                return False
            subscription.sequence = view.sequence
            if not view.more:
                subscription.checkpoint = None if view.filtered else Checkpoint(view.index, view.history)
            elif subscription.raw and view.snapshot:  # the application discards its entries now
                subscription.checkpoint = None
        else:
            if view.previous != subscription.index:
                return False
            if subscription.assembler.value is not None:  # this server has no deltas
                subscription.assembler = Assembler()
            subscription.index, subscription.checkpoint = view.index, None
        if view.reset:
            subscription.shown, subscription.is_reset = 0, True
        subscription.has_view |= not (isinstance(view, Delta) and view.more)
        subscription.refusals, subscription.denied = 0, ()
        subscription.unread += 1
        return True

    def to_deliver(self, subscription: Subscription, reply: View | Delta, now: float) -> View | None:
        """Return what the application gets for a reply that `follows`, if anything."""
        if isinstance(reply, Delta) and subscription.raw:
            return cast(View, reply)
        view = _assemble(subscription, reply) if isinstance(reply, Delta) else reply
        shown = subscription.shown
        if view is None or not self.should_deliver(subscription, view, now):
            return None
        is_reset, subscription.is_reset = subscription.is_reset or view.index < shown, False
        return replace(view, reset=True) if is_reset else view

    def should_deliver(self, subscription: Subscription, view: View, now: float) -> bool:
        """Return whether to show a view: the application may have seen a newer state."""
        subscription.lags = view.index < subscription.shown and subscription.request != subscription.trusted_request
        if not subscription.lags:
            subscription.shown, subscription.shown_at = view.index, now
        return not subscription.lags

    def credit_due(self, subscription: Subscription) -> int:
        """Count one view as processed. Returns the credit to send to the server now, or 0."""
        subscription.unread -= 1
        subscription.taken += 1
        if subscription.ended or not subscription.server or subscription.taken < CREDIT // 2:
            return 0
        credit, subscription.taken = subscription.taken, 0
        return credit


def _assemble(subscription: Subscription, delta: Delta) -> View | None:
    """Apply a delta, and return the view that it completes. A filtered snapshot that repeats the
    last view and its index yields none: the permissions have changed, but not for this result. With
    a higher index, a change may have been undone that a blocking query has seen elsewhere."""
    before = subscription.assembler.value
    value = subscription.assembler.add(delta)
    is_repeated = value is before and delta.filtered and subscription.filtered and delta.changed <= subscription.changed
    if value is None or (is_repeated and subscription.index and not (subscription.lags or subscription.is_reset)):
        return None
    view = View(subscription.number, delta.index, subscription.index, value, delta.filtered, delta.changed)
    subscription.index, subscription.filtered, subscription.changed = delta.index, delta.filtered, delta.changed
    return view
