"""A barrier: each party waits until all have arrived.

The contract:

1. A round opens only if `parties` different parties were waiting at the moment of its last arrival.
2. A round opens once that many parties wait and can reach the cluster. An outage only delays it.
3. A party passes only if it reads a later round from the key in which it has arrived.

The barrier's key holds the round and its arrivals:

    {"round": 3, "arrived": ["h1", "h2"], "parties": 2, "confirmed": {"h1": false, "h2": true}}

A killed party stays in `arrived`, so an arrival alone proves nothing. Each arrival clears the
confirmations of the other parties. Once enough parties are listed, each one that still waits confirms,
and the last confirmation starts the next round. Every write is a compare-and-swap. Unlike a session,
this needs no TTL during which a dead party would count, and no permission besides that for the key.

A key that was written before 0.10 has no `confirmed`. A party that is missing there always counts, so
rule 1 holds only from the next round on.
"""

import math
import random
import socket
import uuid
from dataclasses import dataclass
from functools import partial

import msgspec

from coordd.client import request_types
from coordd.client._async.api import AsyncRequests, as_client, timeout_of
from coordd.client._async.retrying import for_seconds, for_timeout, for_wait, retry
from coordd.client._async.shell import run_to_completion, sleep
from coordd.client.arguments import as_count, as_label, as_number, as_str, optional
from coordd.client.background import TaskStatus
from coordd.client.settings import clock
from coordd.errors import ConflictError, CoorddError, InvalidError, TimedOutError
from coordd.messages.client import ReadResult
from coordd.messages.query import KvGet, KvPair, KvPairs
from coordd.types import Index

_MAX_WAIT_S = 30.0
_CONFIRMATION_S = 5.0
"""How long a party waits for the next confirmation, even beyond its `wait`."""
_JITTER_PER_PARTY_S = 0.01
_MAX_NAMED = 5
_MAX_LEFT_OUT = 100
"""How many names of earlier rounds stay in `left_out`. Killed parties never remove theirs."""


class _Round(msgspec.Struct, frozen=True):
    round: int = 1
    arrived: tuple[str, ...] = ()
    parties: int = 0
    """0 if no party has arrived, or if an earlier version has written the value."""
    confirmed: dict[str, bool] = {}
    """Whether each party has written since the last arrival."""
    left_out: tuple[str, ...] = ()
    """The parties without which a round has opened, because more than `parties` were listed. They arrive again."""

    @property
    def unconfirmed(self) -> tuple[str, ...]:
        return tuple(party for party in self.arrived if not self.confirmed.get(party, True))

    def without(self, party: str) -> _Round:
        arrived = tuple(other for other in self.arrived if other != party)
        confirmed = {other: value for other, value in self.confirmed.items() if other != party}
        return msgspec.structs.replace(self, arrived=arrived, confirmed=confirmed)

    def with_arrival(self, party: str, parties: int) -> _Round:
        others = self.without(party)
        cleared = dict.fromkeys(others.confirmed, False)
        left_out = tuple(other for other in self.left_out if other != party)
        return _Round(self.round, (*others.arrived, party), parties, cleared, left_out).with_confirmation(party)

    def with_confirmation(self, party: str) -> _Round:
        """Return the round with the party's confirmation, or the next round if that was the last one."""
        then = msgspec.structs.replace(self, confirmed={**self.confirmed, party: True})
        if len(then.arrived) - len(then.unconfirmed) < then.parties:
            return then
        return _Round(self.round + 1, left_out=(*self.left_out[-_MAX_LEFT_OUT:], *then.unconfirmed))


@dataclass
class _Arrival:
    """The progress of one call of `arrive`."""

    deadline: float
    round: int = 0
    """The round in which the party has arrived, or may have if a reply was lost. 0: in none."""
    is_acknowledged: bool = False
    """Whether this call's arrival is known to have been written. A listed name may be an earlier process's."""
    is_unanswered: bool = False
    """Whether the last write got no reply, and may still take effect."""
    create_index: Index = 0
    """The create index of the key in which the party has arrived, or 0 if it is unknown."""
    has_passed: bool = False
    min_unconfirmed: float = math.inf
    """The missing confirmations at the last extension. The number must fall, so that the wait is bounded."""

    def extend(self, now: _Round) -> None:
        """Postpone the deadline while confirmations come in. A party that timed out and arrived again would
        clear them, so a large barrier with such parties would never open."""
        deadline, unconfirmed = clock() + _CONFIRMATION_S, len(now.unconfirmed)
        if deadline > self.deadline and 0 < now.parties <= len(now.arrived) and unconfirmed < self.min_unconfirmed:
            self.deadline, self.min_unconfirmed = deadline, unconfirmed


class AsyncBarrier:
    """A barrier for a number of `parties`. Each of them calls `arrive`, and may do so again for the
    next round.

    A party counts only while it waits in `arrive`. After the last arrival, each of the others
    confirms that it still waits, so a party that was killed or is cut off keeps the barrier closed.
    `party` is the name of this party in the barrier's key and in errors. Parties need different names.

    An arrival always counts for the current round, even if a restarted party repeats an earlier
    step. If parties may be restarted, use a barrier with its own name for each step.
    """

    def __init__(self, client: AsyncRequests, name: str, parties: int, *, party: str = "") -> None:
        client, name, parties = as_client(client), as_str("name", name), as_count("parties", parties)
        if parties < 1:
            raise InvalidError(f"barrier {name!r}: parties must be at least 1, not {parties}")
        self.name = name
        label = "0" if str(party) == "0" else as_label(party)  # the number 0 is a rank, although it is false
        self.party = label or f"{socket.gethostname()}/{uuid.uuid4().hex[:8]}"
        self._client = client
        self._parties = parties
        self._status = TaskStatus(f"reading or updating barrier {name!r}")

    @property
    def error(self) -> CoorddError | None:
        """Return why the last attempt to arrive, wait or withdraw failed, or None if it succeeded."""
        return self._status.error

    async def arrive(self, wait: float | None = None) -> None:
        """Wait until all parties have arrived, even if the agent or the servers are down meanwhile.
        If this fails or is cancelled, this party does not count as arrived. Once all have arrived, the
        call waits up to 5 s for each confirmation, even beyond `wait`.

        Raises: TimedOutError after `wait` seconds, or another retryable error if the cluster can't
        be reached then; ConflictError if the others expect another number of parties, or if the
        barrier's key is deleted or restored to an earlier round.
        """
        wait = optional(as_number, "wait", wait)
        arrival = _Arrival(math.inf if wait is None else clock() + wait)
        try:
            await self._wait(wait, arrival)
        except BaseException:
            await run_to_completion(self._withdraw, arrival)
            raise

    async def _wait(self, wait: float | None, arrival: _Arrival) -> None:
        before = for_wait(None if wait is None else arrival.deadline, timeout_of(self._client))

        def limit(error: CoorddError) -> float:
            return (for_seconds(arrival.deadline - clock()) if arrival.round else before)(error)

        await retry(self._status, limit, partial(self._update, arrival))
        index: Index = 0
        while not arrival.has_passed:
            began = clock()
            result = await retry(self._status, limit, partial(self._read, index, arrival.deadline))
            pair = next(iter(request_types.expect(result.value, KvPairs).pairs), None)
            now = self._observe(arrival, pair)
            if result.index != index:
                arrival.extend(now)
            if self._next_value(arrival, now) is not None:
                await retry(self._status, limit, partial(self._update, arrival))
            if began >= arrival.deadline and not arrival.has_passed:
                last = self._observe(arrival, await self._remove(arrival))
                if not arrival.has_passed:
                    raise self._timeout_error(wait, last)
            index = result.index

    def _timeout_error(self, wait: float | None, last: _Round) -> TimedOutError:
        text = f"barrier {self.name!r}: not all {self._parties} have arrived within {wait} s"
        if len(last.arrived) >= self._parties and (silent := last.without(self.party).unconfirmed):
            text += f"; no answer from {', '.join(silent[:_MAX_NAMED])}"
        return TimedOutError(text)

    async def _read(self, index: Index, deadline: float) -> ReadResult:
        index = 0 if self.error else index  # a read that does not wait shows at once that the cluster is back
        wait = max(min(_MAX_WAIT_S, deadline - clock()), 0.0) if index else 0.0
        return await self._client.read(KvGet(self.name), index=index, wait=wait)

    def _observe(self, arrival: _Arrival, pair: KvPair | None) -> _Round:
        """Decode the key, and note in `arrival` whether the party has passed. Raises: ConflictError."""
        now, create_index = _round_in(self.name, pair), pair.create_index if pair else 0
        if not arrival.round:
            return now
        # A move to another Raft group gives the key a new create index, but keeps its value.
        is_listed = now.round == arrival.round and self.party in now.arrived
        is_replaced = arrival.create_index not in (0, create_index) and not is_listed
        if now.round < arrival.round or is_replaced or (pair is None and arrival.is_acknowledged):
            raise ConflictError(
                f"barrier {self.name!r}: its key was deleted or restored while this party waited; "
                "delete the key only after all parties have passed"
            )
        arrival.create_index = create_index
        arrival.has_passed = now.round > arrival.round and self.party not in now.left_out
        return now

    def _next_value(self, arrival: _Arrival, now: _Round) -> _Round | None:
        """Return what the party has to write, if anything. Raises: ConflictError."""
        if arrival.has_passed:
            return None
        if arrival.is_acknowledged and arrival.round == now.round and self.party in now.arrived:
            is_due = len(now.arrived) >= self._parties and not now.confirmed.get(self.party)
            return now.with_confirmation(self.party) if is_due else None
        if now.arrived and now.parties not in (0, self._parties):
            raise ConflictError(f"barrier {self.name!r} is for {now.parties} parties, not {self._parties}")
        return now.with_arrival(self.party, self._parties)

    async def _update(self, arrival: _Arrival) -> None:
        """Write the party's arrival or confirmation, if one is due."""
        while True:
            pair = await self._client.kv_get(self.name)
            now = self._observe(arrival, pair)
            if (then := self._next_value(arrival, now)) is None:
                return
            arrival.extend(then)
            if await self._write_in_round(arrival, pair, now.round, then):
                arrival.is_acknowledged, arrival.has_passed = True, then.round > now.round
                return
            # All parties confirm at the same moment, and only one write wins.
            await sleep(random.uniform(0, _JITTER_PER_PARTY_S * len(then.unconfirmed)))  # noqa: S311

    async def _write_in_round(self, arrival: _Arrival, pair: KvPair | None, number: int, then: _Round) -> bool:
        """Like `_write`, and note the round in `arrival` unless the write is known to have failed."""
        previous, arrival.round = arrival.round, number
        arrival.create_index = pair.create_index if pair else 0
        arrival.is_unanswered = True
        try:
            is_written = await self._write(pair, then)
        except CoorddError as error:
            if not error.may_have_taken_effect:
                arrival.round = previous
            raise
        arrival.is_unanswered = False
        if not is_written:
            arrival.round = previous
        return is_written

    async def _withdraw(self, arrival: _Arrival) -> None:
        limit = for_timeout(timeout_of(self._client) if arrival.round else 0.0)
        try:
            await retry(self._status, limit, partial(self._remove, arrival))
        except CoorddError as error:
            self._status.failed(error)

    async def _remove(self, arrival: _Arrival) -> KvPair | None:
        """Remove this party from the current round, and return the key as it was before. If its
        arrival may still take effect, change the key anyway, so that the late write fails."""
        while True:
            pair = await self._client.kv_get(self.name)
            now = _round_in(self.name, pair)
            may_count = self.party in now.arrived or (arrival.is_unanswered and arrival.round == now.round)
            if not may_count or await self._write(pair, now.without(self.party)):
                return pair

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
