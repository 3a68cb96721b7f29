"""The work that a server skips for a large idle fleet, and the limits that still hold."""

from unittest.mock import Mock

import pytest

from coordd.messages.client import PROTOCOL_VERSION, AgentBeat, Request, Subscribe
from coordd.messages.codec import decode_request, encode_request
from coordd.messages.command import Register
from coordd.messages.coordinate import ORIGIN, Coordinate
from coordd.messages.query import KvGet
from coordd.messages.value_count import FREE_BYTES, decoded_size
from coordd.server.leader import heartbeats
from coordd.server.requests.watches import Watches
from coordd.server.rpc import quotas
from coordd.server.rpc.replies import Waiter
from tests.support.server.harness import RequestHarness


def sizes(heartbeat: AgentBeat) -> tuple[int, int]:
    """Return the bytes that a heartbeat is charged, and those that it takes."""
    frame = encode_request(Request(PROTOCOL_VERSION, 1, "t" * 36, 1000, heartbeat))
    request = decode_request(frame)
    return quotas.memory_of(request, len(frame)), decoded_size(request)


def test_small_heartbeat_fits_its_slot_without_being_measured() -> None:
    charged, taken = sizes(AgentBeat("\U0001f600" + "n" * 280, "i" * 36, "r" * 16, ORIGIN, "s1", 500))
    assert charged < taken <= FREE_BYTES


@pytest.mark.parametrize(
    "heartbeat",
    [AgentBeat("n" * 5000), AgentBeat("n1", coordinate=Coordinate((1,) * 400))],
    ids=["long name", "long vector"],
)
def test_unusual_heartbeat_is_measured(heartbeat: AgentBeat) -> None:
    charged, taken = sizes(heartbeat)
    assert charged == taken > FREE_BYTES


def test_burst_of_heartbeats_moves_the_coordinate_once(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    server.write(Register("n1", "10.1.1.1"))
    monkeypatch.setattr(heartbeats, "moved", moved := Mock(return_value=ORIGIN))
    for _ in range(5):
        server.send(AgentBeat("n1", "", "", ORIGIN, server.me, 500))
    server.run()
    assert moved.call_count == 1


def test_many_idle_clients_expire_at_the_next_scan() -> None:
    watches = Watches(10_000, 5.0, lambda query: ())
    for number in range(2_500):
        watches.subscribe(Waiter(b"%d" % number, 1, 0.0), "", Subscribe(1, KvGet("a")), 0.0, "management")
    watches.tick(4.9)
    watches.tick(5.3)
    assert len(watches) == 2_500
    watches.tick(5.5)
    assert len(watches) == 0
