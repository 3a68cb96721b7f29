"""An HTTP client that waits for the agent's rate limit.

Most commands send several requests, some only for a warning. Without retries, the first requests
could use up the limit, and the write would fail or stop partway.
"""

from coordd.client._sync.following import RATE_LIMIT_WAIT_S, retry_rate_limited
from coordd.client.http_client import HttpClient
from coordd.client.request_types import ClientRequest
from coordd.client.settings import clock


class RetryingHttpClient(HttpClient):
    """Retries requests that got status 429, which have had no effect."""

    _succeeded_at = 0.0

    def ask[T](self, ask: ClientRequest[T]) -> T:
        """Send a request. Raises: RateLimitedError once no request of this client has succeeded for
        the timeout, so that concurrent writes don't time out behind each other."""
        max_wait = max(self.timeout, RATE_LIMIT_WAIT_S) if ask.timeout is None else ask.timeout
        result = retry_rate_limited(super().ask, ask, max_wait, lambda: self._succeeded_at)
        self._succeeded_at = clock()
        return result
