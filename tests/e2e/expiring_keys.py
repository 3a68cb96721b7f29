"""Helpers for keys with a TTL. Dates are in Unix nanoseconds."""

import time

from coordd.client import Client
from coordd.messages.command import KvPut
from coordd.messages.query import KvGet, KvPairs
from tests.support.cluster import retry
from tests.support.waiting import TIMEOUT_S, wait_for

HOUR_MS = 3_600_000


def expiry_date(client: Client, key: str) -> int | None:
    """Return 0 for a permanent key, and None for a missing one."""
    result = retry(lambda: client.read(KvGet(key, with_expiry=True), consistency="consistent")).value
    assert isinstance(result, KvPairs)
    assert result.expires_at is not None, "an older agent or server has dropped the date"
    return result.expires_at if result.pairs else None


def put_expiring(client: Client, key: str, ttl_ms: int, value: bytes = b"x") -> int:
    """Write the key, and return the earliest date at which it may expire."""
    earliest = time.time_ns() + ttl_ms * 1_000_000
    assert retry(lambda: client.write(KvPut(key, value, ttl_ms=ttl_ms))).ok
    return earliest


def wait_for_expiry(client: Client, dates: dict[str, int]) -> None:
    """Wait until all keys are deleted, and check that none is missing before its date."""

    def is_deleted(key: str) -> bool:
        is_missing = retry(lambda: client.kv_get(key, consistency="consistent")) is None
        assert not is_missing or time.time_ns() >= dates[key], f"{key} has expired early"
        return is_missing

    remaining_s = max(0.0, max(dates.values()) / 1e9 - time.time())
    wait_for(lambda: sum(map(is_deleted, dates)) == len(dates), "the expiry", timeout_s=remaining_s + 2 * TIMEOUT_S)
