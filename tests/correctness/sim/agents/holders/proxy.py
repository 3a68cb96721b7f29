"""A faulty proxy between one application and its agent's HTTP API."""

import asyncio
import time
from collections.abc import Callable

from tests.correctness.sim.agents.loop import VirtualLoop
from tests.correctness.sim.agents.sockets import Listener
from tests.correctness.sim.randomness import SeededRandom

MAX_DELAY_S = 6.0
_LINGER_S = 1.0
"""How long the agent has for a late request whose client has closed the connection."""
_DROPPED, _LATE = "request dropped", "request late"
_NO_RESPONSE, _LATE_RESPONSE, _RESET = "response dropped", "response late", "reset instead of a response"
_FAULTS = (_DROPPED, _LATE, _NO_RESPONSE, _LATE_RESPONSE, _RESET)


class Proxy:
    def __init__(self, rng: SeededRandom, on_fault: Callable[[str], None]) -> None:
        self.fault_rate = 0.0
        self.delayed: list[ProxiedConnection] = []
        self._cut_off_until = 0.0
        self._faults = rng.choice([_FAULTS, (_LATE,)])
        """Some proxies only delay, because other faults often end the session that a late request could harm."""
        self._rng = rng
        self._on_fault = on_fault

    @property
    def is_cut_off(self) -> bool:
        return time.monotonic() < self._cut_off_until

    def cut_off(self, seconds: float) -> None:
        self._on_fault("cut off from its agent")
        self._cut_off_until = max(self._cut_off_until, time.monotonic() + seconds)

    def deliver_delayed(self) -> None:
        """Perhaps let the late requests arrive now. They do the most harm just after the application's next grant."""
        if self._rng.happens(0.7):
            for connection in [*self.delayed]:
                connection.deliver()

    def draw_fault(self) -> tuple[str, float]:
        """Return the fault of the next request, or "", and the delay if the fault has one."""
        if self.is_cut_off:
            return _DROPPED, 0.0
        if not self._rng.happens(self.fault_rate):
            return "", 0.0
        self._on_fault(fault := self._rng.choice(self._faults))
        return fault, self._rng.uniform(0.0, MAX_DELAY_S)


class ProxiedConnection(asyncio.Protocol):
    """A transport for the client, and a protocol for the connection to the agent."""

    def __init__(self, proxy: Proxy, listener: Listener, loop: VirtualLoop, client: asyncio.Protocol) -> None:
        self._proxy = proxy
        self._loop = loop
        self._client = client
        self._fault, self._delay_s = "", 0.0
        self._request = b""
        self._is_closed = False
        self._agent = listener.open(loop, self)

    def write(self, data: bytes) -> None:
        self._fault, self._delay_s = self._proxy.draw_fault()
        if self._fault == _LATE:
            self._request = data
            self._proxy.delayed.append(self)
            self._timer = self._loop.call_later(self._delay_s, self.deliver)
        elif self._fault != _DROPPED:
            self._agent.write(data)

    def deliver(self) -> None:
        """Pass the late request on."""
        self._timer.cancel()
        self._proxy.delayed.remove(self)
        self._fault = ""
        self._agent.write(self._request)

    def close(self) -> None:
        self._is_closed = True
        self._loop.call_soon(self._client.connection_lost, None)
        self._loop.call_later(self._delay_s + _LINGER_S if self._fault == _LATE else 0.0, self._agent.close)

    def data_received(self, data: bytes) -> None:
        if self._fault == _RESET:
            self.close()
        elif self._fault == _LATE_RESPONSE:
            self._loop.call_later(self._delay_s, self._client.data_received, data)
        elif self._fault != _NO_RESPONSE and not self._proxy.is_cut_off:
            self._client.data_received(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self._client.connection_lost(exc)
