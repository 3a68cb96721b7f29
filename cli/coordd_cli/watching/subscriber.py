"""Perform the actions of `Latest` with a client. Callbacks only queue their results, so all state
belongs to the main thread."""

import threading
from collections.abc import Callable
from functools import partial
from typing import cast

from coordd.client import Client, request_types, settings
from coordd.client.any_client import AnySubscribed
from coordd.client.background import subscription_log
from coordd.errors import ConfigError, CoorddError, TransportError
from coordd.messages.client import Consistency
from coordd_cli.core.call import Call
from coordd_cli.core.connect import tls_of
from coordd_cli.watching.latest import (
    MAX_HTTP_SUBSCRIPTIONS,
    MAX_SUBSCRIPTIONS,
    Action,
    Latest,
    Note,
    Read,
    Reply,
    Subscribe,
    Unsubscribe,
)
from coordd_cli.watching.remote import AnyQuery, RemoteQuery, subscribe_remote
from coordd_cli.watching.topology import TopologyQuery, poll, routed

_CONNECTION_CHECK_S = 2.0


class Subscriber:
    """A connection, and the `Latest` that it feeds."""

    def __init__(self, call: Call, *, lasting: bool = True) -> None:
        """Connect, and report disconnects, reconnects and ACL filtering to the user. With
        `lasting`, an unavailable agent or datacenter is not an error, because it may come back."""
        subscription_log.disabled = True  # `Latest` gives these warnings, once for all kinds of sources
        self._call = call
        self._link = call.provisional_link if lasting else call.link
        self._client = self._link.client
        self._token = call.resolved.read_token()
        self._remote_token = "" if call.resolved.uses_saved_login else None
        """A saved login is never sent to another datacenter."""
        self.latest = Latest(
            lasting=lasting,
            about_token=call.about_token,
            max_subscriptions=self._max_subscriptions,
            consistency="stale" if lasting else cast(Consistency, call.settings.consistency),
            fallback_after_s=call.settings.timeout_s,
        )
        self._is_filtering_reported = not lasting
        """A one-shot command reports it on exit."""
        self._is_reachable = True
        self._check_connection_at = self.now() + _CONNECTION_CHECK_S
        self._subscriptions: dict[int, AnySubscribed] = {}
        self._arrived = threading.Condition()
        self._replies: dict[tuple[int, bool], Reply | CoorddError] = {}
        """The newest view and the newest error of each number, so that a blocked command needs no
        more memory with time."""

    @staticmethod
    def now() -> float:
        return settings.clock()

    @property
    def _max_subscriptions(self) -> int:
        return MAX_SUBSCRIPTIONS if isinstance(self._client, Client) else MAX_HTTP_SUBSCRIPTIONS

    def close(self) -> None:
        while self._subscriptions:
            self._subscriptions.popitem()[1].close()
        self._call.close()

    def reload(self) -> None:
        """Read the token file and the TLS files again. The results stay."""
        self._call.resolved.reread_token()
        if isinstance(self._client, Client) or not self._client.agent.startswith("https:"):
            return
        try:
            tls_of(self._call.settings).context()
        except ConfigError as error:
            self._call.render.note(f"warning: {error}; the previous TLS files are used until this is fixed")
            return
        self._reconnect()
        self.latest.token_changed(self.now())  # unlike `reconnected`, this keeps the results usable in an outage

    def wait(self, deadline: float) -> None:
        """Wait until a reply has arrived, or until the deadline."""
        with self._arrived:
            self._arrived.wait_for(lambda: self._replies, max(0.0, deadline - self.now()))

    def deliver(self) -> float:
        """Pass on the replies that have arrived, and return the time."""
        with self._arrived:
            replies, self._replies = self._replies, {}
        if self._link.is_provisional and self._link.agent_has_started():
            self._reconnect()
            self.latest.reconnected(self._max_subscriptions, self.now())
        if (token := self._call.resolved.read_token()) != self._token:
            self._token = token
            self.latest.token_changed(self.now())
        for (number, _), reply in replies.items():
            self.latest.received(number, reply, self.now())
        self._link.filtered |= self.latest.is_filtered
        if self._link.filtered and not self._is_filtering_reported:
            self._is_filtering_reported = True
            self._call.render.note(self._call.left_out)
        if self.now() >= self._check_connection_at:
            self._check_connection()
        return self.now()

    def step(self) -> None:
        """Keep the results current, for a caller that uses `latest` directly."""
        for action in self.latest.step(self.deliver()):
            self.perform(action)

    def perform(self, action: Action) -> None:
        match action:
            case Subscribe(number, query):
                try:
                    self._subscriptions[number] = self._subscribe(query, partial(self._queue, number))
                except CoorddError as error:
                    self._queue(number, error)
                else:
                    self.latest.subscribed(number, self._subscriptions[number])
            case Unsubscribe(number) if number in self._subscriptions:
                self._subscriptions.pop(number).close()
            case Read():
                # Not the client's pool, whose threads would delay the exit while the agent is silent.
                threading.Thread(target=self._read, args=(action,), name="coordctl-read", daemon=True).start()
            case Note(text):
                self._call.render.note(text)

    def _queue(self, number: int, reply: Reply | CoorddError) -> None:
        key = number, isinstance(reply, CoorddError)
        with self._arrived:
            self._replies.pop(key, None)  # keeps the order of arrival
            self._replies[key] = reply
            self._arrived.notify()

    def _subscribe(self, query: AnyQuery, callback: Callable[[Reply | CoorddError], None]) -> AnySubscribed:
        if isinstance(query, TopologyQuery):
            return poll(self._client, query, callback, self._remote_token)
        if isinstance(query, RemoteQuery):
            return subscribe_remote(self._client, query, callback, self._remote_token)
        return self._client.subscribe(query, callback)

    def _read(self, read: Read) -> None:
        datacenter, query = read.query if isinstance(read.query, RemoteQuery) else ("", read.query)
        try:
            request = request_types.read(query, consistency=read.consistency, timeout=read.timeout_s)
            self._queue(read.number, self._client.ask(routed(request, datacenter, self._remote_token)))
        except CoorddError as error:
            self._queue(read.number, error)

    def _reconnect(self) -> None:
        self.close()
        self._link = self._call.provisional_link
        self._client = self._link.client
        self._check_connection_at = self.now() + _CONNECTION_CHECK_S

    def _check_connection(self) -> None:
        self._check_connection_at = self.now() + _CONNECTION_CHECK_S
        if isinstance(self._client, Client):
            is_reachable = bool(self._client.connected)
        else:  # over HTTP, `connected` is also empty while a first request waits for a leader
            is_reachable = not any(isinstance(each.error, TransportError) for each in self._subscriptions.values())
        if is_reachable != self._is_reachable:
            self._is_reachable = is_reachable
            state = "is reachable again" if is_reachable else "can't be reached; retrying"
            self._call.render.note(f"{self._link.peer_description} {state}")
