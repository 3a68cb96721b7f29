"""Limited places that callers share, so that nobody takes them all.

    places = Places(1024, "requests to dc1")
    caller = (OF_TOKEN, "4f1c…"), (OF_CONNECTION, b"\\0a1")
    places.take(caller)     # BusyError if he has his share already, or if all places are taken
    …
    places.leave(caller)

Every queue, cache and wait that strangers can fill has such places.

- **Who takes a place** is told apart by his token, his connection and his host. A place counts for
  each of these, and each has its share. Tokens that nobody has checked are counted together:
  otherwise whoever invents tokens would have many shares.
- **What is left for others:** a sixteenth of the places is for callers who are trusted, such as those
  with a management token. The cluster's own work takes no place, and has room beside them.
- **Reads that wait for a change** have places of their own: they last for minutes, and quick requests
  must not wait for their end.
- **A place is free as soon as its client goes**, also if it cancels its request or is cut off.
"""

import hashlib
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple, TypeAlias

from coordd.errors import BusyError

RESERVED = 16
"""One of so many places is left for trusted callers."""

_MAX_ACCEPTED = 4096
_MAX_KEY_LENGTH = 64


class Share(NamedTuple):
    """How much one party may have."""

    part: float
    whose: str
    """Completes the sentence "too many requests …"."""
    binds_trusted: bool = False


OF_TOKEN = Share(3 / 4, "with this token")
OF_HOST = Share(3 / 4, "from this host")
OF_CONNECTION = Share(1 / 4, "over this connection", binds_trusted=True)
UNAUTHENTICATED = Share(1 / 4, "without a valid token")

Caller: TypeAlias = tuple[tuple[Share, Hashable], ...]
"""The parties for which a place counts, by their names."""


class OverShareError(BusyError):
    """This caller asks for too much. Others may still be served."""

    def __init__(self, text: str, party: tuple[Share, Hashable] | None = None) -> None:
        super().__init__(text)
        self.party = party
        """The party that has its share already."""


class Places:
    def __init__(self, maximum: int, what: str, trusts: Callable[[Any], bool] = lambda name: False) -> None:
        """`what` names the places in error messages. `trusts` returns whether a caller is trusted,
        by the name of the first party."""
        self.maximum = maximum
        self.taken = 0
        self._what = what
        self._trusts = trusts
        self._of: dict[tuple[Share, Hashable], int] = {}

    def __len__(self) -> int:
        return self.taken

    def take(self, caller: Caller, count: int = 1, *, trusted: bool = False) -> None:
        """Take places. Whoever has none gets one, if there is room. Raises: BusyError; then none is
        taken."""
        of, maximum, after = self._of, self.maximum, self.taken + count
        for party in caller:
            now = of.get(party, 0) + count
            if (
                now > party[0].part * maximum
                and now > 1
                and (party[0].binds_trusted or not (trusted or self._trusts(caller[0][1])))
            ):
                raise OverShareError(f"too many {self._what} {party[0].whose}; try again after a pause", party)
        if after > maximum - maximum // RESERVED and (after > maximum or not (trusted or self._trusts(caller[0][1]))):
            raise BusyError(f"too many {self._what}; try again after a pause")
        self.taken = after
        for party in caller:
            of[party] = of.get(party, 0) + count

    def leave(self, caller: Caller, count: int = 1) -> None:
        """Give back places that this caller has taken."""
        self.taken -= count
        of = self._of
        for party in caller:
            if left := of[party] - count:
                of[party] = left
            else:
                del of[party]

    @contextmanager
    def one(self, caller: Caller) -> Iterator[None]:
        """Hold a place during the block. Raises: BusyError."""
        self.take(caller)
        try:
            yield
        finally:
            self.leave(caller)


def token_key(token: str) -> str | bytes:
    """Return a cache key of bounded size for a token, whose length the caller chooses."""
    if len(token) <= _MAX_KEY_LENGTH:
        return token
    return hashlib.sha256(token.encode(errors="surrogatepass")).digest()


class Accepted:
    """The tokens that were accepted last. Only these have shares of their own. The anonymous token
    never has one, because anybody can use it."""

    def __init__(self) -> None:
        self._tokens: OrderedDict[str | bytes, None] = OrderedDict()

    def __contains__(self, token: object) -> bool:
        return isinstance(token, str) and token_key(token) in self._tokens

    def add(self, token: str) -> None:
        if token in ("", "anonymous"):
            return
        key = token_key(token)
        self._tokens[key] = None
        self._tokens.move_to_end(key)
        if len(self._tokens) > _MAX_ACCEPTED:
            self._tokens.popitem(last=False)

    def discard(self, token: str) -> None:
        self._tokens.pop(token_key(token), None)


class Held:
    """The places that one request holds."""

    __slots__ = ("_caller", "_places", "count")

    def __init__(self, places: Places, caller: Caller) -> None:
        self._places, self._caller = places, caller
        self.count = 0

    @property
    def load(self) -> float:
        """The fraction of all places that is in use, by any caller."""
        return self._places.taken / self._places.maximum

    def take(self, count: int) -> None:
        """Take more places. Raises: BusyError."""
        self._places.take(self._caller, count)
        self.count += count

    def leave(self, count: int) -> None:
        """Give back so many places, or all that are held if there are fewer."""
        if count := min(count, self.count):
            self._places.leave(self._caller, count)
            self.count -= count
