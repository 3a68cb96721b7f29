"""Detects two hosts that run with copies of one data directory, and keeps to the connected one. No I/O.

Both hosts have the member's id and key, and differ only in their boot ids. A hello from a new boot
normally means that the member has restarted, perhaps at another address. But while the connection to
the member is open, such a hello is *withheld*, and this server sends its own over that connection:

- If the new boot answers, the member has restarted, and the answer counts.
- If the connection closes, the member has moved, and its next hello counts.
- If another boot answers and the new one keeps sending, two hosts use the identity.
"""

import math
from dataclasses import dataclass

from coordd.messages.peer import Hello
from coordd.types import ServerId

_CONNECT_S = 2.0
"""How long a connection to a newly advertised address counts as open, while it is being made."""
_PROOF_S = 2.0
"""How long both boots must overlap. The last hellos of a process that has exited may arrive late."""
_FORGET_S = 5.0


@dataclass(slots=True)
class _Withheld:
    boot: int
    since: float
    heard_at: float
    place: str = ""
    is_contested: bool = False
    """Whether another boot has answered since."""
    advice: str = ""


class DuplicateHosts:
    """The boots that speak under each peer's key."""

    def __init__(self) -> None:
        self._boots: dict[str, tuple[ServerId, int]] = {}
        self._moved_at: dict[str, float] = {}
        self._withheld: dict[str, _Withheld] = {}

    def accept(self, key: str, hello: Hello, now: float, *, is_connected: bool) -> bool:
        """Return whether the hello counts. If not, the caller must call `withhold`."""
        is_connecting = now - self._moved_at.get(key, -math.inf) < _CONNECT_S
        (sender, known), withheld = self._boots.get(key, (hello.sender, 0)), self._withheld.get(key)
        is_later = hello.boot > known or hello.sender != sender  # an empty disk starts with boot 1
        # A host that was suspended first answers the hellos that it received before.
        has_persisted = withheld is not None and withheld.boot == hello.boot and now - withheld.since >= _PROOF_S
        is_proven = hello.boot == known or (hello.answer and (is_later or has_persisted))
        if (is_connected or is_connecting) and not is_proven:
            return False
        self._boots[key] = hello.sender, hello.boot
        if withheld is not None:
            if withheld.boot == hello.boot:
                del self._withheld[key]
            else:
                withheld.is_contested = True
        return True

    def moved(self, key: str, now: float) -> None:
        """Record that this server is connecting to a newly advertised address."""
        self._moved_at[key] = now

    def withhold(self, key: str, hello: Hello, place: str, connected_at: str, now: float) -> str:
        """Record a hello that does not count, from the address or host `place` if that is known.
        Return advice if this proves a second host for the first time, otherwise ""."""
        withheld = self._withheld.get(key)
        if withheld is None or withheld.boot != hello.boot or now - withheld.heard_at > _FORGET_S:
            withheld = self._withheld[key] = _Withheld(hello.boot, now, now)
        withheld.heard_at, withheld.place = now, place or withheld.place
        if withheld.advice or not (withheld.is_contested and connected_at) or now - withheld.since < _PROOF_S:
            return ""
        withheld.advice = (
            f"two hosts use the identity of {hello.name}, with copies of one data directory: the cluster uses the one at"
            f" {connected_at}, and ignores {f'the one at {withheld.place}' if withheld.place else 'the other'}. Stop the"
            " server that should not run, and disable its service"
        )
        return withheld.advice

    def advice(self, now: float) -> list[str]:
        """Return a message for each member that two hosts are running."""
        return [each.advice for each in self._withheld.values() if each.advice and now - each.heard_at <= _FORGET_S]
