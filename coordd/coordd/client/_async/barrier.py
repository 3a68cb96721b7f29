"""A barrier: each party waits until all have arrived.

The key of the barrier holds the number of the round and the parties that have arrived in it, for
example `{"round": 3, "arrived": ["host 1"], "parties": 2}`. The last party to arrive starts the
next round, and the others notice that the number has changed.
"""

import socket
import uuid
from contextlib import suppress

import msgspec

from coordd.client import request_types
from coordd.client._async.requests import AsyncRequests
from coordd.client._async.shell import run_to_completion
from coordd.client.settings import clock
from coordd.errors import ConflictError, CoorddError, InvalidError, TimedOutError
from coordd.messages.query import KvGet, KvPair, KvPairs
from coordd.types import Index

_MAX_WAIT_S = 30.0


class _Round(msgspec.Struct, frozen=True):
    round: int = 1
    arrived: tuple[str, ...] = ()
    parties: int = 0
    """0 if no party has arrived, or if an earlier version has written the value."""


class AsyncBarrier:
    """A barrier for a number of `parties`. Each of them calls `arrive`, and may do so again for the
    next round.

    `party` is the name of this party. A party that arrives and then dies still counts as arrived.
    If it is restarted under the same name, it is not counted twice. Without a name it is.
    """

    def __init__(self, client: AsyncRequests, name: str, parties: int, *, party: str = "") -> None:
        if parties < 1:
            raise InvalidError(f"barrier {name!r}: parties must be at least 1, not {parties}")
        self.name = name
        self.party = party or f"{socket.gethostname()}/{uuid.uuid4().hex[:8]}"
        self._client = client
        self._parties = parties

    async def arrive(self, wait: float | None = None) -> None:
        """Wait until all parties have arrived. If this fails or is cancelled, this party does not
        count as arrived. Raises: TimedOutError after `wait` seconds; ConflictError if the others
        expect another number of parties."""
        try:
            await self._wait(wait)
        except BaseException:
            await run_to_completion(self._withdraw)
            raise

    async def _wait(self, wait: float | None) -> None:
        deadline = None if wait is None else clock() + wait
        own_round = await self._change(arrive=True)
        index: Index = 0
        while True:
            left = _MAX_WAIT_S if deadline is None else min(_MAX_WAIT_S, deadline - clock())
            result = await self._client.read(KvGet(self.name), index=index, wait=max(left, 0.0) if index else 0.0)
            pair = next(iter(request_types.expect(result.value, KvPairs).pairs), None)
            if _round_in(self.name, pair).round != own_round:
                return
            if left <= 0 and await self._change(arrive=False) == own_round:
                raise TimedOutError(f"barrier {self.name!r}: not all {self._parties} have arrived within {wait} s")
            index = result.index

    async def _withdraw(self) -> None:
        with suppress(CoorddError):
            await self._change(arrive=False)

    async def _change(self, *, arrive: bool) -> int:
        """Add this party to the current round, or remove it. Returns the number of that round."""
        while True:
            pair = await self._client.kv_get(self.name)
            now = _round_in(self.name, pair)
            if not arrive and self.party not in now.arrived:
                return now.round
            if arrive and now.arrived and now.parties not in (0, self._parties):
                raise ConflictError(f"barrier {self.name!r} is for {now.parties} parties, not {self._parties}")
            others = tuple(each for each in now.arrived if each != self.party)
            arrived = (*others, self.party) if arrive else others
            then = _Round(now.round + 1) if len(arrived) >= self._parties else _Round(now.round, arrived, self._parties)
            value = msgspec.json.encode(then)
            if (await self._client.kv_put(self.name, value, cas=pair.modify_index if pair else 0)).ok:
                return now.round


def _round_in(name: str, pair: KvPair | None) -> _Round:
    """Decode the barrier's key. Raises: ConflictError if it is used for something else."""
    try:
        return msgspec.json.decode(pair.value or b"", type=_Round) if pair is not None else _Round()
    except msgspec.MsgspecError as error:
        raise ConflictError(f"the key {name!r} is in use, but not as a barrier") from error
