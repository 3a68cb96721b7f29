"""Concurrency quotas per token, connection and host.

    quota = Quota(1024, "requests to dc1")
    caller = (OF_TOKEN, "4f1c…"), (OF_CONNECTION, b"\\0a1")
    quota.acquire(caller)   # BusyError if the caller has reached its share, or the quota is exhausted
    …
    quota.release(caller)

Every queue, cache and wait that unauthenticated clients can fill has a quota.

- **A caller** is identified by its token, its connection and its host. A slot counts against each
  of these, and each has its own share. Unverified tokens are counted together; otherwise inventing
  tokens would give a caller many shares.
- **A reserve** of one sixteenth is for trusted callers, such as management tokens. The cluster's
  own work takes no slots, and has capacity beyond them.
- **Blocking reads** have a separate quota: they last for minutes, and must not delay quick
  requests.
- **A slot is released as soon as its client leaves**, even if it cancels or is disconnected.
"""

import hashlib
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple, TypeAlias

from coordd.errors import BusyError
from coordd.lru import LruCache

RESERVED = 16
"""1/RESERVED of the slots is reserved for trusted callers."""

_MAX_ACCEPTED = 4096
_MAX_KEY_LENGTH = 64


class Share(NamedTuple):
    """The fraction of a quota that one party may use."""

    part: float
    whose: str
    """Completes the sentence "too many requests …"."""
    binds_trusted: bool = False


OF_TOKEN = Share(3 / 4, "with this token")
OF_HOST = Share(3 / 4, "from this host")
OF_CONNECTION = Share(1 / 4, "over this connection", binds_trusted=True)
UNAUTHENTICATED = Share(1 / 4, "without a valid token")

Caller: TypeAlias = tuple[tuple[Share, Hashable], ...]
"""The parties against which a slot counts, each with its name."""


class OverShareError(BusyError):
    """This caller has exceeded its share. Other callers may still be served."""

    def __init__(self, text: str, party: tuple[Share, Hashable] | None = None) -> None:
        super().__init__(text)
        self.party = party
        """The party that has reached its share."""


class Quota:
    def __init__(self, maximum: int, what: str, trusts: Callable[[Any], bool] = lambda name: False) -> None:
        """`what` names the slots in error messages. `trusts` gets the name of a caller's first
        party, and returns whether the caller is trusted."""
        self.maximum = maximum
        self.taken = 0
        self._what = what
        self._trusts = trusts
        self._used_by: dict[tuple[Share, Hashable], int] = {}

    def __len__(self) -> int:
        return self.taken

    def acquire(self, caller: Caller, count: int = 1, *, trusted: bool = False) -> None:
        """Acquire `count` slots, or none. A caller's first slot is exempt from its share. Raises:
        BusyError."""
        used_by, maximum, total = self._used_by, self.maximum, self.taken + count
        for party in caller:
            used = used_by.get(party, 0) + count
            if (
                used > party[0].part * maximum
                and used > 1
                and (party[0].binds_trusted or not (trusted or self._trusts(caller[0][1])))
            ):
                what = f"{self._what} {party[0].whose} (at most {max(1, int(party[0].part * maximum)):,})"
                raise OverShareError(f"too many {what}; try again after a pause", party)
        if total > maximum - maximum // RESERVED and (total > maximum or not (trusted or self._trusts(caller[0][1]))):
            raise BusyError(f"too many {self._what} (at most {maximum:,}); try again after a pause")
        self.taken = total
        for party in caller:
            used_by[party] = used_by.get(party, 0) + count

    def release(self, caller: Caller, count: int = 1) -> None:
        """Release slots that this caller has acquired."""
        self.taken -= count
        used_by = self._used_by
        for party in caller:
            if left := used_by[party] - count:
                used_by[party] = left
            else:
                del used_by[party]

    @contextmanager
    def slot(self, caller: Caller) -> Iterator[None]:
        """Hold one slot during the block. Raises: BusyError."""
        self.acquire(caller)
        try:
            yield
        finally:
            self.release(caller)


def token_key(token: str) -> str | bytes:
    """Return a cache key of bounded size for a token, whose length the caller chooses."""
    if len(token) <= _MAX_KEY_LENGTH:
        return token
    return hashlib.sha256(token.encode(errors="surrogatepass")).digest()


class AcceptedTokens:
    """The most recently accepted tokens. Only these have their own shares. The anonymous token
    never has one, because any client can use it."""

    def __init__(self) -> None:
        self._tokens = LruCache[str | bytes, bool](_MAX_ACCEPTED)

    def __contains__(self, token: object) -> bool:
        return isinstance(token, str) and token_key(token) in self._tokens.entries

    def add(self, token: str) -> None:
        if token not in ("", "anonymous") and not self._tokens.get(key := token_key(token)):
            self._tokens.put(key, True)

    def discard(self, token: str) -> None:
        self._tokens.pop(token_key(token))


class Held:
    """The slots that one request holds."""

    __slots__ = ("_caller", "_quota", "count")

    def __init__(self, quota: Quota, caller: Caller) -> None:
        self._quota, self._caller = quota, caller
        self.count = 0

    @property
    def load(self) -> float:
        """Return the fraction of the quota that all callers together use."""
        return self._quota.taken / self._quota.maximum

    def acquire(self, count: int) -> None:
        """Acquire more slots. Raises: BusyError."""
        self._quota.acquire(self._caller, count)
        self.count += count

    def release(self, count: int) -> None:
        """Release `count` slots, or all held slots if there are fewer."""
        if count := min(count, self.count):
            self._quota.release(self._caller, count)
            self.count -= count
