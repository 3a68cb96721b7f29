"""Joined datacenters: the remote clusters that this one knows, and open invitations.

Either an operator lists the remote servers and their keys, or the remote cluster presents the
secret of an invitation. An invitation adds one new name, once, and never changes an existing entry.
It binds a token to that name, and only that token authenticates the datacenter (`as_datacenter`).
"""

from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from typing import Any

import msgspec

from coordd import limits
from coordd.access.authorizer import Authorizer
from coordd.access.builtin import GROUP
from coordd.errors import DeniedError
from coordd.messages import levels
from coordd.messages.acl import AclRemovePolicy, AclSetPolicy, AclSetToken, Grants
from coordd.messages.command import AclDeleteToken, Done
from coordd.messages.datacenter import (
    InviteDatacenter,
    JoinDatacenter,
    LeaveDatacenter,
    Offer,
    RenewDatacenter,
    ServerElsewhere,
)
from coordd.messages.keyspace import prefix_end
from coordd.messages.refusals import Busy, Conflict, Denied, Invalid, Refused
from coordd.state import groups
from coordd.state.access import acl
from coordd.state.access.authorizers import Authorizers
from coordd.state.access.permissions import ACL_WRITE, INTERNAL, OPERATOR_WRITE, Permission, Permissions
from coordd.state.events.wall_clock import date
from coordd.state.file.tables import Table
from coordd.state.limits import check_name, check_text
from coordd.state.rows import Rows, from_json, to_json
from coordd.state.schema import DatacenterRow, DatacenterTokenRow, InvitationRow, OfferRow
from coordd.state.topics import fold

MAX_DATACENTERS, MAX_INVITATIONS, MAX_SERVERS = 64, 64, limits.DATACENTER_SERVERS.size
_HASH_BYTES, _KEY_LENGTH, _TEXT_LENGTH = 32, 40, 256
_POLICY = "datacenter-"


def invite(rows: Rows, command: InviteDatacenter) -> Done:
    if len(command.secret_hash) != _HASH_BYTES:
        raise Refused(Invalid.HASH_LENGTH)
    today = date(rows)
    if command.expires <= today:
        raise Refused(Invalid.INVITATION_EXPIRED)
    for old in rows.invitations.select("WHERE expires <= ?", (today,)):
        rows.invitations.delete(old.secret_sha256)
        rows.offers.delete(old.secret_sha256)
    hashed = command.secret_hash.hex()
    if rows.invitations.count >= MAX_INVITATIONS and rows.invitations.get(hashed) is None:
        raise Refused(Busy.TOO_MANY_INVITATIONS, MAX_INVITATIONS)
    if rows.invitations.get(hashed) is None:
        if command.offer is not None:
            acl.check_offer(rows, command.offer.accessor, command.offer.rules)
            rows.offers.put(OfferRow(hashed, command.offer.accessor, command.offer.rules))
        rows.invitations.put(InvitationRow(hashed, command.expires, ""))
    return Done(rows.index)


def join(rows: Rows, command: JoinDatacenter) -> Done:
    old = require_joinable(rows, command)
    if rows.feature_level >= levels.DATACENTER_TOKENS:
        if old is not None and command.secret:
            return Done(rows.index)  # an idempotent retry after a lost response
        if old is not None and command.offer is not None and not command.token:
            command = msgspec.structs.replace(command, token=old.token)  # an operator changes the offer alone
    with rows.all_or_nothing():
        if rows.feature_level >= levels.DATACENTER_TOKENS:
            _bind(rows, command)
        if command.secret:
            invitation = rows.invitations.need(_hashed(command.secret))
            rows.invitations.put(invitation._replace(used_by=command.cluster_id))
        new = _row_of(command, old.create_index if old is not None else rows.index, rows.index)
        if old is None or old._replace(modify_index=rows.index) != new:
            rows.datacenters.put(new)
            rows.touch("datacenters")
    return Done(rows.index)


def _row_of(command: JoinDatacenter, created: int, modified: int) -> DatacenterRow:
    servers = to_json(command.servers)
    return DatacenterRow(command.name, command.cluster_id, servers, command.known_as, command.token, created, modified)


def require_joinable(rows: Rows, command: JoinDatacenter, clocks: int = 0) -> DatacenterRow | None:
    """Return the remote cluster's existing row, or None. Before proposing, the leader passes the
    wall-clock time as `clocks`, which is ahead of the state's time after downtime.

    Raises: Refused if the join is not allowed.
    """
    invitation = rows.invitations.get(_hashed(command.secret)) if command.secret else None
    if command.secret and (
        invitation is None
        or invitation.expires <= max(date(rows), clocks)
        or invitation.used_by not in ("", command.cluster_id)
    ):
        raise Refused(Denied.UNKNOWN_INVITATION)
    check_name("datacenter name", command.name, strict=True, length=63)
    check_name("name of this cluster", command.known_as, strict=True, length=63)
    check_name("cluster id", command.cluster_id, strict=True)
    check_text("token", command.token, _TEXT_LENGTH)
    _check_servers(command.servers)
    if command.cluster_id == rows.cluster_id():
        raise Refused(Conflict.JOINS_ITSELF)
    if fold(command.name) == fold(command.known_as):
        raise Refused(Conflict.SAME_CLUSTER_NAME, command.name)
    old = None
    for row in rows.datacenters.select("ORDER BY name"):
        if row.cluster_id == command.cluster_id and row.name != command.name:
            raise Refused(Conflict.JOINED_UNDER_OTHER_NAME, row.name)
        if row.cluster_id != command.cluster_id and fold(row.name) == fold(command.name):
            raise Refused(Conflict.DATACENTER_NAME_TAKEN, row.name)
        old = row if row.name == command.name else old
    if old is None and rows.datacenters.count >= MAX_DATACENTERS:
        raise Refused(Busy.TOO_MANY_DATACENTERS, MAX_DATACENTERS)
    if rows.feature_level >= levels.DATACENTER_TOKENS:
        _require_new_name(rows, command, old, invitation)
    elif old is not None and invitation is not None and not invitation.used_by:
        keys = {key for _, key in from_json(old.servers)}
        if not keys.issuperset(server.public_key for server in command.servers):
            raise Refused(Conflict.JOINED_WITH_OTHER_KEYS, old.name)
    return old


def _require_new_name(
    rows: Rows, command: JoinDatacenter, old: DatacenterRow | None, invitation: InvitationRow | None
) -> None:
    """Raises: Refused if a name is invalid or taken. An invited cluster may only repeat its
    original request."""
    for what, text in (("datacenter name", command.name), ("name of this cluster", command.known_as)):
        groups.check_cluster_name(what, text)
    known = rows.configuration
    if known is not None and fold(command.name) == fold(known.cluster_name):
        raise Refused(Conflict.SAME_CLUSTER_NAME, command.name)
    if groups.is_colocated(rows, command.name):
        raise Refused(Conflict.JOINS_OWN_GROUP, command.name)
    if invitation is None:
        return
    if old is None and invitation.used_by:
        raise Refused(Denied.UNKNOWN_INVITATION)
    requested = _row_of(command, 0, 0)
    if old is not None and (
        not invitation.used_by or requested != old._replace(servers=requested.servers, create_index=0, modify_index=0)
    ):
        raise Refused(Conflict.JOINED_REMOTELY, old.name)


def _bind(rows: Rows, command: JoinDatacenter) -> None:
    """Create the token that the remote servers present, and bind it to their datacenter's name. An
    operator can change its permissions and secret. Raises: Refused."""
    offer, shown_hash, name = command.offer, command.shown_hash, command.name
    if command.secret:
        invited = rows.offers.get(_hashed(command.secret))
        offer = Offer(invited.accessor, invited.rules) if invited is not None else None
        shown_hash = shown_hash or sha256(command.secret).digest()
        rows.offers.delete(_hashed(command.secret))
    bound = rows.datacenter_tokens.get(name)
    if offer is None:  # sent by an older `coordctl`, which creates the token itself
        if bound is not None:
            _unbind(rows, name)
        return
    accessor = bound.accessor if bound is not None else offer.accessor
    before = rows.tokens.get(accessor)
    if bound is None:
        acl.check_offer(rows, accessor, offer.rules)
    policy = _policy_of(accessor)
    acl.set_policy(
        rows, AclSetPolicy(accessor, policy, offer.rules or "{}", description=f"What datacenter {name} may do")
    )
    cas = before.modify_index if before is not None else None
    token = AclSetToken(accessor, shown_hash, f"For datacenter {name}", grants=Grants((policy,)), cas=cas)
    acl.set_token(rows, token)
    rows.datacenter_tokens.put(DatacenterTokenRow(name, accessor))


def _policy_of(accessor: str) -> str:
    return f"{_POLICY}{accessor[:8]}"


def _unbind(rows: Rows, name: str) -> None:
    """Revoke a datacenter's token. Raises: Refused if it is the last management token."""
    bound = rows.datacenter_tokens.get(name)
    ended = {bound.accessor} if bound is not None else _left_by_last(rows, name)
    acl.require_other_management_token(rows, ended)
    for accessor in sorted(ended):
        acl.delete_token(rows, AclDeleteToken(accessor))
        acl.remove_policy(rows, AclRemovePolicy(accessor))
    rows.datacenter_tokens.delete(name)


def _left_by_last(rows: Rows, name: str) -> frozenset[str]:
    """Return the tokens that are orphaned when the last datacenter joined before level 9 leaves."""
    if rows.feature_level < levels.DATACENTER_TOKENS:
        return frozenset()
    bound = set(rows.datacenter_tokens.column("name", ""))
    others = (other for other in map(str, rows.datacenters.column("name", "")) if other != name and other not in bound)
    return (
        frozenset()
        if any(not groups.is_colocated(rows, other) for other in others)
        else _datacenter_accessors(rows, name)
    )


def renew(rows: Rows, command: RenewDatacenter) -> Done:
    _check_servers(command.servers)
    old = rows.datacenters.get(command.name)
    # A new Raft group's id is not known yet, and it changes if the group is bootstrapped again.
    if old is None or (old.cluster_id != command.cluster_id and rows.groups.get(command.name) is None):
        return Done(rows.index, ok=False)
    new = old._replace(cluster_id=command.cluster_id, servers=to_json(command.servers))
    if new == old and rows.feature_level >= levels.DATACENTER_TOKENS:
        return Done(rows.index)
    rows.datacenters.put(new._replace(modify_index=rows.index))
    rows.touch("datacenters")
    if groups.is_colocated(rows, command.name):  # wake the watchers of the group list
        rows.touch("groups")
    return Done(rows.index)


def leave(rows: Rows, command: LeaveDatacenter) -> Done:
    if rows.datacenters.get(command.name) is None:
        return Done(rows.index, ok=False)
    if groups.is_colocated(rows, command.name):
        raise Refused(Conflict.LEAVES_OWN_GROUP, command.name)
    _unbind(rows, command.name)
    rows.datacenters.delete(command.name)
    rows.touch("datacenters")
    return Done(rows.index)


def joined(rows: Rows) -> list[tuple[DatacenterRow, tuple[ServerElsewhere, ...]]]:
    datacenters = rows.datacenters.select("ORDER BY name")
    return [(row, tuple(ServerElsewhere(*server) for server in from_json(row.servers))) for row in datacenters]


# --- permissions ------------------------------------------------------------------------------------------------------


def join_permissions(rows: Rows, item: InviteDatacenter | JoinDatacenter) -> Permissions:
    """Return the permissions to admit a cluster and grant it the offered rules. An invitation's
    secret is checked at apply time."""
    if isinstance(item, JoinDatacenter) and item.secret:
        return ()
    gives_permissions = item.offer is not None and item.offer.rules
    changes_token = isinstance(item, JoinDatacenter) and rows.datacenter_tokens.get(item.name) is not None
    return (*OPERATOR_WRITE(rows, item), *(ACL_WRITE(rows, item) if gives_permissions or changes_token else ()))


class _AsDatacenter(Permission):
    """A permission granted to the tokens of one datacenter's servers, and to operators."""

    datacenter: str
    accessors: frozenset[str]

    def granted(self, authorizer: Authorizer) -> bool:
        return authorizer.accessor in self.accessors or super().granted(authorizer)

    def require(self, authorizer: Authorizer) -> None:
        if not self.granted(authorizer):
            name = self.datacenter[:64]
            raise DeniedError(
                f"permission denied: only the servers of datacenter {name!a} may send this, with the token that"
                " was created when it joined; other tokens need the permission 'operator:write'"
            )


def as_datacenter(rows: Rows, name: str) -> Permission:
    permission = _AsDatacenter(*OPERATOR_WRITE.permission)
    permission.datacenter, permission.accessors = name, _datacenter_accessors(rows, name)
    return permission


def _datacenter_accessors(rows: Rows, name: str) -> frozenset[str]:
    """Return the accessors of the tokens that authenticate a datacenter's servers. Before level 9
    tokens were not bound to a name, so any unbound token created by `coordctl datacenter`
    counts."""
    if groups.is_colocated(rows, name):
        return frozenset((GROUP,))
    if (bound := rows.datacenter_tokens.get(name)) is not None:
        return frozenset((bound.accessor,))
    accessors = set()
    for policy in map(str, rows.policies.column("name", "WHERE name GLOB ?", (f"{_POLICY}????????",))):
        first = policy.removeprefix(_POLICY)
        for token in rows.tokens.select("WHERE accessor >= ? AND accessor < ?", (first, prefix_end(first))):
            if policy in from_json(token.policies):
                accessors.add(token.accessor)
    return frozenset(accessors.difference(map(str, rows.datacenter_tokens.column("accessor", ""))))


def may_mirror(rows: Rows, name: str, prefix: str) -> bool:
    """Return whether a datacenter's servers may read all keys with a prefix. Always True for
    datacenters that joined before feature level 9, whose token is unknown."""
    bound = rows.datacenter_tokens.get(name) if rows.acl_enabled else None
    if bound is None:
        return True
    return Authorizers(rows).of_accessor(bound.accessor).allows_prefix("key", prefix, "read")


def renew_permissions(rows: Rows, command: RenewDatacenter) -> Permissions:
    """Return the permissions to update a datacenter's server addresses. Its own servers have them,
    because they can still reach this cluster after all their addresses have changed."""
    if groups.is_colocated(rows, command.name):
        return INTERNAL(rows, command)
    return (as_datacenter(rows, command.name),)


@contextmanager
def keeping_tokens(rows: Rows) -> Iterator[None]:
    """Preserve the tokens and policies of joined datacenters across a restore, since the archive
    lacks them."""
    tables: tuple[Table[Any], ...] = (rows.policies, rows.policy_details, rows.tokens, rows.token_details)
    kept = []
    for bound in rows.datacenter_tokens.select("ORDER BY name"):
        policy = _policy_of(bound.accessor)
        kept.append(
            [table.get(key) for table, key in zip(tables, (policy, policy, *2 * [bound.accessor]), strict=True)]
        )
    yield
    for saved in kept:
        token = saved[2]
        if token is not None and not rows.tokens.select(
            "WHERE secret_sha256 = ? AND accessor <> ?", (token.secret_sha256, token.accessor)
        ):
            for table, row in zip(tables, saved, strict=True):
                if row is not None:
                    table.put(row)


def _hashed(secret: bytes) -> str:
    return sha256(secret).hexdigest()


def _check_servers(servers: tuple[ServerElsewhere, ...]) -> None:
    if not 1 <= len(servers) <= MAX_SERVERS:
        raise Refused(Invalid.DATACENTER_SERVER_COUNT, MAX_SERVERS)
    for server in servers:
        check_name("address of a server", server.address, length=_TEXT_LENGTH)
        if len(server.public_key) != _KEY_LENGTH or not server.public_key.isascii():
            raise Refused(Invalid.PUBLIC_KEY_LENGTH, _KEY_LENGTH)
