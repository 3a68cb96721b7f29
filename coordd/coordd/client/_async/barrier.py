"""A barrier: each party waits until all have arrived.

The key of the barrier holds the number of the round and the parties that have arrived in it, for
example `{"round": 3, "arrived": ["host 1"], "parties": 2}`. The last party to arrive starts the
next round, and the others notice that the number has changed.
"""

import logging
import math
import socket
import uuid
from dataclasses import dataclass
from functools import partial

import msgspec

from coordd.client import request_types
from coordd.client._async.requests import AsyncRequests, as_client, timeout_of
from coordd.client._async.retrying import for_seconds, for_timeout, for_wait, retry
from coordd.client._async.shell import run_to_completion
from coordd.client.arguments import as_count, as_label, as_number, as_str, optional
from coordd.client.background import TaskStatus
from coordd.client.settings import clock
from coordd.errors import ConflictError, CoorddError, InvalidError, TimedOutError
from coordd.messages.client import ReadResult
from coordd.messages.query import KvGet, KvPair, KvPairs
from coordd.types import Index

_MAX_WAIT_S = 30.0
_log = logging.getLogger("coordd.client")


class _Round(msgspec.Struct, frozen=True):
    round: int = 1
    arrived: tuple[str, ...] = ()
    parties: int = 0
    """0 if no party has arrived, or if an earlier version has written the value."""


@dataclass
class _Arrival:
    round: int = 0
    """The round in which the party has arrived, or may have if a reply was lost. 0: in none."""
    is_unanswered: bool = False
    """Whether the last write got no reply, and may still take effect."""


class AsyncBarrier:
    """A barrier for a number of `parties`. Each of them calls `arrive`, and may do so again for the
    next round.

    `party` is the name of this party. A party that arrives and then dies still counts as arrived.
    If it is restarted under the same name, it is not counted twice in that round. Without a name it is.

    An arrival always counts for the current round, even if a restarted party repeats an earlier
    step. If parties may be restarted, use a barrier with its own name for each step.
    """

    def __init__(self, client: AsyncRequests, name: str, parties: int, *, party: str = "") -> None:
        client, name, parties = as_client(client), as_str("name", name), as_count("parties", parties)
        if parties < 1:
            raise InvalidError(f"barrier {name!r}: parties must be at least 1, not {parties}")
        if str(party) == "0" and not party:
            _log.warning('barrier %r: party 0 is no name, so a restart is counted twice: pass the string "0"', name)
        self.name = name
        self.party = as_label(party) or f"{socket.gethostname()}/{uuid.uuid4().hex[:8]}"
        self._client = client
        self._parties = parties
        self._status = TaskStatus(f"reading or updating barrier {name!r}")

    @property
    def error(self) -> CoorddError | None:
        """Return why the last attempt to arrive, wait or withdraw failed, or None if it succeeded."""
        return self._status.error

    async def arrive(self, wait: float | None = None) -> None:
        """Wait until all parties have arrived, even if the agent or the servers are down meanwhile.
        If this fails or is cancelled, this party does not count as arrived.

        Raises: TimedOutError after `wait` seconds, or another retryable error if the cluster can't
        be reached then; ConflictError if the others expect another number of parties.
        """
        wait, arrival = optional(as_number, "wait", wait), _Arrival()
        try:
            await self._wait(wait, arrival)
        except BaseException:
            await run_to_completion(self._withdraw, arrival)
            raise

    async def _wait(self, wait: float | None, arrival: _Arrival) -> None:
        deadline = math.inf if wait is None else clock() + wait
        before, after = (
            for_wait(None if wait is None else deadline, timeout_of(self._client)),
            for_seconds(deadline - clock()),
        )
        await retry(
            self._status, lambda error: (after if arrival.round else before)(error), partial(self._add, arrival)
        )
        index: Index = 0
        while True:
            is_over = clock() >= deadline
            result = await retry(self._status, after, partial(self._read, index, deadline))
            pair = next(iter(request_types.expect(result.value, KvPairs).pairs), None)
            now = _round_in(self.name, pair)
            if now.round < arrival.round:  # no error, since a party that has passed may delete the key
                _log.warning(
                    "barrier %r opens because its key was deleted or restored: parties may be missing", self.name
                )
            if now.round != arrival.round:
                return
            if is_over and await self._remove(arrival) == arrival.round:
                raise TimedOutError(f"barrier {self.name!r}: not all {self._parties} have arrived within {wait} s")
            index = result.index

    async def _read(self, index: Index, deadline: float) -> ReadResult:
        index = 0 if self.error else index  # a read that does not wait shows at once that the cluster is back
        wait = max(min(_MAX_WAIT_S, deadline - clock()), 0.0) if index else 0.0
        return await self._client.read(KvGet(self.name), index=index, wait=wait)

    async def _withdraw(self, arrival: _Arrival) -> None:
        limit = for_timeout(timeout_of(self._client) if arrival.round else 0.0)
        try:
            await retry(self._status, limit, partial(self._remove, arrival))
        except CoorddError as error:
            self._status.failed(error)

    async def _add(self, arrival: _Arrival) -> None:
        """Add this party to the current round, and note that round in `arrival`."""
        while True:
            pair = await self._client.kv_get(self.name)
            now = _round_in(self.name, pair)
            if arrival.round not in (0, now.round):
                return  # the write whose reply was lost has counted: the round is over
            if now.arrived and now.parties not in (0, self._parties):
                raise ConflictError(f"barrier {self.name!r} is for {now.parties} parties, not {self._parties}")
            in_doubt, arrival.round = arrival.round, now.round
            arrival.is_unanswered = True
            try:
                is_written = await self._write(pair, self._after_arrival(now))
            except CoorddError as error:
                if not error.may_have_taken_effect:
                    arrival.round = in_doubt
                raise
            arrival.is_unanswered = False
            if is_written:
                return
            arrival.round = in_doubt

    async def _remove(self, arrival: _Arrival) -> int:
        """Remove this party from the current round, and return the number of that round. If its
        arrival may still take effect, change the key anyway, so that the late write fails."""
        while True:
            pair = await self._client.kv_get(self.name)
            now = _round_in(self.name, pair)
            without = _Round(now.round, self._others(now), now.parties)
            may_count = self.party in now.arrived or (arrival.is_unanswered and arrival.round == now.round)
            if not may_count or await self._write(pair, without):
                return now.round

    def _others(self, now: _Round) -> tuple[str, ...]:
        return tuple(party for party in now.arrived if party != self.party)

    def _after_arrival(self, now: _Round) -> _Round:
        """Return the round with this party in it, or the next round if this party is the last."""
        arrived = (*self._others(now), self.party)
        return _Round(now.round + 1) if len(arrived) >= self._parties else _Round(now.round, arrived, self._parties)

    async def _write(self, pair: KvPair | None, then: _Round) -> bool:
        """Replace the barrier's key. Return False if it has changed since `pair` was read."""
        index = pair.modify_index if pair else 0
        # An identical put would keep the key's index, and a late write would still match it. So the flags change.
        return (await self._client.kv_put(self.name, msgspec.json.encode(then), flags=index, cas=index)).ok


def _round_in(name: str, pair: KvPair | None) -> _Round:
    """Decode the barrier's key. Raises: ConflictError if it is used for something else."""
    try:
        return msgspec.json.decode(pair.value or b"", type=_Round) if pair is not None else _Round()
    except msgspec.MsgspecError as error:
        raise ConflictError(f"the key {name!r} is in use, but not as a barrier") from error
