"""Waiting clients, and the interface for replying to them."""

from collections.abc import Callable, Collection, Iterator
from typing import NamedTuple, Protocol, Self

from coordd.access.authorizer import Authorizer
from coordd.access.claims import Person
from coordd.errors import OutcomeUnknownError, RequestError
from coordd.messages.client import Error, ReplyBody
from coordd.messages.reasons import reply_of
from coordd.types import ServerId

_MAX_ROUTING_ID = 255
_MAX_TEXT = 4096
"""Maximum length of an error message in characters, since it may quote a long request."""
PARTLY_APPLIED = Error(OutcomeUnknownError.code, "the write is partly applied")
"""Tells `Waiter.audit` that one of the write's several log entries was applied. It is never sent."""


class ForwardedConnection(bytes):
    """The id of a client's connection to a follower that forwards its requests (`server/forwarding.py`). It is
    longer than any id that a client could choose for a connection of its own."""

    follower: ServerId
    send: Callable[[int, bytes], bool]
    """Sends the encoded reply to a request."""

    def __new__(cls, follower: ServerId, connection: bytes, send: Callable[[int, bytes], bool]) -> Self:
        self = super().__new__(cls, follower.encode().ljust(_MAX_ROUTING_ID + 1, b"\0") + connection)
        self.follower, self.send = follower, send
        return self


class Waiter(NamedTuple):
    """A client that is waiting for the reply to one request."""

    connection: bytes
    request: int
    deadline: float
    """Monotonic seconds after which the client no longer waits."""
    authorizer: Authorizer | None = None
    """Filters the result of a transaction for this client."""
    audit: Callable[[ReplyBody | Person], None] | None = None
    """Called with each answer, to log it. A browser login first passes the person."""
    then: Callable[[ReplyBody], None] | None = None
    """Called with the answer, instead of sending it to the client."""
    token: str = ""
    size: int = 0
    """Bytes of memory that the request keeps allocated while it waits."""
    source: str = ""
    """The client's host, if there is an audit log."""
    is_batched: bool = False
    """Whether the reply may be sent in `BatchResults`, which bypasses `audit` and `then`."""

    def __repr__(self) -> str:  # without the token, which is a secret
        return f"Waiter({self.connection!r}, {self.request}, {self.deadline})"


class Waits[T]:
    """Pending requests, by connection and request ID."""

    def __init__(self) -> None:
        self._of: dict[bytes, dict[int, T]] = {}

    def __iter__(self) -> Iterator[T]:
        for of_client in self._of.values():
            yield from of_client.values()

    def get(self, connection: bytes, request: int) -> T | None:
        return self._of.get(connection, {}).get(request)

    def holds(self, waiter: Waiter, entry: T) -> bool:
        return self.get(waiter.connection, waiter.request) is entry

    @property
    def connections(self) -> Collection[bytes]:
        return self._of.keys()

    def add(self, waiter: Waiter, entry: T) -> T | None:
        """Add an entry, and return the one that it replaces."""
        of_client = self._of.setdefault(waiter.connection, {})
        earlier, of_client[waiter.request] = of_client.get(waiter.request), entry
        return earlier

    def remove(self, connection: bytes, request: int) -> T | None:
        of_client = self._of.get(connection, {})
        entry = of_client.pop(request, None)
        if entry is not None and not of_client:
            del self._of[connection]
        return entry

    def remove_all(self, connection: bytes) -> Collection[T]:
        return self._of.pop(connection, {}).values()


class Replies(Protocol):
    """Sends replies to clients: through the client socket, or to a list in tests."""

    def send_to(self, waiter: Waiter, body: ReplyBody) -> bool:
        """Send an answer. Returns False if the client is gone or reads too slowly."""
        ...


def error_body(error: RequestError) -> Error:
    return reply_of(error, _MAX_TEXT)
