"""A progress report has the true age of each subscription, and reveals no hidden change."""

import pytest

from coordd.messages.client import Keepalive, Ok, Progress, Subscribe
from coordd.messages.command import KvPut
from coordd.messages.keyspace import SetHistory
from coordd.messages.query import KvList
from coordd.messages.timeline import ListTimeline
from coordd.server.requests import watches
from tests.support.server.builders import expect, write
from tests.support.server.harness import RequestHarness
from tests.unit.server.requests.subscriber import ROOT, grant, run

RULES = '{"key_prefix": {"app/": "read", "app/hidden": "deny"}}'


def progress(server: RequestHarness) -> Progress:
    return expect(Progress, expect(Ok, server.request(Keepalive(progress=True))).progress)


def apply_without_sending(server: RequestHarness, monkeypatch: pytest.MonkeyPatch, key: str) -> None:
    """Write a key, while the server has no time for its subscriptions."""
    monkeypatch.setattr(server.clients.reads.views, "update", lambda watch, now: None)
    server.send(write(KvPut(key, b"")), token=ROOT)


def test_report_is_the_same_after_a_hidden_change_without_credit(single: RequestHarness) -> None:
    grant(single, "reader", RULES)
    single.send(Subscribe(1, KvList("app/"), 1), token="reader")
    single.advance(1)
    before = progress(single).behind
    run(single, KvPut("app/hidden", b""))
    assert progress(single).behind == before


def test_quiet_subscription_ages_from_its_next_change(single: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    grant(single, "reader", RULES)
    single.send(Subscribe(1, KvList("app/"), 8), token="reader")
    single.advance(10)
    apply_without_sending(single, monkeypatch, "app/a")
    single.advance(2)
    apply_without_sending(single, monkeypatch, "app/b")
    assert 2_000 <= dict(progress(single).behind)[1] <= 2_300


def test_busy_timeline_does_not_age_other_subscriptions(
    single: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    grant(single, "reader", RULES)
    single.send(Subscribe(1, KvList("app/"), 8), token="reader")
    run(single, SetHistory(first_use=True))
    single.send(Subscribe(2, ListTimeline(key="busy"), 8), token=ROOT)
    for number in range(100):
        run(single, KvPut("busy", b"%d" % number))
        single.advance(0.04)
    apply_without_sending(single, monkeypatch, "app/a")
    assert dict(progress(single).behind)[1] <= 300


def test_subscription_in_the_backlog_ages_from_its_change(
    single: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    grant(single, "reader", RULES)
    single.send(Subscribe(1, KvList("app/"), 8), token="reader")
    single.advance(10)
    monkeypatch.setattr(watches, "MAX_WOKEN", 0)
    apply_without_sending(single, monkeypatch, "app/a")
    single.advance(2)
    assert 2_000 <= dict(progress(single).behind)[1] <= 2_300
