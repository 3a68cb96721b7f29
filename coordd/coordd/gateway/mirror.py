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
from coordd.gateway.local_server import LocalServer
from coordd.gateway.wan_link import NO_PATH, WanLink
from coordd.messages.client import Body, Read, ReadResult, ReplyBody, Write, Written
from coordd.messages.command import Done, Failure, encode
from coordd.messages.groups import EndMove
from coordd.messages.mirror import MAX_TROUBLE, CopyKeys, CopyPart, ListCopies, MirrorInfo, Mirrors, YieldKeys

BYTES_PER_SECOND = 16 << 20
_POLL_S = 0.5
"""Interval between two reads of the list of mirrors."""
_WAIT_S = 15.0
"""How long the remote side waits for a change. Its response also shows that it is alive."""
_BUDGET_S = 15.0
_CLAIM_S = 5.0
_MORE_TO_DELETE, _NOTHING_LEFT = 1, 2
"""Results of an ownership claim within the same servers, in `Done.version`."""
_MIN_BACKOFF_S, _MAX_BACKOFF_S = 0.5, 8.0
_encoder = msgspec.msgpack.Encoder()


def throttle_delay(size: int, worked: float) -> float:
    """Return the seconds to wait after a chunk, so that the remote side has half of its time for
    other work, and the link carries at most `BYTES_PER_SECOND`."""
    return max(size / BYTES_PER_SECOND, min(worked, _MAX_BACKOFF_S))


class _RemoteError(Exception):
    """The remote side was unreachable, or refused the request."""


class Mirror:
    """Runs one task for each mirrored prefix. `links` has the WAN link to each datacenter."""

    def __init__(self, server: LocalServer, links: dict[str, WanLink]) -> None:
        self._server = server
        self._links = links
        self._tasks: dict[tuple[str, str, bool], asyncio.Task[None]] = {}
        """By prefix, remote datacenter, and whether this side owns the prefix."""
        self._throttled_until = 0.0

    async def run(self) -> None:
        """Keep a task for each prefix while the local server is the leader."""
        try:
            while True:
                with suppress(CoorddError):  # the server does not respond: it may be shutting down
                    self._sync_tasks(await self._list_mirrors() if self._server.leads else ())
                await asyncio.sleep(_POLL_S)
        finally:
            self._sync_tasks(())

    def _sync_tasks(self, mirrors: tuple[MirrorInfo, ...]) -> None:
        wanted = {(mirror.prefix, mirror.datacenter, mirror.in_charge) for mirror in mirrors if not mirror.stopped}
        for key in self._tasks.keys() - wanted:
            self._tasks.pop(key).cancel()
        for key in wanted:
            if key not in self._tasks or self._tasks[key].done():
                self._tasks[key] = asyncio.create_task(self._run_mirror(key[0]))

    async def _list_mirrors(self, prefix: str | None = None) -> tuple[MirrorInfo, ...]:
        return request_types.expect((await self._server.read(ListCopies(prefix))).value, Mirrors).copies

    async def _run_mirror(self, prefix: str) -> None:
        """Mirror one prefix until it is stopped or the local server refuses a write. `run` restarts
        it if needed."""
        with suppress(CoorddError):
            await self._steps(prefix)

    async def _steps(self, prefix: str) -> None:
        index, backoff = 0, Backoff(_MIN_BACKOFF_S, _MAX_BACKOFF_S)
        while (mirrors := await self._list_mirrors(prefix)) and not mirrors[0].stopped:
            mirror = mirrors[0]
            try:
                if mirror.tells is not None:
                    outcome = await self._claim_ownership(mirror, mirror.tells)
                    if outcome == _NOTHING_LEFT:
                        await self._server.write(EndMove(prefix))
                    if outcome != _MORE_TO_DELETE:
                        await asyncio.sleep(_CLAIM_S)
                else:
                    index = await self._pull_chunk(mirror, index if mirror.whole else 0)
                backoff.reset()
            except _RemoteError as error:
                index, text = 0, str(error)[:MAX_TROUBLE]
                if text != mirror.trouble:
                    await self._server.write(CopyKeys(prefix, mirror.datacenter, trouble=text))
                await asyncio.sleep(backoff.next_with_jitter())

    async def _pull_chunk(self, mirror: MirrorInfo, index: int) -> int:
        """Pull the next chunk, or with `index` the next change after it. Return the index for the
        next call. Raises: _RemoteError."""
        if not index:
            await asyncio.sleep(max(0.0, self._throttled_until - time.monotonic()))
        wait = _WAIT_S if index else 0.0
        started = time.monotonic()
        body = Read(mirror.next_read(), index=index, wait_ms=int(wait * 1000))
        reply = await self._request(mirror.datacenter, body, wait + _BUDGET_S)
        if not (isinstance(reply, ReadResult) and isinstance(part := reply.value, CopyPart)):
            raise _RemoteError("the source sent an invalid response")
        now, link = time.monotonic(), self._links.get(mirror.datacenter)
        worked = 0.0 if wait or link is None else now - started - link.state.round_trip_us / 1e6
        self._throttled_until = max(self._throttled_until, now) + throttle_delay(len(_encoder.encode(part)), worked)
        await self._server.write(CopyKeys(mirror.prefix, mirror.datacenter, part, at=time.time_ns()))
        return 0 if part.more else reply.index

    async def _claim_ownership(self, mirror: MirrorInfo, claim: YieldKeys) -> int:
        """Announce that this side owns the prefix. A cluster on the same servers deletes its old
        keys in batches, and the result reports its progress. Raises: _RemoteError."""
        reply = await self._request(mirror.datacenter, Write(msgspec.Raw(encode(claim))), _BUDGET_S)
        result = reply.result if isinstance(reply, Written) else None
        if not (isinstance(result, Done) and result.ok):
            later = f"{mirror.datacenter} knows of a later promotion"
            raise _RemoteError(
                _remote_message(mirror.datacenter, result.text) if isinstance(result, Failure) else later
            )
        if mirror.trouble or time.time() - mirror.heard_at / 1e9 > 2 * _WAIT_S:
            await self._server.write(CopyKeys(mirror.prefix, mirror.datacenter, at=time.time_ns()))
        return result.version

    async def _request(self, datacenter: str, body: Body, budget: float) -> ReplyBody:
        """Send a request to a remote datacenter with this cluster's own token. Raises:
        _RemoteError."""
        link = self._links.get(datacenter)
        if link is None:
            raise _RemoteError(NO_PATH)
        try:
            return await link.forward(body, link.joined.token, budget)
        except (NoPathError, OutcomeUnknownError, TimedOutError, TransportError) as error:
            raise _RemoteError(str(error)) from error
        except CoorddError as error:
            raise _RemoteError(_remote_message(datacenter, str(error))) from error


def _remote_message(datacenter: str, text: str) -> str:
    """Prefix a remote error with its datacenter, because its advice applies there."""
    return f"{datacenter} says: {text}"
