"""The common interface of the synchronous clients, `Client` and `HttpClient`."""

from abc import abstractmethod
from collections.abc import Callable
from concurrent.futures import Future
from typing import Protocol, Self

from coordd.client._sync.api import Requests
from coordd.client.freshness import Freshness
from coordd.client.request_types import ClientRequest
from coordd.errors import CoorddError
from coordd.messages.client import View
from coordd.messages.query import OtherQuery, QueryOf, QueryResult


class AnySubscribed(Protocol):
    @property
    def freshness(self) -> Freshness:
        """`freshness.age()` is the age of the last view."""

    @property
    def error(self) -> CoorddError | None:
        """Return the error that has ended the subscription, or why its view is not confirmed, or
        None."""

    @property
    def ended(self) -> bool:
        """Return whether the subscription was closed, or has failed permanently."""

    def close(self) -> None:
        """End the subscription."""


class AnyClient(Requests):
    """The base class of `Client` and `HttpClient`, as a type for functions that accept both."""

    timeout: float
    """Timeout in seconds of each request that has none of its own."""

    @property
    @abstractmethod
    def connected(self) -> frozenset[str]:
        """Addresses of the servers, or of the agent, that can be reached."""

    @abstractmethod
    def start[T](self, ask: ClientRequest[T]) -> Future[T]: ...

    @abstractmethod
    def subscribe[R: QueryResult = QueryResult](
        self,
        query: QueryOf[R] | OtherQuery,
        callback: Callable[[View[R] | CoorddError], object],
        *,
        token: str | None = None,
    ) -> AnySubscribed:
        """Call `callback` with the query's result, and again after each change, on another thread."""

    @abstractmethod
    def close(self) -> None:
        """Close the client's connections, and end its subscriptions."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()
