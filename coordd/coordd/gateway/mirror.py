"""Mirror followed prefixes from remote datacenters, while the local server is the leader.

    local:   app/ follows dc2 up to revision 70
    remote:  ReadCopy("app/", revision 70)  ->  the changes up to revision 85
    local:   CopyKeys("app/", "dc2", …)     ->  app/ follows dc2 up to revision 85

Each step starts from the position in the replicated state, so a new leader resumes where the last
one stopped. Once the mirror has caught up, the remote side blocks until the next change. For a
prefix that was promoted here, this side repeatedly announces its ownership. A Raft group or root
cluster (`messages/groups.py`) gets that announcement until it has deleted its old keys.
"""

import asyncio
import time
from contextlib import suppress

import msgspec

from coordd.backoff import Backoff
from coordd.client import request_types
from coordd.errors import CoorddError, NoPathError, OutcomeUnknownError, TimedOutError, TransportError
from coordd.gateway.local_server import OwnServer
from coordd.gateway.wan_link import NO_PATH, WanLink
from coordd.messages.client import Body, Read, ReadResult, ReplyBody, Write, Written
from coordd.messages.command import Done, Failure, encode
from coordd.messages.groups import EndMove
from coordd.messages.mirror import MAX_TROUBLE, Copies, CopyInfo, CopyKeys, CopyPart, ListCopies, ReadCopy, YieldKeys

BYTES_PER_SECOND = 16 << 20
_LOOK_SECONDS = 0.5
"""Interval between two reads of the list of mirrors."""
_WAIT_SECONDS = 15.0
"""How long the remote side waits for a change. Its response also shows that it is alive."""
_BUDGET_SECONDS = 15.0
_CLAIM_SECONDS = 5.0
_TELL_AGAIN, _NOTHING_LEFT = 1, 2
"""Results of an ownership claim within the same servers, in `Done.version`."""
_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS = 0.5, 8.0
_encoder = msgspec.msgpack.Encoder()


def rest_after(size: int, worked: float) -> float:
    """Return the seconds to wait after a chunk, so that the remote side has half of its time for
    other work, and the link carries at most `BYTES_PER_SECOND`."""
    return max(size / BYTES_PER_SECOND, min(worked, _LONGEST_PAUSE_SECONDS))


class _RemoteError(Exception):
    """The remote side was unreachable, or refused the request."""


class Mirror:
    """Runs one task for each mirrored prefix. `links` has the WAN link to each datacenter."""

    def __init__(self, here: OwnServer, lines: dict[str, WanLink]) -> None:
        self._here = here
        self._lines = lines
        self._tasks: dict[tuple[str, str, bool], asyncio.Task[None]] = {}
        """By prefix, remote datacenter, and whether this side owns the prefix."""
        self._rest_until = 0.0

    async def run(self) -> None:
        """Keep a task for each prefix while the local server is the leader."""
        try:
            while True:
                with suppress(CoorddError):  # the server does not respond: it may be shutting down
                    self._follow(await self._listed() if self._here.leads else ())
                await asyncio.sleep(_LOOK_SECONDS)
        finally:
            self._follow(())

    def _follow(self, copies: tuple[CopyInfo, ...]) -> None:
        wanted = {(mirror.prefix, mirror.datacenter, mirror.in_charge) for mirror in copies if not mirror.stopped}
        for key in self._tasks.keys() - wanted:
            self._tasks.pop(key).cancel()
        for key in wanted:
            if key not in self._tasks or self._tasks[key].done():
                self._tasks[key] = asyncio.create_task(self._copy(key[0]))

    async def _listed(self, prefix: str | None = None) -> tuple[CopyInfo, ...]:
        return request_types.expect((await self._here.read(ListCopies(prefix))).value, Copies).copies

    async def _copy(self, prefix: str) -> None:
        """Mirror one prefix until it is stopped or the local server refuses a write. `run` restarts
        it if needed."""
        with suppress(CoorddError):
            await self._steps(prefix)

    async def _steps(self, prefix: str) -> None:
        index, backoff = 0, Backoff(_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS)
        while (mirrors := await self._listed(prefix)) and not mirrors[0].stopped:
            mirror = mirrors[0]
            try:
                if mirror.tells is not None:
                    outcome = await self._tell(mirror, mirror.tells)
                    if outcome == _NOTHING_LEFT:
                        await self._here.write(EndMove(prefix))
                    if outcome != _TELL_AGAIN:
                        await asyncio.sleep(_CLAIM_SECONDS)
                else:
                    index = await self._next(mirror, index if mirror.whole else 0)
                backoff.reset()
            except _RemoteError as error:
                index, text = 0, str(error)[:MAX_TROUBLE]
                if text != mirror.trouble:
                    await self._here.write(CopyKeys(prefix, mirror.datacenter, trouble=text))
                await asyncio.sleep(backoff.next())

    async def _next(self, copy: CopyInfo, index: int) -> int:
        """Pull the next chunk, or with `index` the next change after it. Return the index for the
        next call. Raises: _RemoteError."""
        if not index:
            await asyncio.sleep(max(0.0, self._rest_until - time.monotonic()))
        wait = _WAIT_SECONDS if index else 0.0
        started = time.monotonic()
        body = Read(ReadCopy(copy.prefix, copy.position), index=index, wait_ms=int(wait * 1000))
        reply = await self._ask(copy.datacenter, body, wait + _BUDGET_SECONDS)
        if not (isinstance(reply, ReadResult) and isinstance(part := reply.value, CopyPart)):
            raise _RemoteError("the answer from there makes no sense")
        now, link = time.monotonic(), self._lines.get(copy.datacenter)
        worked = 0.0 if wait or link is None else now - started - link.state.round_trip_us / 1e6
        self._rest_until = max(self._rest_until, now) + rest_after(len(_encoder.encode(part)), worked)
        await self._here.write(CopyKeys(copy.prefix, copy.datacenter, part, at=time.time_ns()))
        return 0 if part.more else reply.index

    async def _tell(self, copy: CopyInfo, told: YieldKeys) -> int:
        """Announce that this side owns the prefix. A cluster on the same servers deletes its old
        keys in batches, and the result reports its progress. Raises: _RemoteError."""
        reply = await self._ask(copy.datacenter, Write(msgspec.Raw(encode(told))), _BUDGET_SECONDS)
        result = reply.result if isinstance(reply, Written) else None
        if not (isinstance(result, Done) and result.ok):
            later = f"{copy.datacenter} knows of a later promotion"
            raise _RemoteError(_said(copy.datacenter, result.text) if isinstance(result, Failure) else later)
        if copy.trouble or time.time() - copy.heard_at / 1e9 > 2 * _WAIT_SECONDS:
            await self._here.write(CopyKeys(copy.prefix, copy.datacenter, at=time.time_ns()))
        return result.version

    async def _ask(self, datacenter: str, body: Body, budget: float) -> ReplyBody:
        """Send a request to a remote datacenter with this cluster's own token. Raises:
        _RemoteError."""
        link = self._lines.get(datacenter)
        if link is None:
            raise _RemoteError(NO_PATH)
        try:
            return await link.ask(body, link.joined.token, budget)
        except (NoPathError, OutcomeUnknownError, TimedOutError, TransportError) as error:
            raise _RemoteError(str(error)) from error
        except CoorddError as error:
            raise _RemoteError(_said(datacenter, str(error))) from error


def _said(datacenter: str, text: str) -> str:
    """Prefix a remote error with its datacenter, because its advice applies there."""
    return f"{datacenter} says: {text}"
