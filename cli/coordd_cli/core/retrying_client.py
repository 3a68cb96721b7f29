"""An HTTP client that waits for the agent's rate limit.

Most commands send several requests, some only for a warning. Without retries, the first requests
could use up the limit, and the write would fail or stop partway.
"""

import time
from typing import TypeVar

from coordd.backoff import Backoff
from coordd.client.http_client import HttpClient
from coordd.client.protocol.blocking_query import RateLimitedError
from coordd.client.request_types import ClientRequest

T = TypeVar("T")

_MIN_WAIT_S = 1.5
"""The lowest rate limit admits one request per second."""


class RetryingHttpClient(HttpClient):
    """Retries requests that got status 429, which have had no effect."""

    _succeeded_at = 0.0

    def ask(self, ask: ClientRequest[T]) -> T:
        """Send a request. Raises: RateLimitedError once no request of this client has succeeded for
        the timeout, so that concurrent writes don't time out behind each other."""
        started_at, backoff = time.monotonic(), Backoff(0.02, 0.25)
        max_wait = max(self.timeout, _MIN_WAIT_S) if ask.timeout is None else ask.timeout
        while True:
            try:
                result = super().ask(ask)
            except RateLimitedError:
                if time.monotonic() >= max(started_at, self._succeeded_at) + max_wait:
                    raise
                time.sleep(backoff.next_with_jitter())
            else:
                self._succeeded_at = time.monotonic()
                return result
