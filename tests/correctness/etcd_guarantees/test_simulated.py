"""Simulated agents keep etcd's guarantees for leases, and the run finds planted bugs."""

import asyncio

import pytest

from coordd.server.leader.expiry import SessionTimers
from coordd_agent.etcd import lock
from tests.correctness.etcd_guarantees import simulated

pytestmark = pytest.mark.slow


def test_guarantees_hold_under_faults() -> None:
    assert simulated.run(2) == {}


def test_short_renewal_and_lock_without_waiting_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    renew = SessionTimers.renew
    monkeypatch.setattr(SessionTimers, "renew", lambda timers, session, now: renew(timers, session, now - 2.5))
    monkeypatch.setattr(lock, "_predecessor", lambda *arguments: asyncio.sleep(0, (None, 0)))
    assert simulated.run(1, faults=False).keys() >= {"renewed", "exclusive"}
