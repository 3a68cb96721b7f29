"""The state of one call, and its retry policy.

A **call** is one operation of the application. It may take several **attempts**, each a request to
one server. For example, server A does not answer a write within 1 s, so the client sends the write
to server B with the same sequence number. The call now has two open attempts, and the first result
completes it.
"""

import enum
import math
import random
import re

import msgspec

from coordd.backoff import doubled
from coordd.client.token_rotation import TokenRotation
from coordd.errors import InvalidError, RequestError
from coordd.messages.archive import FollowLog, SaveRequest
from coordd.messages.client import (
    AgentBeat,
    Body,
    HealthRequest,
    InfoRequest,
    Keepalive,
    LogRequest,
    Read,
    RenewSession,
    ServersRequest,
    Write,
    Written,
)
from coordd.messages.codec import unwrap_forwarded
from coordd.messages.command import RegisterClient, Transaction, has_type
from coordd.messages.datacenter import DatacentersRequest, Elsewhere
from coordd.messages.entry import UNREADABLE
from coordd.messages.keyspace import KvChange
from coordd.messages.local import ListLocalChecks, ListLocalServices, LocalBody, TraceQuestion

_MIN_BACKOFF = 0.02
_MAX_BACKOFF = 0.25


def retry_delay(refusals: int, rng: random.Random) -> float:
    return doubled(_MIN_BACKOFF, _MAX_BACKOFF, refusals) * rng.uniform(0.5, 1.0)


class Policy(enum.Enum):
    """How a request may be retried when its reply is lost."""

    REPEAT = "repeat"
    """At any time: the request is read-only or idempotent."""
    NUMBER = "number"
    """With the same sequence number, which the core assigns: the servers deduplicate the write."""
    NUMBERED = "numbered"
    """Unchanged: the write is forwarded for another client and carries that client's sequence
    number."""
    ONCE = "once"
    """Never, if a server may have received it: the write would take effect twice."""

    @property
    def has_effect(self) -> bool:
        """Whether the outcome is unknown to the caller if the answer is lost."""
        return self is not Policy.REPEAT


def policy_of(body: Body | LocalBody) -> Policy:
    """Return the retry policy of a request to which this client assigns no sequence number."""
    match body:
        case Write(client=0):
            return Policy.ONCE
        case Write():
            return Policy.NUMBERED
        case Read() | RenewSession() | Keepalive() | AgentBeat():
            return Policy.REPEAT
        case ServersRequest() | InfoRequest() | LogRequest() | HealthRequest() | SaveRequest() | FollowLog():
            return Policy.REPEAT
        case Elsewhere():
            inner = unwrap_forwarded(body)
            return Policy.ONCE if inner is None else policy_of(inner)
        case DatacentersRequest() | ListLocalServices() | ListLocalChecks() | TraceQuestion():
            return Policy.REPEAT
        case _:
            return Policy.ONCE


def is_unnumbered_write(body: Body | LocalBody | None) -> bool:
    """Return whether a request is a write that has no sequence number, and may get one."""
    return type(body) is Write and not body.client and not has_type(body.command, RegisterClient)


def has_detailed_result(body: Body | None) -> bool:
    """Return whether a request is a write whose duplicates get only `Done` in place of its result."""
    if type(body) is Elsewhere:
        body = unwrap_forwarded(body)
    return type(body) is Write and (has_type(body.command, KvChange) or has_type(body.command, Transaction))


def require_forwardable(body: Body | LocalBody, server: str, datacenter: str) -> None:
    """Raise InvalidError if the request can't be forwarded to a remote datacenter."""
    name = type(body).__name__
    if isinstance(body, LocalBody):
        raise InvalidError(
            f"{name} is for the local agent and can't be forwarded to datacenter {datacenter}:"
            " use a client without a datacenter, and unset COORD_DATACENTER"
        )
    if server or isinstance(body, SaveRequest | FollowLog | AgentBeat):
        raise InvalidError(f"{name} can't be forwarded: connect to the servers of {datacenter} directly")


def require_decodable(body: Body | LocalBody) -> None:
    """Raise InvalidError, which names the field, if not even an agent of this version could decode
    the request."""
    try:
        msgspec.msgpack.decode(msgspec.msgpack.encode(body), type=type(body))
    except (*UNREADABLE, OverflowError, TypeError, UnicodeEncodeError) as error:
        raise InvalidError(f"invalid {type(body).__name__}: {_with_field_names(str(error), body)}") from error


def _with_field_names(text: str, message: object) -> str:
    """Replace the positions in an error of msgspec, such as `$[1][4]`, with a path such as `service.port`."""
    text, _, positions = text.partition(" - at `$")
    names = []
    for position in map(int, re.findall(r"\[(\d+)\]", positions.partition("[...]")[0])):
        if isinstance(message, msgspec.Struct) and message.__struct_config__.array_like:
            names.append(message.__struct_fields__[position - (message.__struct_config__.tag is not None)])
            message = getattr(message, names[-1])
        elif isinstance(message, tuple | list):
            message = message[position]
        else:
            break
    return f"{'.'.join(names)}: {text}" if names else text


def follower_can_serve(body: Body) -> bool:
    """Return whether a follower can serve the request. Followers reject other requests with
    `not-leader`."""
    match body:
        case Read(consistency="stale"):
            return True
        case SaveRequest(stale=True):
            return True
        case AgentBeat() | ServersRequest() | InfoRequest() | LogRequest() | Elsewhere() | DatacentersRequest():
            return True
        case _:
            return False


class Call(msgspec.Struct, eq=False):
    """The state of one call. Only the core changes it. `context` belongs to the shell."""

    body: Body
    policy: Policy
    token: str
    deadline: float
    patience: float
    """Seconds without an answer after which the server is checked, and another one may be tried as
    well. Doubles with each such hedge."""
    server: str = ""
    """The only server to ask, or "" for any."""
    datacenter: str = ""
    """The joined datacenter to which the servers pass the request on, or "" for none."""
    context: object = None
    client: int = 0
    number: int = 0
    attempts: dict[int, str] = {}
    """Open attempts, as request id → address of the server. A result of any of them ends the call."""
    overdue: set[int] = set()
    """Open attempts that took too long, so that another server was tried."""
    tries: int = 0
    doubt: RequestError | None = None
    """Why a closed attempt may have taken effect, or None if certainly none has."""
    refusals: int = 0
    refusal: RequestError | None = None
    """The last answer that refused the request without effect, and did not end the call."""
    followed: set[str] = set()
    """Leaders named by other servers to which this call was redirected without a pause."""
    avoid: str = ""
    """The server that failed last. Others are preferred for the next attempt."""
    waiting: bool = False
    """Whether the next attempt is planned, after a pause or when a server is connected."""
    finished: bool = False
    or_once: bool = False
    """Whether to send the write once, without a number, if no registration is granted."""
    forwarded: tuple[int, ...] = ()
    """The attempts that a follower answers on behalf of the leader."""
    late_at: float = math.inf
    """When the patience for the last attempt ends."""
    late_request: int = 0
    """A request id that was unused when that attempt was first found late."""
    rotation: TokenRotation | None = None
    """Supplies another token after a denial. None if the token must not be replaced."""
    denied: tuple[str, ...] = ()
    """The tokens that this call has used before `token`."""
    token_request: int = 0
    """A request id that was unused when the token was last replaced."""
    fallback: Written | None = None
    """The reply to a duplicate. It completes the call unless an open attempt returns the full result."""

    @property
    def size(self) -> int:
        """Return the bytes of a write, or of a request for another datacenter. Other requests count as 0."""
        body = self.body
        return len(body.command) if type(body) is Write else len(body.body) if type(body) is Elsewhere else 0

    @property
    def any_server(self) -> bool:
        """Return whether followers can answer too. Every server has a way to other datacenters."""
        return bool(self.datacenter) or (type(self.body) is not Write and follower_can_serve(self.body))

    @property
    def may_block(self) -> bool:
        """Return whether this may be a blocking read that another server can take over."""
        body = self.body
        waits = body.waits if type(body) is Read else type(body) is Elsewhere
        return waits and self.policy is Policy.REPEAT and not self.server

    @property
    def may_have_taken_effect(self) -> bool:
        return self.policy.has_effect and (self.doubt is not None or bool(self.attempts))

    def awaits(self, server: str) -> bool:
        return any(address == server and request not in self.overdue for request, address in self.attempts.items())
