"""Follow the newest results of some queries, for a command that acts on one result after the other.

    views = Latest(call)
    views.follow([ServiceHealth("web")])
    while True:
        views.wait()
        act_on(views.get(ServiceHealth("web")))

A new result replaces the one before, even while the command is busy. So a slow command misses
results in between, but never the last one.

There is one exception. If the token loses a right, the next result lacks what it may no longer
read, as if that had been deleted. A load balancer would lose its servers, so the last whole result
is kept. A token that never saw everything gets each result, unless nothing is left in it.
"""

import threading
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING

from coordd.client.blocking import Subscribed
from coordd.errors import CoorddError, NoPathError
from coordd.messages.client import View
from coordd_cli.call import Call
from coordd_cli.watching.changes import items_of
from coordd_cli.watching.remote import AnyQuery, RemoteQuery, subscribe_remote
from coordd_cli.watching.topology import ServerInstances, TopologyQuery, poll

if TYPE_CHECKING:
    from coordd.client.long_poll import LongPoll

_POLL_S = 2.0
"""How often to check the connection to the agent or server, and to call `is_due`."""


def hides_all(view: View) -> bool:
    """Return whether a result is empty for a token that may not read everything."""
    return view.filtered and not items_of(view.value)


def _has_lost_permissions(before: View, view: View) -> bool:
    """Return whether the token could read more when the result `before` arrived."""
    return view.filtered and (not before.filtered or (hides_all(view) and not hides_all(before)))


class Latest:
    """Subscriptions to some queries, and the newest result of each."""

    def __init__(self, call: Call, *, lasting: bool = True) -> None:
        """Connect, and report disconnects, reconnects and ACL filtering to the user. With
        `lasting`, an unavailable agent or datacenter is not an error, because it may come back."""
        self._call = call
        self._link = call.lasting_link if lasting else call.link
        self._client = self._link.client
        self._note = call.render.note
        self._lasting = lasting
        self._without_path: set[str] = set()
        """The datacenters that were already reported as unreachable."""
        self._is_reported = not lasting
        """Whether ACL filtering has been reported. A one-shot command reports it on exit."""
        self._reached = True
        self._changed = threading.Condition()
        self._subscribed: dict[AnyQuery, Subscribed | LongPoll] = {}
        self._views: dict[AnyQuery, View] = {}
        self._outdated: set[AnyQuery] = set()
        """The queries whose last result is kept because the token has lost permissions."""
        self._error: CoorddError | None = None
        self._news = False

    def follow(self, queries: Iterable[AnyQuery]) -> None:
        """Subscribe to these queries, and end the subscriptions to all others."""
        wanted = set(queries)
        for query in self._subscribed.keys() - wanted:
            self._subscribed.pop(query).close()
            with self._changed:
                self._views.pop(query, None)
                self._outdated.discard(query)
        for query in wanted - self._subscribed.keys():
            self._subscribed[query] = self._subscribe(query)

    def _subscribe(self, query: AnyQuery) -> "Subscribed | LongPoll":
        take = partial(self._take, query)
        if isinstance(query, TopologyQuery):
            return poll(self._client, query, take)
        if isinstance(query, RemoteQuery):
            return subscribe_remote(self._client, query, take)
        return self._client.subscribe(query, take)

    def _take(self, query: AnyQuery, view: View | CoorddError) -> None:
        with self._changed:
            if isinstance(query, RemoteQuery | ServerInstances):
                if self._lasting and isinstance(view, NoPathError):
                    self._report_no_path(query.datacenter)
                    return
                self._without_path.discard(query.datacenter)
            if isinstance(view, View):
                before = self._views.get(query)
                if before is not None and _has_lost_permissions(before, view):
                    self._report_lost_permissions(query)
                    return
                self._outdated.discard(query)
                self._views[query] = view
                self._link.filtered |= view.filtered
            else:
                self._error = view
            self._news = True
            self._changed.notify()

    def _report_no_path(self, datacenter: str) -> None:
        if datacenter not in self._without_path:
            self._without_path.add(datacenter)
            self._note(f"there is no path to datacenter {datacenter}; waiting for one")

    def _report_lost_permissions(self, query: AnyQuery) -> None:
        if query not in self._outdated:
            self._outdated.add(query)
            self._note(
                f"the token may no longer read all of this {self._call.about_token}: keeping the last result "
                "until access is restored, or this command is restarted"
            )

    def get(self, query: AnyQuery) -> View | None:
        with self._changed:
            return self._views.get(query)

    def wait(self, seconds: float | None = None, is_due: Callable[[], bool] = lambda: False) -> None:
        """Wait until there is a new result and every query has one, or `seconds` are over, or
        `is_due`, which is called every two seconds, is true. Raises: CoorddError if a subscription
        has ended."""
        deadline = None if seconds is None else time.monotonic() + seconds
        with self._changed:
            while self._error is None and not (self._news and self._subscribed.keys() <= self._views.keys()):
                left = None if deadline is None else deadline - time.monotonic()
                if left is not None and left <= 0:
                    break
                self._changed.wait(_POLL_S if left is None else min(_POLL_S, left))
                self._check_connection()
                if is_due():
                    break
            self._news = False
            if self._error is not None:
                raise self._error
        if self._link.filtered and not self._is_reported:
            self._is_reported = True
            self._note(self._call.left_out)

    def _check_connection(self) -> None:
        reached = bool(self._client.connected)
        if reached != self._reached:
            self._reached = reached
            fate = "is reachable again" if reached else "can't be reached; retrying"
            self._note(f"{self._link.peer_description} {fate}")
