"""Tickets, which carry a cluster's settings and secrets to another host.

A ticket is one line: `coordd-KIND-v1-`, followed by the URL-safe Base64 of its fields (MessagePack) and
of a CRC-32 over prefix and fields. It is not encrypted. No error quotes a ticket, or a secret in it.

The tickets of a cluster that comes from Consul have `v8` instead, so that releases before 0.8 refuse them.
"""

import base64
import re
import zlib
from contextlib import suppress
from typing import Annotated, ClassVar, TypeAlias

import msgspec

from coordd.errors import ConfigError
from coordd.processes.advice import shell_command
from coordd.settings.formats import NAME, SEED, split_seed, without_quotes
from coordd.transport.security import ClusterSecret, check_key

_PREFIX = re.compile(r"coordd-(server|agent)-v([0-9]{1,4})-")
_VERSIONS = ("1", "8")
_Token: TypeAlias = Annotated[str, msgspec.Meta(pattern=r"\A[!-~]*\Z", max_length=256)]


class Origin(msgspec.Struct, frozen=True, array_like=True):
    """What a cluster that comes from Consul has taken over from it."""

    domain: Annotated[str, msgspec.Meta(pattern=r"\A[!-~]+\Z", max_length=253)]
    datacenter: Annotated[str, msgspec.Meta(pattern=r"\A[!-~]+\Z", max_length=63)]
    has_acl: bool
    state_token: _Token = ""
    """The secret that reads the migration's state, or "" if that state is final."""


class _WithOrigin(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    origin: Origin | None = None
    """It follows all other fields."""


class _Ticket(_WithOrigin, frozen=True):
    kind: ClassVar[str]
    cluster: str
    join: Annotated[tuple[str, ...], msgspec.Meta(min_length=1, max_length=64)]

    def __post_init__(self) -> None:
        """Raises: ConfigError."""
        if NAME.find_error(self.cluster):
            raise ConfigError(f"invalid cluster name {self.cluster[:80]!r}: it must be {NAME.text}")
        for seed in self.join:
            if SEED.find_error(seed):
                raise ConfigError(f"invalid server {seed[:80]!r}: expected NAME=ADDRESS, or a host name")


class ServerTicket(_Ticket, frozen=True):
    kind = "server"
    secret: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]
    token: _Token = ""
    """The management token, on which the initial servers must agree. A later server gets none."""
    restored: Annotated[str, msgspec.Meta(pattern=r"\A([0-9a-f]{32})?\Z")] = ""
    """The id of a restored cluster, to which the listed servers add themselves with the token."""

    @property
    def key(self) -> str:
        return ClusterSecret(self.secret).pair.public


class LocalTicket(ServerTicket, frozen=True):
    """A ticket for a server's own connections, which lists that server by loopback. It is never printed."""

    client_port: str = ""
    """ADDRESS@KEY of the server's client port, if the host lacks the address that it advertises."""


class AgentTicket(_Ticket, frozen=True):
    kind = "agent"
    key: str
    token: _Token = ""
    """The join token, or "" if the cluster has no access control."""
    expires: Annotated[int, msgspec.Meta(ge=0, le=2**36)] = 0
    """Unix seconds."""


def join_ports(ticket: ServerTicket | AgentTicket) -> list[str]:
    """Return the servers as `COORD_SERVERS` lists them."""
    direct = [ticket.client_port] if isinstance(ticket, LocalTicket) and ticket.client_port else []
    return [*(f"{split_seed(seed)[1]}@{ticket.key}" for seed in ticket.join), *direct]


def encode(ticket: ServerTicket | AgentTicket) -> str:
    values = msgspec.structs.astuple(ticket)
    if ticket.origin is None:  # a repeated setup prints the same line as in earlier versions
        values = values[:4] if isinstance(ticket, ServerTicket) and not ticket.restored else values[:-1]
    prefix, fields = f"coordd-{ticket.kind}-v{_VERSIONS[ticket.origin is not None]}-", msgspec.msgpack.encode(values)
    return prefix + base64.urlsafe_b64encode(fields + _checksum(prefix, fields)).decode().rstrip("=")


def decode[T: (ServerTicket, AgentTicket)](text: str, expected: type[T]) -> T:
    """Read a ticket, ignoring white space and enclosing quotes. Raises: ConfigError."""
    line = without_quotes("".join(text.split()))
    remedy = f"`{shell_command('coordctl setup ticket {}', expected.kind)}` on a server prints one"
    if not (prefix := _PREFIX.match(line)):
        raise ConfigError(f"invalid ticket: it must begin with coordd-{expected.kind}-; {remedy}")
    if prefix[1] != expected.kind:
        raise ConfigError(f"this ticket is for {prefix[1]}s, not for {expected.kind}s; {remedy}")
    if prefix[2] not in _VERSIONS:
        raise ConfigError("this ticket is from a later version of coordd: install that version here")
    content = b""
    with suppress(ValueError):
        content = base64.urlsafe_b64decode(line[prefix.end() :] + "==")
    if content[-4:] != _checksum(prefix[0], content[:-4]):
        raise ConfigError("the ticket is truncated or damaged: copy it again, up to its last character")
    try:
        ticket = msgspec.msgpack.decode(content[:-4], type=expected)
        check_key(ticket.key)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, ConfigError) as error:
        raise ConfigError(f"the ticket has an invalid field; {remedy}") from error
    return ticket


def _checksum(prefix: str, fields: bytes) -> bytes:
    return zlib.crc32(prefix.encode() + fields).to_bytes(4, "big")
