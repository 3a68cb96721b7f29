"""The change stream serves queries of any size."""

from coordd.messages.client import Subscribe
from coordd.messages.command import KvPut
from coordd.messages.keyspace import AFTER_ALL_REVISIONS, KeyDelta, ListKvEvents
from coordd.messages.query import Health, ServiceHealth
from coordd.messages.stream import Delta
from tests.unit.server.builders import expect
from tests.unit.server.requests.subscriber import run
from tests.unit.server.support import RequestHarness


def test_writes_to_a_long_key_are_pushed(upgraded: RequestHarness) -> None:
    key = "k" * 2000
    request = upgraded.send(Subscribe(1, ListKvEvents(key, None, after_index=AFTER_ALL_REVISIONS), 8, True))
    run(upgraded, KvPut(key, b"1"))
    deltas = [expect(KeyDelta, expect(Delta, body).value) for body in upgraded.replies.to(request)]
    assert [change.pair.value for delta in deltas for change in delta.changes] == [b"1"]


def test_long_service_name_gets_an_empty_snapshot(upgraded: RequestHarness) -> None:
    request = upgraded.send(Subscribe(1, ServiceHealth("s" * 2000), 8, True))
    assert [expect(Delta, body).value for body in upgraded.replies.to(request)] == [Health(())]
    assert not upgraded.clients.watches.throttled
