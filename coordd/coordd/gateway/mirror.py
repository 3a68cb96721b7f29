"""Copies followed prefixes from other datacenters into this cluster, while the server here leads.

    here:   app/ follows dc2 up to revision 70
    there:  ReadCopy("app/", revision 70)  ->  what has changed, up to revision 85
    here:   CopyKeys("app/", "dc2", …)     ->  app/ follows dc2 up to revision 85

Each step begins with the position in the state, so a new leader goes on where the last one was.
When nothing is left to copy, the other side answers with the next change. For a prefix that this
side has taken charge of, it tells the other side so, again and again. A cluster on the same servers
(`messages/groups.py`) is told until it has deleted its old keys.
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
"""Pause between two looks at which prefixes there are."""
_WAIT_SECONDS = 15.0
"""How long the other side waits for a change. Its answer also shows that it is alive."""
_BUDGET_SECONDS = 15.0
_CLAIM_SECONDS = 5.0
_TELL_AGAIN, _NOTHING_LEFT = 1, 2
"""Answers of a cluster on the same servers, in `Done.version`."""
_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS = 0.5, 8.0
_encoder = msgspec.msgpack.Encoder()


def rest_after(size: int, worked: float) -> float:
    """Return the seconds of rest after a part of this size, so that the other side has half of its
    time for others, and the line at most `BYTES_PER_SECOND`."""
    return max(size / BYTES_PER_SECOND, min(worked, _LONGEST_PAUSE_SECONDS))


class _RemoteError(Exception):
    """The other side could not be asked, or has refused."""


class Mirror:
    """`lines` has the line to each datacenter."""

    def __init__(self, here: OwnServer, lines: dict[str, WanLink]) -> None:
        self._here = here
        self._lines = lines
        self._tasks: dict[tuple[str, str, bool], asyncio.Task[None]] = {}
        """By prefix, the other datacenter, and whether this side is in charge."""
        self._rest_until = 0.0

    async def run(self) -> None:
        """Keep a task for each prefix, while the server here leads."""
        try:
            while True:
                with suppress(CoorddError):  # the server does not answer: it may be ending
                    self._follow(await self._listed() if self._here.leads else ())
                await asyncio.sleep(_LOOK_SECONDS)
        finally:
            self._follow(())

    def _follow(self, copies: tuple[CopyInfo, ...]) -> None:
        wanted = {(copy.prefix, copy.datacenter, copy.in_charge) for copy in copies if not copy.stopped}
        for key in self._tasks.keys() - wanted:
            self._tasks.pop(key).cancel()
        for key in wanted:
            if key not in self._tasks or self._tasks[key].done():
                self._tasks[key] = asyncio.create_task(self._copy(key[0]))

    async def _listed(self, prefix: str | None = None) -> tuple[CopyInfo, ...]:
        return request_types.expect((await self._here.read(ListCopies(prefix))).value, Copies).copies

    async def _copy(self, prefix: str) -> None:
        """Copy one prefix, until that stops or the server here takes nothing. `run` begins anew if
        it should go on."""
        with suppress(CoorddError):
            await self._steps(prefix)

    async def _steps(self, prefix: str) -> None:
        index, pause = 0, Backoff(_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS)
        while (found := await self._listed(prefix)) and not found[0].stopped:
            copy = found[0]
            try:
                if copy.tells is not None:
                    told = await self._tell(copy, copy.tells)
                    if told == _NOTHING_LEFT:
                        await self._here.write(EndMove(prefix))
                    if told != _TELL_AGAIN:
                        await asyncio.sleep(_CLAIM_SECONDS)
                else:
                    index = await self._next(copy, index if copy.whole else 0)
                pause.reset()
            except _RemoteError as error:
                index, text = 0, str(error)[:MAX_TROUBLE]
                if text != copy.trouble:
                    await self._here.write(CopyKeys(prefix, copy.datacenter, trouble=text))
                await asyncio.sleep(pause.next())

    async def _next(self, copy: CopyInfo, index: int) -> int:
        """Copy the next part, or with `index` the next change after that. Returns the index for the
        next call. Raises: _ElsewhereError."""
        if not index:
            await asyncio.sleep(max(0.0, self._rest_until - time.monotonic()))
        wait = _WAIT_SECONDS if index else 0.0
        asked_at = time.monotonic()
        body = Read(ReadCopy(copy.prefix, copy.position), index=index, wait_ms=int(wait * 1000))
        reply = await self._ask(copy.datacenter, body, wait + _BUDGET_SECONDS)
        if not (isinstance(reply, ReadResult) and isinstance(part := reply.value, CopyPart)):
            raise _RemoteError("the answer from there makes no sense")
        now, line = time.monotonic(), self._lines.get(copy.datacenter)
        worked = 0.0 if wait or line is None else now - asked_at - line.state.round_trip_us / 1e6
        self._rest_until = max(self._rest_until, now) + rest_after(len(_encoder.encode(part)), worked)
        await self._here.write(CopyKeys(copy.prefix, copy.datacenter, part, at=time.time_ns()))
        return 0 if part.more else reply.index

    async def _tell(self, copy: CopyInfo, told: YieldKeys) -> int:
        """Tell the other side that this one is in charge. A cluster on the same servers deletes its
        old keys in portions: the result says how far that is. Raises: _ElsewhereError."""
        reply = await self._ask(copy.datacenter, Write(msgspec.Raw(encode(told))), _BUDGET_SECONDS)
        result = reply.result if isinstance(reply, Written) else None
        if not (isinstance(result, Done) and result.ok):
            later = f"{copy.datacenter} knows of a later promotion"
            raise _RemoteError(_said(copy.datacenter, result.text) if isinstance(result, Failure) else later)
        if copy.trouble or time.time() - copy.heard_at / 1e9 > 2 * _WAIT_SECONDS:
            await self._here.write(CopyKeys(copy.prefix, copy.datacenter, at=time.time_ns()))
        return result.version

    async def _ask(self, datacenter: str, body: Body, budget: float) -> ReplyBody:
        """Ask another datacenter with this cluster's token. Raises: _ElsewhereError."""
        line = self._lines.get(datacenter)
        if line is None:
            raise _RemoteError(NO_PATH)
        try:
            return await line.ask(body, line.joined.token, budget)
        except (NoPathError, OutcomeUnknownError, TimedOutError, TransportError) as error:
            raise _RemoteError(str(error)) from error
        except CoorddError as error:
            raise _RemoteError(_said(datacenter, str(error))) from error


def _said(datacenter: str, text: str) -> str:
    """Return an error of the other side, which may say what to do there."""
    return f"{datacenter} says: {text}"
