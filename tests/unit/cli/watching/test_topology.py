"""Polling for the servers and the joined datacenters."""

from queue import Queue
from typing import Any
from unittest import mock

import pytest

from coordd.messages.client import ReadResult, View
from coordd.messages.datacenter import DatacenterInfo, Datacenters
from coordd.messages.query import Health
from coordd_cli.watching import topology
from tests.support.waiting import TIMEOUT_S


def first_views(query: topology.TopologyQuery, count: int, *replies: Any) -> list[Any]:
    """Return the values of the first views. The client repeats its last reply."""
    pending, views = list(replies), Queue[View]()
    client = mock.Mock(ask=lambda _: pending.pop(0) if len(pending) > 1 else pending[0])
    polling = topology.poll(client, query, views.put)
    try:
        return [views.get(timeout=TIMEOUT_S).value for _ in range(count)]
    finally:
        polling.close()


def test_only_changes_of_the_datacenters_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(topology, "POLL_S", 0.001)
    alone, joined, busier, lost = (
        Datacenters("dc1", "c1", infos)
        for infos in (
            (),
            (DatacenterInfo("dc2", "c2", True),),
            (DatacenterInfo("dc2", "c2", True, round_trip_us=900, requests=7),),
            (DatacenterInfo("dc2", "c2", False),),
        )
    )
    assert first_views(topology.JoinedDatacenters(), 3, alone, joined, busier, lost) == [alone, joined, lost]


def test_servers_are_hidden_from_a_token_that_may_not_read_their_service() -> None:
    assert first_views(topology.ServerInstances(), 1, ReadResult(1, Health(()), filtered=True)) == [Health(())]
