"""Joined datacenters: other clusters, under the names by which this one knows them.

A caller asks his own servers, and a server passes the request on. The reply is the one that the
inner request gets there:

    Request(…, token, budget, Elsewhere("dc2", Read(ServiceHealth("web"))))  ->
                                                                             <- the reply of dc2

Two clusters join by one file (`coordctl datacenter invite` and `join`):

    dc1: InviteDatacenter(hash of a secret, what the guest may do)
                                                   the file has the secret, and the servers of dc1
    dc2: JoinDatacenter("dc1", …)                  dc2 can ask dc1 from now on
    dc2: Elsewhere("dc1", JoinDatacenter("dc2", …, secret))     and dc1 can ask dc2

Each side draws the token that its servers show to the other one, which gets only its hash and binds
it to the name. From then on this token proves who speaks for that datacenter.
"""

from typing import Annotated

import msgspec

from coordd.messages.shapes import CommandOfLevel7, RecordShape, Row, Wire
from coordd.messages.versioned_fields import since
from coordd.types import Index


class Elsewhere(Wire, frozen=True, tag="dc"):
    """Ask another datacenter. Any server takes this. The token of the request must be one of that
    datacenter, which judges it. Error `no-path` comes at once if no datacenter of this name is
    joined, or if none of its servers can be reached. The request then had no effect."""

    datacenter: str
    body: msgspec.Raw
    """The encoded `client.Body` for the other side. Servers here pass it on as it is."""
    service: str = ""
    """For failover, whose callers have no token of the other side: the body reads the health of
    this service. The token of the request is then one of *this* cluster, which must allow
    `service:read`, and this cluster's servers ask with their own token there. They return only
    the instances that the caller may read by this cluster's rules."""
    prepared: str = ""
    """With `service`: id or name of the prepared query of *this* cluster that fails over. If it has
    a token, that one is judged in place of the caller's, and only what the query chooses is
    returned. An older server ignores this."""


class ServerElsewhere(RecordShape, frozen=True):
    address: str
    public_key: str


class Offer(RecordShape, frozen=True):
    """What the servers of another cluster may do here."""

    accessor: str
    """Of the token that is made for them."""
    rules: str = ""
    """Of its policy, in the form of `access.rules`. Without any, the token only proves who they are."""


class InviteDatacenter(CommandOfLevel7, frozen=True, tag="di"):
    """Let one other cluster join this one, if it shows the secret in time. Permission:
    operator:write, and acl:write for an offer with rules."""

    secret_hash: bytes
    expires: Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
    """Unix nanoseconds."""
    offer: Annotated[Offer | None, since(9)] = None
    """Its token is made when the guest joins."""


class JoinDatacenter(CommandOfLevel7, frozen=True, tag="dj"):
    """Know another cluster under this name from now on. From an operator, the same command again
    renews what is known of it. Permission: as for `InviteDatacenter`, or an invitation, which only
    adds a name."""

    name: str
    cluster_id: str
    servers: tuple[ServerElsewhere, ...]
    known_as: str
    """The name under which the other cluster knows this one."""
    token: str = ""
    secret: bytes = b""
    """The secret of an invitation. The sender then needs no token."""
    shown_hash: Annotated[bytes, since(9)] = b""
    """SHA-256 of the token that the other cluster's servers show here. A guest of an earlier
    version shows the secret of its invitation instead."""
    offer: Annotated[Offer | None, since(9)] = None
    """What the other cluster may do here. With an invitation, its offer counts."""


class RenewDatacenter(CommandOfLevel7, frozen=True, tag="dr"):
    """Keep the present servers of a joined datacenter. The leader proposes this."""

    name: str
    cluster_id: str
    servers: tuple[ServerElsewhere, ...]


class LeaveDatacenter(CommandOfLevel7, frozen=True, tag="dl"):
    """Ask this datacenter nothing any more, and delete the token and the policy that were made for
    its servers. Nothing else is deleted, here or there."""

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
    """Whether requests are passed on now."""
    round_trip_us: int = 0
    """The smallest of the last round trips; 0 if there was none."""
    contact_ms: int = -1
    """How long ago the datacenter last answered; -1 if it has never done so."""
    requests: int = 0
    """Requests that this server has passed on since it started."""
    refused: int = 0
    """Requests that it has not passed on, because there was no path or no room."""
    fault: str = ""
    """Why the datacenter can't be asked, or ""."""
    joined: Index = 0


class Datacenters(Wire, frozen=True, tag="ds"):
    name: str
    cluster_id: str
    joined: tuple[DatacenterInfo, ...]
    """The nearest one first; those that can't be reached come last."""
