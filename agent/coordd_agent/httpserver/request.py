"""A request as it was received: method, path, headers and body, not yet matched to an endpoint."""

from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

import msgspec

from coordd.messages.command import Done
from coordd.quotas import Caller, Held
from coordd_agent.httpserver.errors import HttpError
from coordd_agent.httpserver.query import parse_query
from coordd_agent.httpserver.reply import Reply
from coordd_agent.metrics.api_requests import RouteStats

APPLIED = Done(0)
"""In `Incoming.audited`: a write of the request was applied."""


class Incoming(msgspec.Struct):
    method: str
    path: bytes
    """The path as it was sent, with its `%` escapes."""
    query: bytes
    headers: dict[str, str] = {}
    """Keyed by lowercase name. If a header is repeated, the first value wins, as in Consul."""
    body: bytes = b""
    head_memory: int = 0
    """The approximate memory of the parsed head if that is unusually large, and otherwise 0."""
    ignores_body: bool = False
    """Whether the body is discarded as it arrives. The handler sets this in `body_limit`."""
    authorize_upload: Callable[[], Coroutine[None, None, Reply | None]] | None = None
    """Returns the `denial` of a request whose body is still arriving, or None. The handler sets this in
    `body_limit`."""
    denial: Reply | None = None
    """The reply that the handler must give, because the body was discarded."""
    held: int = 0
    """Bytes of the body, and of a large head or reply, that `BodyMemory` has counted for this request."""
    holder: Caller = ()
    """The quota buckets that `held` is charged to."""
    refusal: Reply | None = None
    """The reply to a request that was refused before it was read to its end."""
    keep_alive: bool = True
    chunked: bool = True
    """Whether the client understands a reply in chunks. Clients of HTTP/1.0 do not."""
    expects_continue: bool = False
    """Whether the client waits for `100 Continue` before it sends the body."""
    address: str = ""
    crowded: Reply | None = None
    """On a connection over the limit: the error reply for any request that may not use the
    reserve."""

    cancel_on_disconnect: bool = False
    """Whether the request is cancelled when the client disconnects. A GET always is."""

    unsent_memory: Held | None = None
    """The handler sets this for a streamed reply that should survive a network outage. The reply's unsent
    parts are charged to it once the client has not read for a minute."""

    route_cache: Any = None
    """The `Application`'s cached route lookup for this path."""

    stats: RouteStats | None = None
    """The metrics of the request's route, which the handler sets."""
    may_block: bool = False
    """Whether the request may wait on purpose, so that its duration is not measured."""
    is_idle_poll: bool = False
    """Whether the reply only confirms a subscription's view. The handler sets this."""

    audited: list[Any] | None = None
    """With an audit log, the handler adds the commands and other messages that the request stands for."""

    _token: str | None = None

    is_background: bool = False
    """Whether the request may be ended with status 429 to free its connection. The handler sets this."""

    def record(self, status: int, seconds: float | None) -> None:
        """Count the request in the metrics of its route. Further calls have no effect."""
        if (stats := self.stats) is not None:
            self.stats = None
            stats.record(status, None if self.may_block else seconds)

    @property
    def token(self) -> str:
        """The secret in `?token=`, `X-Consul-Token` or `Authorization: Bearer`, in this order, or
        ""."""
        if self._token is None:
            self._token = self._extract_token()
        return self._token

    def _extract_token(self) -> str:
        if b"token=" in self.query:
            with suppress(HttpError):
                if query_token := parse_query(self.query).get("token", [""])[0]:
                    return query_token
        if token := self.headers.get("x-consul-token"):
            return token
        scheme, _, token = self.headers.get("authorization", "").partition(" ")
        return token.split()[0] if scheme.lower() == "bearer" and token.strip() else ""
