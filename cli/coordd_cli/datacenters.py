"""`coordctl datacenter`: join clusters, so that each can forward requests to the other.

    dc1$ coordctl datacenter invite --service web > invitation
    dc2$ coordctl datacenter join invitation

The invitation lists dc1's servers with their keys, and a secret that is valid for one cluster and
one day. Each side generates the token that its own servers present to the other, and sends only its
hash. The invitation therefore grants no access to data, before or after the join.
"""

import hashlib
import secrets
import time
import uuid
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, TypeAlias

import msgspec
import typer

from coordd import limits
from coordd.backoff import RetryPolicy
from coordd.errors import (
    ConfigError,
    ConflictError,
    DeniedError,
    InvalidError,
    NoPathError,
    NotFoundError,
    RequestError,
    reworded,
)
from coordd.limits.nesting import check_json
from coordd.limits.reader import read_file
from coordd.messages.acl_query import ExplainedTokens, ExplainTokens
from coordd.messages.client import Servers, ServersRequest
from coordd.messages.command import Done
from coordd.messages.datacenter import (
    Datacenters,
    DatacentersRequest,
    InviteDatacenter,
    JoinDatacenter,
    LeaveDatacenter,
    Offer,
    ServerElsewhere,
)
from coordd.messages.keyspace import SetHistory
from coordd.settings.config import decode_text
from coordd_cli.core.call import Call, command
from coordd_cli.core.files import require_new, write_new
from coordd_cli.core.parsing.command_groups import noun
from coordd_cli.core.parsing.values import duration_in

if TYPE_CHECKING:
    from coordd.client.request_types import ClientRequest


app = noun()

_LINK_TIMEOUT_S = 30.0
"""How long `join` waits for the WAN link."""

ServiceNames: TypeAlias = Annotated[
    list[str] | None,
    typer.Option("--service", metavar="NAME", help="A service that the remote datacenter may read. May be repeated."),
]
Prefixes: TypeAlias = Annotated[
    list[str] | None,
    typer.Option(
        "--prefix", metavar="KEYPREFIX", help="A key prefix that the remote datacenter may read. May be repeated."
    ),
]


WrittenPrefixes: TypeAlias = Annotated[
    list[str] | None,
    typer.Option(
        "--write-prefix",
        metavar="KEYPREFIX",
        help="A key prefix that the remote datacenter may also take over. May be repeated.",
    ),
]
AllKeys: TypeAlias = Annotated[
    Literal["read", "write"] | None,
    typer.Option("--all-keys", help="Let the remote datacenter read every key, or also take every key over."),
]


class Invitation(msgspec.Struct, frozen=True):
    datacenter: str
    cluster_id: str
    servers: list[str]
    """Each as ADDRESS@KEY."""
    secret: str
    expires: int
    """Unix seconds."""


@app.command("list")
@command
def list_datacenters(call: Call) -> None:
    """List the joined datacenters, nearest first, as seen by the server that answers."""
    datacenters = call.link.request(DatacentersRequest(), Datacenters)
    rows = [
        {
            "name": remote.name,
            "state": "reached" if remote.up else "no path",
            "round_trip_ms": round(remote.round_trip_us / 1000, 1) if remote.round_trip_us else "",
            "last_contact_s": round(remote.contact_ms / 1000, 1) if remote.contact_ms >= 0 else "",
            "requests": remote.requests,
            "refused": remote.refused,
            "cluster_id": remote.cluster_id,
            "fault": remote.fault,
        }
        for remote in datacenters.joined
    ]
    call.render.rows(rows, ["name", "state", "round_trip_ms", "last_contact_s", "requests", "refused", "fault"])


@app.command("invite")
@command
def invite(
    call: Call,
    service: ServiceNames = None,
    prefix: Prefixes = None,
    write_prefix: WrittenPrefixes = None,
    all_keys: AllKeys = None,
    hours: Annotated[
        float,
        duration_in("h", "How long the invitation is valid; a plain number means hours.", minimum=0.01, maximum=8_760),
    ] = 24.0,
    out: Annotated[
        Path | None, typer.Option("--out", help="Write it to this new file, mode 0600, instead of showing it.")
    ] = None,
) -> None:
    """Print an invitation that lets one other cluster join this one. It contains a secret, so keep it private.

    With ACLs enabled, the remote servers may read only the given services and keys. A remote client that sends a
    token of this cluster has that token's permissions.
    """
    if out is not None:
        require_new(out)
    prefix, write_prefix = _with_all_keys(all_keys, prefix, write_prefix)
    own = _own(call)
    secret = secrets.token_hex(32)
    expires = int(time.time() + round(hours * 3600))
    call.link.write(InviteDatacenter(_hashed(secret), expires * 10**9, _offer(service, prefix, write_prefix)), Done)
    _prepare(call, prefix, write_prefix)
    servers = [f"{server.address}@{server.public_key}" for server in own.for_remote()]
    invitation = Invitation(own.cluster_name, own.cluster_id, servers, secret, expires)
    text = msgspec.json.format(msgspec.json.encode(invitation), indent=2)
    if out is None:
        typer.echo(text.decode())
    else:
        write_new(out, text + b"\n")
    call.render.note(
        f"in the remote datacenter, run `coordctl datacenter join FILE` before {time.strftime('%F %T', time.localtime(expires))}"
    )


@app.command("join")
@command
def join(
    call: Call,
    file: Annotated[Path, typer.Argument(help="The output of `coordctl datacenter invite` in the remote datacenter.")],
    service: ServiceNames = None,
    prefix: Prefixes = None,
    write_prefix: WrittenPrefixes = None,
    all_keys: AllKeys = None,
) -> None:
    """Join the cluster that created an invitation, in both directions. It is safe to retry after a failure.

    Run it again later to replace what the remote servers may read here.
    """
    from coordd_cli.core import losses

    prefix, write_prefix = _with_all_keys(all_keys, prefix, write_prefix)
    invitation = _read(file)
    own, name = _own(call), invitation.datacenter
    remote_servers = tuple(ServerElsewhere(*server.split("@", 1)) for server in invitation.servers)
    offer = _offer(service, prefix, write_prefix)
    joining = JoinDatacenter(name, invitation.cluster_id, remote_servers, own.cluster_name, offer=offer)
    joined = call.link.request(DatacentersRequest(), Datacenters).joined
    is_known = any((remote.name, remote.cluster_id) == (name, invitation.cluster_id) for remote in joined)
    if is_known:  # the tokens of both sides stay
        with losses.of_offer(call, name, offer.rules):
            call.link.write(joining, Done)
    if not (is_known and _knows(call, name, own.cluster_id)):
        _join_with_new_tokens(call, invitation, joining, own, is_known=is_known)
    _prepare(call, prefix, write_prefix)
    call.render.done(f"{own.cluster_name} and {name} are joined", here=own.cluster_name, there=name)


def _join_with_new_tokens(
    call: Call, invitation: Invitation, joining: JoinDatacenter, own: Servers, *, is_known: bool
) -> None:
    """Register the clusters with each other, using new tokens. Roll back if the remote cluster
    refuses."""
    from coordd.client import request_types  # here, since help must not load it

    outgoing_token = secrets.token_hex(32)
    incoming_token, name = secrets.token_hex(32), joining.name
    call.link.write(msgspec.structs.replace(joining, token=outgoing_token, shown_hash=_hashed(incoming_token)), Done)
    back = JoinDatacenter(
        own.cluster_name,
        own.cluster_id,
        own.for_remote(),
        known_as=name,
        token=incoming_token,
        secret=invitation.secret.encode(),
        shown_hash=_hashed(outgoing_token),
    )
    try:
        _request_remote(call, name, request_types.write(back, numbered=False, timeout=_LINK_TIMEOUT_S / 3))
    except (ConflictError, DeniedError, InvalidError) as error:
        if not is_known:
            call.link.write(LeaveDatacenter(name), Done)
        raise reworded(error, f"{name} refuses: {error.text}") from error


@app.command("leave")
@command
def leave(call: Call, name: Annotated[str, typer.Argument(help="The local name of the remote datacenter.")]) -> None:
    """Stop sending requests to a datacenter, and revoke its servers' token. It need not be reachable.

    Nothing else is deleted. The remote datacenter keeps sending requests, which fail, until it also leaves.
    """
    if not call.link.write(LeaveDatacenter(name), Done).ok:
        raise NotFoundError(f"no datacenter {name} is joined: see `coordctl datacenter list`")
    call.render.done(f"left datacenter {name}", datacenter=name)


def _own(call: Call) -> Servers:
    own = call.link.request(ServersRequest(), Servers)
    if not own.cluster_id:
        raise ConflictError("this cluster is not bootstrapped yet: see `coordctl members`")
    return own


def _read(file: Path) -> Invitation:
    """Read an invitation. Raises: ConfigError."""
    content = read_file(file, limits.CREDENTIAL_FILE)
    try:
        check_json(text := decode_text(content), limits.CREDENTIAL_FILE)
        invitation = msgspec.json.decode(text, type=Invitation)
    except (msgspec.MsgspecError, ValueError) as error:
        raise ConfigError(f"{file} is not an invitation from `coordctl datacenter invite`: {error}") from error
    if not all("@" in server for server in invitation.servers):
        raise ConfigError(f"{file}: each server must be given as ADDRESS@KEY")
    if invitation.expires <= time.time():
        raise ConfigError(f"{file} has expired: create a new invitation with `coordctl datacenter invite`")
    return invitation


def _knows(call: Call, name: str, cluster_id: str) -> bool:
    """Return whether the remote cluster has already joined this one."""
    from coordd.client import request_types

    request = request_types.request(DatacentersRequest(), _LINK_TIMEOUT_S / 3)
    datacenters = request_types.expect(_request_remote(call, name, request), Datacenters)
    return any(remote.cluster_id == cluster_id for remote in datacenters.joined)


def _request_remote[T](call: Call, name: str, request: ClientRequest[T]) -> T:
    """Send a request to the remote cluster through the local servers, which proves that they can
    reach it."""
    from coordd.client import request_types

    remote = replace(request_types.forward_to_datacenter(name, request), token="")
    deadline = time.monotonic() + _LINK_TIMEOUT_S
    retry = RetryPolicy(NoPathError)
    while True:
        try:
            return call.link.client.ask(remote)
        except RequestError as error:
            delay = retry.delay_after(error)
            if time.monotonic() > deadline:
                raise NoPathError(
                    f"{name} is registered here, but the local servers can't reach it, so the join is incomplete: "
                    f"see `coordctl datacenter list`, then repeat this command ({error.text})"
                ) from error
            time.sleep(delay)


def _hashed(secret: str) -> bytes:
    return hashlib.sha256(secret.encode()).digest()


def _with_all_keys(
    access: str | None, prefixes: list[str] | None, written: list[str] | None
) -> tuple[list[str] | None, list[str] | None]:
    """Return the readable and the writable prefixes, with the empty prefix that --all-keys stands for."""
    if access == "write":  # a longer readable prefix would narrow the permission
        return None, [""]
    return [*(prefixes or ()), ""] if access else prefixes, written


def _offer(services: list[str] | None, prefixes: list[str] | None, written: list[str] | None) -> Offer:
    rules: dict[str, Any] = {}
    if prefixes or written:
        rules["key_prefix"] = dict.fromkeys(prefixes or (), "read") | dict.fromkeys(written or (), "write")
    if services:  # an instance is shown only to those who may read its node
        rules |= {"service": dict.fromkeys(services, "read"), "node_prefix": {"": "read"}}
    return Offer(str(uuid.uuid4()), msgspec.json.encode(rules).decode() if rules else "")


def _prepare(call: Call, prefixes: list[str] | None, written: list[str] | None) -> None:
    """Enable the watch history if prefixes are offered, since mirrors need it. Warn if access is
    unrestricted."""
    if prefixes or written:
        call.link.write(SetHistory(first_use=True), Done)
    with suppress(DeniedError):  # so access control is on
        if not call.link.read(ExplainTokens("anonymous"), ExplainedTokens).enabled:
            call.render.note(
                "access control is off here, so any client of the remote datacenter can read and write everything"
            )
