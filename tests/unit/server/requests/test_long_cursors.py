"""Each list can be paged with names of the maximum length: a server accepts its own cursors."""

from typing import Any

import pytest
from msgspec.structs import replace

from coordd import limits
from coordd.messages import command as c
from coordd.messages import query as q
from coordd.messages.client import Read, ReadResult
from coordd.messages.key_versions import EnableVersions, ListVersions
from coordd.messages.timeline import ListTimeline
from tests.support.server.builders import expect
from tests.support.server.harness import RequestHarness

_WIDE = "\U0001f600"
"""A character of four bytes."""
_NODE = _WIDE * limits.OBJECT_NAME.size
_KEYS = [letter * limits.KV_KEY.size for letter in "abc"]
_LISTS = {
    "pairs": q.KvList("", after=""),
    "keys": q.KvList("", keys_only=True, after=""),
    "part of the keys": q.KvList("", keys_only=True, after="", part=(_KEYS[0] + "\0", "")),
    "versions": ListVersions("", recurse=True, limit=1),
    "locked keys": q.ListLocks(after="", keys=True),
    "timeline of locks": ListTimeline(lock="", limit=1),
    "checks": q.ListChecks(after=""),
    "nodes": q.ListNodes(after=""),
    "instances": q.ServiceHealth("web", after=""),
    "all instances": q.ListInstances(after=""),
}


@pytest.mark.parametrize("name", _LISTS)
def test_list_is_paged_with_longest_names(single: RequestHarness, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    for size in ("MAX_ROWS", "MAX_KEYS", "MAX_LOCKS", "MAX_RESPONSE_BYTES"):
        monkeypatch.setattr(f"coordd.state.pages.{size}", 1)
    services = tuple(c.ServiceDefinition(letter.ljust(limits.SERVICE_ID.size, _WIDE), "web") for letter in "ab")
    checks = tuple(c.CheckDefinition(letter.ljust(limits.CHECK_ID.size, _WIDE), "up") for letter in "ab")
    single.write_all(
        EnableVersions(""),
        c.Register(_NODE, "10.0.0.1", services=services, checks=checks, external=True),
        c.Register(_NODE.replace(_WIDE, chr(ord(_WIDE) + 1)), "10.0.0.2", external=True),
        c.CreateSession("s", "", ttl_ms=60_000, node_checks=()),
        *(c.KvPut(key, b"", acquire="s") for key in _KEYS),
        c.DestroySession("s"),
        c.CreateSession("t", "", ttl_ms=60_000, node_checks=()),
        *(c.KvPut(key.upper(), b"", acquire="t") for key in _KEYS),
    )
    query: Any = _LISTS[name]
    pages = 1
    while cursor := getattr(expect(ReadResult, single.request(Read(query))).value, "next", ""):
        query, pages = replace(query, after=cursor), pages + 1
    assert pages > 1
