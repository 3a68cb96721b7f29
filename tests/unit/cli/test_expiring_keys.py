"""Keys with a TTL in `coordctl kv`."""

import json
from datetime import datetime

import pytest

from coordd.messages.client import Read
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli


def expiry(cli: Cli, key: str) -> datetime | None:
    date = json.loads(cli("-o", "json", "kv", "get", key)).get("expires_at")
    return date and datetime.fromisoformat(date)


def test_get_shows_the_date_with_one_read(cli: Cli, server: SmallCluster) -> None:
    cli("kv", "put", "k", "v")
    assert "expires_at" not in cli("-o", "json", "kv", "get", "k")
    cli("kv", "put", "k", "v", "--ttl", "1h", "--flags", "7")
    server.seen.clear()
    first = expiry(cli, "k")
    assert sum(isinstance(body, Read) for body in server.seen) == 1
    cli("kv", "put", "k", "v", "--ttl", "366d", "--cas", "0", status=1)
    assert expiry(cli, "/k") == first
    cli("kv", "put", "k", "v", "--ttl", "366d")
    last = expiry(cli, "k")
    assert first and last and (last - first).days == 365


@pytest.mark.parametrize("ttl", ["0", "0s", "999ms", "366d1s"])
def test_ttl_out_of_range_is_a_usage_error(cli: Cli, ttl: str) -> None:
    assert "from 1 second to 366 days" in cli("kv", "put", "k", "v", "--ttl", ttl, status=2)
    cli("kv", "get", "k", status=3)
