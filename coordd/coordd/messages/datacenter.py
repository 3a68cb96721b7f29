"""Federation: remote datacenters that this cluster has joined, under their local names.

A client sends a request to its own servers, which forward it and return the remote reply:

    Request(…, token, budget, Elsewhere("dc2", Read(ServiceHealth("web"))))  ->
                                                                             <- the reply of dc2

Two clusters join through an invitation file (`coordctl datacenter invite` and `join`):

    dc1: InviteDatacenter(hash of a secret, the guest's permissions)
                                                   the file has the secret, and the servers of dc1
    dc2: JoinDatacenter("dc1", …)                  dc2 can now forward to dc1
    dc2: Elsewhere("dc1", JoinDatacenter("dc2", …, secret))     and dc1 to dc2

Each side generates the token that its servers present. The other side gets only the hash and binds
it to the datacenter's name, so the token authenticates that datacenter.
"""

from typing import Annotated

import msgspec

from coordd.messages.shapes import SECRET, CommandOfLevel7, RecordShape, Row, Wire
from coordd.messages.versioned_fields import since
from coordd.types import Index


class Elsewhere(Wire, frozen=True, tag="dc"):
    """Forward a request to a remote datacenter. Any server accepts this. The remote datacenter
    authorizes the request, so the token must be valid there. Error `no-path`, without effect, is
    returned immediately if the datacenter is not joined or is unreachable."""

    datacenter: str
    body: msgspec.Raw
    """The encoded `client.Body`, which is forwarded unchanged."""
    service: str = ""
    """For failover, where callers have no remote token: the body reads this service's health. The
    request's token is then a *local* one with `service:read`, and the servers forward with their
    own token. They return only instances that the caller may read under local rules."""
    prepared: str = ""
    """With `service`: id or name of the *local* prepared query that fails over. If the query has a
    token, it is authorized instead of the caller's, and only instances that the query selects are
    returned."""


class ServerElsewhere(RecordShape, frozen=True):
    address: str
    public_key: str


class Offer(RecordShape, frozen=True):
    """The permissions granted to a remote cluster's servers."""

    accessor: str
    """Accessor of the token created for them."""
    rules: str = ""
    """The token's policy, in the form of `access.rules`. Without rules, the token only
    authenticates."""


class InviteDatacenter(CommandOfLevel7, frozen=True, tag="di"):
    """Let one other cluster join by presenting the secret before it expires. Permission:
    operator:write, and acl:write for an offer with rules."""

    secret_hash: bytes
    expires: Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
    """Unix nanoseconds."""
    offer: Annotated[Offer | None, since(9)] = None
    """The offer's token is created when the invited cluster joins."""


class JoinDatacenter(CommandOfLevel7, frozen=True, tag="dj"):
    """Add a remote datacenter under this name. An operator can repeat the command to update it.
    Permission: as for `InviteDatacenter`, or an invitation, which can only add a name."""

    name: str
    cluster_id: str
    servers: tuple[ServerElsewhere, ...]
    known_as: str
    """The name under which the other cluster knows this one."""
    token: Annotated[str, SECRET] = ""
    secret: bytes = b""
    """The secret of an invitation. The sender then needs no token."""
    shown_hash: Annotated[bytes, since(9)] = b""
    """SHA-256 of the token that the remote cluster's servers present. If it is empty, they present
    the invitation's secret instead."""
    offer: Annotated[Offer | None, since(9)] = None
    """The remote cluster's permissions here. An invitation's offer takes precedence."""


class RenewDatacenter(CommandOfLevel7, frozen=True, tag="dr"):
    """Update the server list of a joined datacenter. The leader proposes this."""

    name: str
    cluster_id: str
    servers: tuple[ServerElsewhere, ...]


class LeaveDatacenter(CommandOfLevel7, frozen=True, tag="dl"):
    """Stop forwarding to this datacenter, and delete the token and policy created for its servers.
    Nothing else is deleted on either side."""

    name: str


class DatacentersRequest(Wire, frozen=True, tag="dq"):
    """Return the joined datacenters. Like the list of servers, it needs no permission."""

    groups: bool = False
    """Include clusters on the same servers (`groups.py`)."""


class DatacenterInfo(Row, frozen=True):
    """A joined datacenter, as the server that answers sees it."""

    name: str
    cluster_id: str
    up: bool
    """Whether requests are currently forwarded."""
    round_trip_us: int = 0
    """The smallest of the last round trips; 0 if there was none."""
    contact_ms: int = -1
    """How long ago the datacenter last answered; -1 if it has never done so."""
    requests: int = 0
    """Requests that this server has forwarded since it started."""
    refused: int = 0
    """Requests rejected because the WAN link was down or at capacity."""
    fault: str = ""
    """Why the datacenter is unreachable, or ""."""
    joined: Index = 0


class Datacenters(Wire, frozen=True, tag="ds"):
    name: str
    cluster_id: str
    joined: tuple[DatacenterInfo, ...]
    """The nearest one first; those that can't be reached come last."""
