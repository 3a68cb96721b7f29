"""The virtual network, which delays, drops, duplicates and reorders messages between named hosts.

A link is FIFO unless its conditions reorder. A partition drops a message both when it is sent and when it arrives.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from typing import NamedTuple

from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.virtual.clock import Schedule

Link = tuple[str, str]
"""(sender, receiver): each direction is a separate link."""


class Conditions(NamedTuple):
    """A link's delays in seconds, and its probabilities of faults."""

    min_delay: float = 0.0003
    mean_delay: float = 0.0005
    """The mean of an exponentially distributed extra delay."""
    loss: float = 0.0
    duplication: float = 0.0
    reordering: float = 0.0


PERFECT = Conditions()

Deliver = Callable[[str, object], None]


class Network:
    """Calls `deliver(receiver, message)` at each message's arrival time."""

    def __init__(
        self, schedule: Schedule, rng: SeededRandom, deliver: Deliver, conditions: Conditions = PERFECT
    ) -> None:
        self._schedule = schedule
        self._rng = rng
        self._deliver = deliver
        self.usual = conditions
        self._unusual: dict[Link, Conditions] = {}
        self._down: Counter[Link] = Counter()
        self._newest: dict[Link, float] = {}
        self.fates: Counter[str] = Counter()
        self.on_send: Callable[[str, str, object], None] = lambda sender, receiver, message: None
        """Called for every message that is sent, even if it is lost later."""

    def send(self, sender: str, receiver: str, message: object, *, once: bool = False, reliable: bool = False) -> bool:
        """Send a message. Return False if the link is down, as a socket without a connection would.

        With `once` the message is never duplicated. With `reliable` it is also neither lost nor reordered.
        """
        link = (sender, receiver)
        if self._down[link]:
            self.fates["cut"] += 1
            return False
        self.on_send(sender, receiver, message)
        conditions = PERFECT if reliable else self._unusual.get(link, self.usual)
        if self._rng.happens(conditions.loss):
            self.fates["lost"] += 1
            return True
        self._start(link, message, conditions)
        if not once and self._rng.happens(conditions.duplication):
            self.fates["duplicated"] += 1
            self._start(link, message, conditions)
        return True

    def _start(self, link: Link, message: object, conditions: Conditions) -> None:
        delay = conditions.min_delay + self._rng.expovariate(1.0) * conditions.mean_delay
        arrival = self._schedule.now + delay
        if self._rng.happens(conditions.reordering):
            self.fates["reordered"] += 1
            arrival += delay * self._rng.randint(1, 20)
        else:
            arrival = max(arrival, self._newest.get(link, 0.0))
            self._newest[link] = arrival
        self._schedule.at(arrival, self._arrive, link, message)

    def _arrive(self, link: Link, message: object) -> None:
        if self._down[link]:
            self.fates["cut"] += 1
            return
        self.fates["delivered"] += 1
        self._deliver(link[1], message)

    def cut(self, links: Iterable[Link]) -> None:
        """Take links down. Partitions nest: a link recovers once each of its cuts is undone by `reconnect`."""
        self._down.update(links)

    def reconnect(self, links: Iterable[Link]) -> None:
        self._down.subtract(links)

    def connected(self, first: str, second: str) -> bool:
        """Return whether the links in both directions are up."""
        return not self._down[first, second] and not self._down[second, first]

    def change(self, links: Iterable[Link], conditions: Conditions) -> None:
        self._unusual.update(dict.fromkeys(links, conditions))

    def restore(self, links: Iterable[Link]) -> None:
        for link in links:
            self._unusual.pop(link, None)

    def heal(self) -> None:
        """End all partitions and link faults."""
        self._down.clear()
        self._unusual.clear()
        self.usual = PERFECT
