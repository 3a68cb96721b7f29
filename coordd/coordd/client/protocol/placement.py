"""Keeps each of a client's subscriptions at a server, and exchanges its messages. No I/O.

`subscriptions.py` has the state of one subscription. `probes.py` decides when one must leave a server
that is still connected.
"""

import math
import random
from collections.abc import Callable
from typing import NamedTuple

from coordd.backoff import doubled
from coordd.client.protocol.exchange import Exchange
from coordd.client.protocol.servers import ServerList
from coordd.client.protocol.subscriptions import Subscription, Subscriptions
from coordd.errors import BusyError, RequestError
from coordd.messages.client import Body, Credit, Error, ReplyBody, Unsubscribe, View
from coordd.messages.reasons import JOIN_PORT, error_of
from coordd.messages.stream import Delta
from coordd.types import Index

_MIN_SUBSCRIBE_BACKOFF = 0.25
_MAX_SUBSCRIBE_BACKOFF = 4.0
_REFUSALS_BEFORE_WARNING = 8
"""Refusals in a row after which a subscription is reported in the log. An election causes fewer."""
_SEND_S = 10.0
"""The time budget of a subscription's messages."""


class _PendingUnsubscribe(NamedTuple):
    server: str
    token: str
    subscription: int


class Placement:
    def __init__(self, servers: ServerList, exchange: Exchange, rng: random.Random, log: Callable[[str], None]) -> None:
        self.subscriptions = Subscriptions(exchange.next_request)
        self.on_placed: Callable[[str, float], None] = lambda server, now: None
        """Called just before a subscription is sent to a server."""
        self.on_first_view: Callable[[Subscription, float], None] = lambda subscription, now: None
        """Called when a subscription has its first complete view from a server."""
        self._servers = servers
        self._exchange = exchange
        self._rng = rng
        self._log = log
        self._views: list[tuple[Subscription, View | RequestError]] = []
        self._followed_leader = ""
        self._unsubscribes: dict[int, _PendingUnsubscribe] = {}
        self._sent_unsubscribes: dict[int, _PendingUnsubscribe] = {}
        """Unsubscribe requests by request id: those to be sent next, and those sent last."""
        self._unsent_unsubscribes: list[_PendingUnsubscribe] = []
        self._resend_at = 0.0

    def add(self, subscription: Subscription, now: float, shown: Index) -> None:
        self.subscriptions.add(subscription, shown)
        subscription.shown_at = now if shown else 0.0
        self._place(subscription, now)

    def taken(self, subscription: Subscription, now: float) -> None:
        if credit := self.subscriptions.credit_due(subscription):
            # The credit has the subscription's request id. If the frame can't be sent, `not_sent` finds the subscription by
            # this id and begins it again. Without credit the server would wait forever.
            self._send(subscription, Credit(subscription.number, credit), now, subscription.request)

    def remove(self, subscription: Subscription, now: float) -> None:
        self._unsubscribe(_PendingUnsubscribe(subscription.server, subscription.token, subscription.number), now)
        self.subscriptions.end(subscription)

    def take_views(self) -> list[tuple[Subscription, View | RequestError]]:
        views, self._views = self._views, []
        return views

    def sending(self) -> None:
        """Record that the queued frames are being sent, so that `not_sent` can find them."""
        self._sent_unsubscribes, self._unsubscribes = self._unsubscribes, {}

    def not_sent(self, request: int, now: float) -> None:
        if lost := self.subscriptions.of_request(request):
            self.subscriptions.unplace(lost, now + _MIN_SUBSCRIBE_BACKOFF)
        elif (end := self._sent_unsubscribes.get(request)) is not None:
            # Try again. Otherwise the server would keep the subscription for as long as the connection lasts.
            self._unsent_unsubscribes.append(end)
            self._resend_at = now + _MIN_SUBSCRIBE_BACKOFF

    def tick(self, now: float) -> None:
        for subscription in list(self.subscriptions.unplaced.values()):
            if subscription.retry_at <= now:
                self._place(subscription, now)
        if self._unsent_unsubscribes and self._resend_at <= now:
            unsent, self._unsent_unsubscribes = self._unsent_unsubscribes, []
            for end in unsent:
                self._unsubscribe(end, now)
        if self._servers.leader != self._followed_leader:
            self._follow_leader(now)

    @property
    def next_deadline(self) -> float:
        """Return when `tick` must be called, if a server is connected."""
        deadline = self._resend_at if self._unsent_unsubscribes else math.inf
        for subscription in self.subscriptions.unplaced.values():
            deadline = min(deadline, subscription.retry_at)
        return deadline

    def check_leader(self) -> None:
        """Let the next `tick` return subscriptions to a leader that they have left because it was slow."""
        self._followed_leader = ""

    def switch_cluster(self, now: float) -> None:
        """Subscribe again in a new cluster. Its views may have been suppressed until now."""
        self.subscriptions.forget_shown()
        for subscription in self.subscriptions.placed():
            self._place(subscription, now)

    def _place(self, subscription: Subscription, now: float) -> None:
        self.move(subscription, self._servers.choose(now, leading=subscription.at_leader), now)

    def place_at(self, server: str, subscription: Subscription, now: float) -> None:
        self.subscriptions.place(subscription, server)
        self.on_placed(server, now)
        self._send(subscription, subscription.subscribe(), now, subscription.request)

    def move(self, subscription: Subscription, server: str | None, now: float) -> None:
        """Subscribe again at this server, or once there is one."""
        if server != subscription.server:
            self._unsubscribe(_PendingUnsubscribe(subscription.server, subscription.token, subscription.number), now)
        if server is None:
            self.subscriptions.unplace(subscription, now + _MIN_SUBSCRIBE_BACKOFF if self._servers.up else 0.0)
        else:
            self.place_at(server, subscription, now)

    def gather(self, now: float) -> None:
        """Move all subscriptions to the server that gets the heartbeats. Any other would have to be probed."""
        for subscription in self.subscriptions.placed():
            if subscription.server != self._servers.preferred and not subscription.at_leader:
                self.move(subscription, self._servers.choose(now, leading=False), now)

    def _follow_leader(self, now: float) -> None:
        """Move the subscriptions that belong at the leader, once it is known and connected."""
        if (leader := self._servers.leader) in self._servers.up:
            self._followed_leader = leader
            for subscription in self.subscriptions.placed():
                if subscription.at_leader and subscription.server != leader:
                    self.move(subscription, leader, now)

    def leave(self, server: str, now: float) -> None:
        for subscription in self.subscriptions.at(server):
            self.move(subscription, self._servers.choose(now, leading=subscription.at_leader, avoid=server), now)

    def received(self, server: str, request: int, body: ReplyBody, now: float) -> None:
        subscription = self.subscriptions.of_request(request)
        if subscription is None or subscription.server != server:
            return
        match body:
            case View() | Delta():
                self._take_view(subscription, body, now)
            case Error(code=code, text=text) if error_of(body).retryable:
                self._servers.suspect(subscription.server, now)
                if code == "no-leader" and not subscription.raw:  # the view may stem from a damaged state
                    subscription.checkpoint = None
                delay = doubled(_MIN_SUBSCRIBE_BACKOFF, _MAX_SUBSCRIBE_BACKOFF, subscription.refusals)
                subscription.refusals, subscription.refusal = subscription.refusals + 1, error_of(body)
                # A join port is asked in an outage, which has its own warning.
                if subscription.refusals == _REFUSALS_BEFORE_WARNING and subscription.refusal.reason != JOIN_PORT:
                    kind = type(subscription.query).__name__
                    self._log(f"a subscription to {kind} keeps being rejected: {text}")
                self.subscriptions.unplace(subscription, now + delay * self._rng.uniform(0.5, 1.0))
                if code == BusyError.code and subscription.freshness.on_refusal is not None:
                    subscription.freshness.on_refusal()
            case Error():
                self.subscriptions.end(subscription)
                self._views.append((subscription, error_of(body)))
            case _:
                pass

    def _take_view(self, subscription: Subscription, body: View | Delta, now: float) -> None:
        had_view = subscription.has_view
        if not self.subscriptions.follows(subscription, body):
            self._place(subscription, now)
            return
        if (view := self.subscriptions.to_deliver(subscription, body, now)) is not None:
            self._views.append((subscription, view))
        else:
            self.taken(subscription, now)
        if subscription.has_view and not (had_view or subscription.lags):
            self.on_first_view(subscription, now)

    def _unsubscribe(self, end: _PendingUnsubscribe, now: float) -> None:
        """Send an unsubscribe request, unless the connection is gone too."""
        if end.server in self._servers.up:
            request = self._exchange.next_request()
            self._unsubscribes[request] = end
            self._exchange.send_message(end.server, Unsubscribe(end.subscription), end.token, request, now + _SEND_S)

    def _send(self, subscription: Subscription, body: Body, now: float, request: int) -> None:
        self._exchange.send_message(subscription.server, body, subscription.token, request, now + _SEND_S)
