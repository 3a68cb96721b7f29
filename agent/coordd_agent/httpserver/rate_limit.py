"""Limits the requests per second of each token and of each other host.

With `per_second = 100` a token bucket holds 200 requests, and 100 are added each second. Management
tokens have no limit, so that operators get through a flood. An idle poll of a subscription is refunded.
Background queries have separate buckets, so they never cause the refusal of another request.
"""

import time
from collections.abc import Callable, Hashable

from coordd.lru import LruCache
from coordd.quotas import token_key
from coordd_agent.runtime.limits import record_refusal

BURST_S = 2.0
MAX_BUCKETS = 8_192
"""The least recently used buckets are evicted first. An evicted bucket starts full when it is
needed again."""


def host_of(address: str) -> str:
    """Return a peer's address without the prefix that a dual-stack socket puts before an IPv4 address."""
    return address.removeprefix("::ffff:") if "." in address else address


def other_host(address: str) -> str:
    """Return the client's address, or "" if the client runs on this host."""
    host = host_of(address)
    return "" if host.startswith("127.") or host == "::1" else host


def _keys(token: str, host: str, is_background: bool) -> list[tuple[str, Hashable]]:
    of_token, of_host = ("background token", "background host") if is_background else ("token", "host")
    keys: list[tuple[str, Hashable]] = [(of_token, token_key(token))] if token else []
    return [*keys, (of_host, host)] if host else keys


class RateLimiter:
    def __init__(
        self, per_second: int, unbounded: Callable[[str], bool], clock: Callable[[], float] = time.monotonic
    ) -> None:
        """Allow `per_second` requests per second; 0 disables the limit. `unbounded` returns whether
        a token is known to be a management token."""
        self.per_second = per_second
        self._unbounded = unbounded
        self._clock = clock
        self._buckets = LruCache[tuple[str, Hashable], tuple[float, float]](MAX_BUCKETS)
        """By kind, such as "token" or "host", and name: the requests left, and when that was calculated."""

    def allow(self, token: str, host: str, *, is_background: bool = False) -> bool:
        """Count a request, and return whether it is allowed. `host` is "" for this host, whose
        programs are limited by their tokens alone."""
        if not self.per_second or self._unbounded(token):
            return True
        now = self._clock()
        filled = [(key, self._filled(key, now)) for key in _keys(token, host, is_background)]
        allowed = all(left >= 1 for _, left in filled)
        for key, left in filled:
            self._buckets.put(key, (left - allowed, now))
        if not allowed:
            record_refusal("rate", f"more than {self.per_second} requests per second", setting="http.requests_per_s")
        return allowed

    def refund(self, token: str, host: str, *, is_background: bool = False) -> None:
        """Undo `allow`. This may overfill a bucket, so that polls which end together can all be repeated."""
        if self.per_second and not self._unbounded(token):
            now = self._clock()
            for key in _keys(token, host, is_background):
                self._buckets.put(key, (self._filled(key, now) + 1, now))

    def _filled(self, key: tuple[str, Hashable], now: float) -> float:
        maximum = self.per_second * BURST_S
        left, at = self._buckets.entries.get(key, (maximum, now))
        return max(left, min(maximum, left + (now - at) * self.per_second))
