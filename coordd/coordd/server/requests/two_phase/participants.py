"""Requests from the root cluster's leader to its Raft groups, through the gateway."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import TypeAlias

import msgspec

from coordd.errors import BusyError, ConflictError, InternalError, InvalidError, RequestError, TransportError
from coordd.messages.client import Error, Read, ReplyBody, Write, Written
from coordd.messages.codec import MAX_FRAME_BYTES, decode_reply_body
from coordd.messages.command import Command, Failure, encode
from coordd.messages.query import Transacted
from coordd.messages.reasons import error_of
from coordd.server.gateway import GatewayProcess
from coordd.server.rpc.replies import error_body
from coordd.state.keys.transactions import size_of

TIMEOUT_S = 3.0
"""How long a group has to respond. It covers an election, and bounds how long a group that is down
keeps keys locked in the others."""
_MAX_RESULT_BYTES = MAX_FRAME_BYTES // 2
"""The limit for the results of all groups together. The root's result takes at most half as much."""

Replies: TypeAlias = Mapping[str, ReplyBody]


class Participants:
    def __init__(
        self,
        gateway: GatewayProcess,
        clock: Callable[[], float],
        run: Callable[[Callable[[], None]], None],
    ) -> None:
        """`run` calls a function, logs its exceptions, and wakes the loop for its proposals."""
        self._gateway = gateway
        self._clock = clock
        self._run = run

    def ask(self, requests: Mapping[str, Read | Write], then: Callable[[Replies], None]) -> None:
        """Send a request to each group in parallel, and call `then` once with all replies. A group
        that does not respond in time gets an `Error`."""
        replies: dict[str, ReplyBody] = {}

        def answered(group: str, reply: ReplyBody | msgspec.Raw) -> None:
            replies[group] = _decoded(reply)
            if len(replies) == len(requests):
                self._run(partial(then, replies))

        if not requests:
            self._run(partial(then, replies))
        now = self._clock()
        for group, request in requests.items():
            try:
                self._gateway.forward_own(group, request, partial(answered, group), now + TIMEOUT_S, now)
            except RequestError as error:
                answered(group, error_body(error))

    def write(self, commands: Mapping[str, Command], then: Callable[[Replies], None]) -> None:
        self.ask({group: Write(msgspec.Raw(encode(command))) for group, command in commands.items()}, then)


def _decoded(reply: ReplyBody | msgspec.Raw) -> ReplyBody:
    try:
        return decode_reply_body(reply) if isinstance(reply, msgspec.Raw) else reply
    except TransportError as error:
        return error_body(InternalError(f"unreadable response: {error}"))


def failure_of(group: str, reply: ReplyBody, unsupported: RequestError) -> RequestError:
    """Return the client's error for a reply without results. `unsupported` is the error for a group
    whose feature level is too low."""
    cause = reply.result if isinstance(reply, Written) else reply
    if not isinstance(cause, Error | Failure):
        return BusyError(f"the response of the group {group} was lost: try again")
    if cause.code == ConflictError.code:
        return unsupported
    if cause.code == InvalidError.code:
        return error_of(cause)
    return BusyError(f"the group {group} is unavailable, so nothing was changed: {cause.text}")


def require_small(results: Mapping[str, Transacted]) -> None:
    """Raise InvalidError if the groups' results would not fit into one response."""
    if sum(size_of(pair) for result in results.values() for _, pair in result.keys) > _MAX_RESULT_BYTES:
        raise InvalidError(f"the transaction returns more than {_MAX_RESULT_BYTES >> 20} MiB of keys: read fewer")
