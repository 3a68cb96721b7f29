"""Sequence numbers that deduplicate retried writes (rule 92). No I/O.

A client registers once and gets an id, say 700. Its writes get the sequence numbers 1, 2, 3 … under
that id. If write 2 is sent twice, the servers apply it once and answer the duplicate with the
cached result.

Each write also carries the client's lowest outstanding sequence number. The servers discard results
below it, and never apply those writes again. Their cache is bounded, so a client keeps the span
from lowest outstanding to newest within `MAX_WINDOW`.
"""

from collections import OrderedDict
from collections.abc import Iterator

from coordd.client.protocol.calls import Call
from coordd.errors import invariant

MAX_WINDOW = 768
"""Must be below the number of results that the servers keep for one client (1024)."""


class Numbering:
    """One client's registration and deduplicated writes. `client` is 0 while unregistered.
    `waiting` holds the writes that have no sequence number yet, in order."""

    def __init__(self) -> None:
        self.client = 0
        self.waiting: OrderedDict[Call, None] = OrderedDict()
        self._last = 0
        self._outstanding: dict[int, Call] = {}

    @property
    def lowest(self) -> int:
        return next(iter(self._outstanding), self._last + 1)

    def registered(self, client: int) -> None:
        invariant(self.client == 0 and not self._outstanding, "registered twice", client=client)
        self.client, self._last = client, 0

    def admit(self) -> list[Call]:
        """Give numbers to waiting writes, as far as the window allows, and return those writes."""
        return list(self.admit_each())

    def admit_each(self) -> Iterator[Call]:
        """Like `admit`, but yield each write before the next one gets its number, so that `withdraw` can
        free the number."""
        while self.waiting and self._last + 1 - self.lowest < MAX_WINDOW:
            call, _ = self.waiting.popitem(last=False)
            self._last += 1
            call.client, call.number = self.client, self._last
            self._outstanding[self._last] = call
            yield call

    def try_assign(self, call: Call) -> bool:
        """Give a new write the next number, or return False if it would have to wait for one."""
        number = self._last + 1
        if not self.client or self.waiting or number - next(iter(self._outstanding), number) >= MAX_WINDOW:
            return False
        call.client, call.number, self._last = self.client, number, number
        self._outstanding[number] = call
        return True

    def finish(self, call: Call) -> None:
        self.waiting.pop(call, None)
        if call.client == self.client:
            self._outstanding.pop(call.number, None)

    def release(self, call: Call) -> None:
        """Take the number back from a write without effect, so that the window can move on."""
        self.finish(call)
        call.client = call.number = 0

    def withdraw(self, call: Call) -> None:
        """Release the number of a write that was never sent. If it is the newest, the next write gets it."""
        if self._outstanding.get(self._last) is call:
            self._last -= 1
        self.release(call)

    def expired(self) -> None:
        """Discard the registration. Writes that were never sent wait for the next one. The others
        keep their old number until they are answered."""
        outstanding = list(self._outstanding.values())
        self.client = 0
        self._outstanding = {}
        for call in reversed([call for call in outstanding if not call.tries]):
            self.requeue(call)

    def requeue(self, call: Call) -> None:
        """Put a write that had no effect at the head of the queue for a number."""
        call.client = call.number = 0
        self.waiting[call] = None
        self.waiting.move_to_end(call, last=False)
