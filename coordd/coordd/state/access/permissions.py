"""The permissions that requests need (`commands.py`, `queries.py`). A token must have all of them.

Some depend on what is registered under an id. So they must be computed from the applied state, just
before the command is proposed.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias

import msgspec

from coordd.access.authorizer import EVERYTHING, Access, Authorizer, Span
from coordd.access.builtin import GROUP
from coordd.errors import DeniedError
from coordd.messages import acl, acl_query, archive, client, command, keyspace, lock, prepared_query, query
from coordd.messages.command import Command
from coordd.messages.datacenter import DatacentersRequest, Elsewhere
from coordd.messages.summary import MEMBER_CHANGES
from coordd.messages.timeline import ListTimeline
from coordd.state.keys import etcd_operations
from coordd.state.locks import holders as lock_holders
from coordd.state.locks.claims import LOCK_KEY
from coordd.state.rows import Rows
from coordd.state.services import prepared_queries
from coordd.state.services.catalog import as_registered, changes_node, renamed_by, spelled
from coordd.state.topics import KV_PREFIX, topic_of_range


class Permission(NamedTuple):
    resource: str
    name: str
    access: Access
    prefix: bool = False
    """Whether the permission is for everything that begins with the name."""
    node: str = ""
    """Write access to this node is sufficient too."""
    within: Span = EVERYTHING
    """With `prefix`: only keys in this range count."""

    def require(self, authorizer: Authorizer) -> None:
        """Raises: DeniedError if the token lacks the permission."""
        if not self.granted(authorizer):
            authorizer.require(self.resource, self.name, self.access, prefix=self.prefix)

    def granted(self, authorizer: Authorizer) -> bool:
        if self.node and authorizer.allows("node", self.node, "write"):
            return True
        if self.prefix:
            return authorizer.allows_prefix(self.resource, self.name, self.access, self.within)
        return authorizer.allows(self.resource, self.name, self.access)


class _Found(Permission):
    """A permission for a thing that the state names, and not the caller. Who may not read it gets
    an error about `told`, which is what he has named."""

    told: tuple[str, str]

    def require(self, authorizer: Authorizer) -> None:
        if not self.granted(authorizer):
            authorizer.require(self.resource, self.name, self.access, told=self.told)


class Moving(Permission):
    """A permission that it takes to move keys. So a cluster on the same servers has it too."""

    def granted(self, authorizer: Authorizer) -> bool:
        return authorizer.accessor == GROUP or super().granted(authorizer)


def _found(permission: Permission, resource: str, name: str) -> Permission:
    found = _Found(*permission)
    found.told = resource, name
    return found


Permissions: TypeAlias = tuple[Permission, ...]
Needs: TypeAlias = Callable[[Rows, Any], Permissions]
"""Returns all permissions that a token needs for a request."""


def nothing(rows: Rows, item: object) -> Permissions:
    return ()


@dataclass(frozen=True)
class Always:
    permission: Permission

    def __call__(self, rows: Rows, item: object) -> Permissions:
        return (self.permission,)


def _always(*permission: Any) -> Always:
    return Always(Permission(*permission))


INTERNAL = _always("internal", "", "write")
"""For commands that only a leader proposes. No token has this permission."""
SOME_READ = _always("anything", "", "read")
SOME_WRITE = _always("anything", "", "write")
"""For requests that take room in the state or the log. A token that may write nothing has no use
for them."""
REGISTER = Always(Moving("anything", "", "write"))
ACL_READ = _always("acl", "", "read")
ACL_WRITE = _always("acl", "", "write")
"""Who can create tokens can give himself every right. This is what a management token is."""
OPERATOR_READ = _always("operator", "", "read")
OPERATOR_WRITE = _always("operator", "", "write")


def _to(access: Access, resource: str, field: str, *, prefix: bool = False) -> Needs:
    """Return the needs of requests that concern what one of their fields names, or begins with."""
    return lambda rows, item: (Permission(resource, getattr(item, field), access, prefix),)


key_read, key_write = _to("read", "key", "key"), _to("write", "key", "key")
tree_read = _to("read", "key", "prefix", prefix=True)
tree_write = _to("write", "key", "prefix", prefix=True)
event_write = _to("write", "event", "name")
lock_write = _to("write", "lock", "name")
session_create = _to("write", "session", "node")
own_node_write = _to("write", "node", "node")


def token_delete(rows: Rows, item: command.AclDeleteToken) -> Permissions:
    """Return what it takes to delete a token. One made by a login may delete itself, to log out."""
    details = rows.token_details.get(item.accessor)
    if details is not None and rows.auth_methods.get(details.method) is not None:
        return (Permission("token", item.accessor, "write"),)
    return ACL_WRITE(rows, item)


def key_operation(rows: Rows, item: keyspace.KvChange | keyspace.KvRead) -> Permissions:
    """Return what both branches of a transaction need, and read access for previous values. Only
    the creator of a lease may attach keys to it: others could fill it, or hold locks in its name.
    """
    needed = set[Permission]()
    for one in keyspace.parts(item.operation):
        if type(one) is keyspace.Put:
            needed.add(Permission("key", one.key, "write"))
            if one.lease:
                needed.update(_owned(rows, one.lease))
            if one.previous:
                needed.add(Permission("key", one.key, "read"))
            continue
        if type(one) is keyspace.DeleteRange:
            needed.add(_of_range(rows, one.key, one.end, "write"))
            if not one.previous:
                continue
        needed.add(_of_range(rows, one.key, one.end, "read"))
    return tuple(sorted(needed))


def key_change(rows: Rows, item: keyspace.KvChange) -> Permissions:
    """Return what the operation needs. An operation that changes nothing needs some write access,
    because it takes room in the log."""
    only_reads = etcd_operations.only_reads(item.operation)
    return (*key_operation(rows, item), *(SOME_WRITE(rows, item) if only_reads else ()))


def range_read(rows: Rows, item: keyspace.ListKvEvents) -> Permissions:
    return (_of_range(rows, item.key, item.end, "read"),)


def timeline_read(rows: Rows, item: ListTimeline) -> Permissions:
    return (Permission("key", item.key, "read", prefix=True),) if item.key is not None else ()


def _of_range(rows: Rows, key: str, end: str | None, access: Access) -> Permission:
    kind, name = topic_of_range(key, end)
    if kind != KV_PREFIX:
        return Permission("key", name, access)
    in_order = rows.feature_level >= 7 or (key + (end or "")).isascii()  # below level 7 the range is one of texts
    return Permission("key", name, access, prefix=True, within=(key, end or "") if in_order else EVERYTHING)


def set_history(rows: Rows, item: keyspace.SetHistory) -> Permissions:
    return SOME_WRITE(rows, item) if item.first_use else OPERATOR_WRITE(rows, item)


def register(rows: Rows, item: command.Register) -> Permissions:
    """Return write access to the node if its record changes, to each service by its new and its old
    name, and to what each check belongs to. A proxy needs write access to its destination too,
    whose clients are led to the proxy."""
    of_node = Permission("node", item.node, "write")  # a denial with the stored spelling would reveal the node
    item = as_registered(rows, item)
    needed: set[Permission] = set()
    if changes_node(rows, item):
        needed.add(of_node)
    # If the node is removed before this command is applied, the command takes the id although it
    # skips the update.
    renaming = msgspec.structs.replace(item, skip_node_update=False)
    needed.update(_found(Permission("node", old, "write"), "node", item.node_id) for old in renamed_by(rows, renaming))
    names = {}
    for service in item.services:
        names[service.id] = service.name
        needed.add(Permission("service", service.name, "write"))
        needed.update(_service(rows, item.node, service.id))
    needed.update(Permission("service", one.mesh_for, "write") for one in item.service_details if one.mesh_for)
    for check in item.checks:
        needed.update(_check(rows, item.node, check.id))
        if check.service_id in names:
            continue
        needed.update(_service(rows, item.node, check.service_id) or (of_node,))
    for check_id in item.removed_checks:
        needed.update(deregister(rows, command.Deregister(item.node, check_id=check_id)))
    return tuple(sorted(needed)) or (of_node,)


def nodes_write(rows: Rows, item: command.UpdateCoordinates) -> Permissions:
    nodes = sorted({node for node, _ in item.coordinates})
    return tuple(Permission("node", node, "write") for node in nodes) or SOME_WRITE(rows, item)


def deregister(rows: Rows, item: command.Deregister) -> Permissions:
    """Return write access to what is removed. Write access to its node is sufficient too."""
    absent = Permission("node", item.node, "write")
    item = as_registered(rows, item)
    if item.service_id:
        owner = _service(rows, item.node, item.service_id)
    elif item.check_id:
        owner = _check(rows, item.node, item.check_id)
    else:
        owner = ()
    return tuple(_found(one._replace(node=item.node), "node", absent.name) for one in owner) or (absent,)


def _service(rows: Rows, node: str, service_id: str) -> Permissions:
    """Return write access to the service registered under this id, or () if there is none."""
    row = rows.services.get(node, service_id)
    return (_found(Permission("service", row.name, "write"), "service", service_id),) if row is not None else ()


def _check(rows: Rows, node: str, check_id: str) -> Permissions:
    """Return write access to what the registered check belongs to, or () if there is no such check."""
    row = rows.checks.get(node, check_id)
    if row is None:
        return ()
    owner = _service(rows, node, row.service_id)
    return tuple(_found(one, "service", check_id) for one in owner) or (Permission("node", node, "write"),)


def session_destroy(rows: Rows, item: command.DestroySession) -> Permissions:
    """Return what it takes to end a session. One on a node follows Consul's rule. Others, such as
    that of a lock, belong to the token that created them."""
    session = rows.sessions.get(item.id)
    if session is None:
        return ()
    if rows.session_owners.get(item.id) is not None:
        return _owned(rows, item.id)
    return (*_owned(rows, item.id), _found(Permission("session", session.node, "write"), "session", item.id))


def _owned(rows: Rows, session: str) -> Permissions:
    """Return what it takes to use a session without a node. One from a time without access control
    needs write access to everything that it holds, as a lease in etcd does."""
    if (owner := rows.session_owners.get(session)) is not None:
        return (Permission("token", owner.accessor, "write"),)
    row = rows.sessions.get(session) if session and rows.acl_enabled else None
    if row is None or row.node:
        return ()
    keys = set(rows.kv.column("key", "WHERE session <> '' AND session = ?", (session,)))
    locks = {one.name for one in lock_holders.of_session(rows, session)}
    locks |= set(map(str, rows.lock_waiters.column("name", "WHERE session = ?", (session,))))
    held = [("lock", name) for name in locks]
    held += [("key", str(key)) for key in keys - {name + LOCK_KEY for name in locks}]
    return tuple(_found(Permission(kind, name, "write"), "session", session) for kind, name in sorted(held))


def lock_in_session(rows: Rows, item: command.LockAcquire | command.LockCancel) -> Permissions:
    """Return write access to the lock, and what it takes to use the session. Nobody may take, give
    up or wait for a lock in the name of another token's session."""
    return (Permission("lock", item.name, "write"), *_owned(rows, item.session))


def locks_in_session(rows: Rows, item: lock.AcquireLocks | lock.ReleaseLocks) -> Permissions:
    names = item.names if isinstance(item, lock.ReleaseLocks) else [one.name for one in item.locks]
    needed = tuple(Permission("lock", name, "write") for name in names) or SOME_WRITE(rows, item)
    return needed + _owned(rows, item.session)


def transaction(rows: Rows, item: command.Transaction, of_change: Needs) -> Permissions:
    """Return everything that the steps need. What they return is filtered as lists are."""
    needed = {needed for step in _judged(item.steps) for needed in of_step(rows, step, of_change)}
    if not needed or all(step.change is None for step in item.steps):
        needed.update(SOME_WRITE(rows, item))  # it changes nothing, and yet takes room in the log
    return tuple(sorted(needed))


def of_step(rows: Rows, step: command.Step, of_change: Needs) -> Permissions:
    return _expect(rows, step.expect) + (of_change(rows, step.change) if step.change is not None else ())


def _judged(steps: Iterable[command.Step]) -> Iterator[command.Step]:
    """Yield the steps of a transaction in the form in which their permissions are computed.

    If an earlier step registers the service of a check, the step with the check gets that service
    too. Otherwise the check would count as one of the node. If a step in between removes the
    service, the check is refused when it is applied.

    A condition is left out if a change reveals as much and is judged itself: one on a service or
    check that the transaction changes, and one that demands what something is registered for.
    """
    steps = tuple(steps)
    changed = {thing for step in steps for thing in _things(step.change)}
    registered_for = {thing for step in steps for thing in _owners(step.change)}
    services: dict[tuple[str, str], command.ServiceDefinition] = {}
    for step in steps:
        change, expect = step.change, step.expect
        if expect is not None and expect.thing != "key":
            thing = expect.thing, expect.name, expect.id
            if thing in changed or (expect.exists and expect.index is None and thing in registered_for):
                step = msgspec.structs.replace(step, expect=None)
        if isinstance(change, command.Register):
            owners = {check.service_id for check in change.checks} - {one.id for one in change.services}
            earlier = [services[change.node, one] for one in sorted(owners) if (change.node, one) in services]
            services.update({(change.node, one.id): one for one in change.services})
            if earlier:
                step = msgspec.structs.replace(
                    step, change=msgspec.structs.replace(change, services=(*change.services, *earlier))
                )
        yield step


def _things(change: Command | None) -> Iterator[tuple[str, str, str]]:
    """Yield the services and checks that a step changes: kind, node and id."""
    if isinstance(change, command.Register):
        yield from (("service", change.node, one.id) for one in change.services)
        yield from (("check", change.node, one.id) for one in change.checks)
    elif isinstance(change, command.Deregister) and (change.service_id or change.check_id):
        yield "service" if change.service_id else "check", change.node, change.service_id or change.check_id


def _owners(change: Command | None) -> Iterator[tuple[str, str, str]]:
    """Yield the nodes and services that must exist for a registration, in the same form."""
    if isinstance(change, command.Register):
        yield "node", change.node, ""
        yield from (("service", change.node, one.service_id) for one in change.checks if one.service_id)


def required_to_read(rows: Rows, step: command.Step) -> Permissions:
    """Return what a step needs in a transaction that changes nothing. There, a service that the
    token may not see counts as missing."""
    return tuple(one for one in _expect(rows, step.expect) if not isinstance(one, _Found))


def refused_steps(
    steps: tuple[command.Step, ...], authorizer: Authorizer, needed: Callable[[command.Step], Permissions]
) -> tuple[query.StepError, ...]:
    """Return the steps of a transaction that the authorizer denies, with the first reason of each."""
    refused = []
    for number, step in enumerate(_judged(steps)):
        try:
            for one in needed(step):
                one.require(authorizer)
        except DeniedError as error:
            refused.append(query.StepError(number, "denied", error.text))
    return tuple(refused)


def _expect(rows: Rows, expect: command.Expect | None) -> Permissions:
    """Return what a condition needs. Whether it holds reveals something about the thing."""
    if expect is None:
        return ()
    if expect.thing == "key":
        return (Permission("key", expect.name, "read"),)
    named = Permission("node", expect.name, "read")  # a denial with the stored spelling would reveal the node
    if not expect.id:
        return (named,)
    node = spelled(rows, expect.name) if rows.feature_level >= 3 else expect.name
    if expect.thing == "node":
        row = rows.nodes.get(node)
        if row is None or row.node_id != expect.id:  # the id may be another node's, which a denial would name
            return (Permission("node", "", "read", prefix=True),)
    owner = _service if expect.thing == "service" else _check
    owners = owner(rows, node, expect.id)
    found = (_found(one._replace(access="read"), "service", expect.id) for one in owners)
    return (named, *found)


def prepared_query_put(rows: Rows, item: prepared_query.PutPreparedQuery) -> Permissions:
    given = item.query
    ruled = (Permission("query", given.name, "write"),) if given.name or given.template else SOME_WRITE(rows, item)
    needed = ruled + prepared_query_delete(rows, prepared_query.DeletePreparedQuery(item.id))
    if rows.feature_level < 11 and prepared_queries.extends_failover(rows, item):  # later the state refuses it
        return needed + ACL_WRITE(rows, item)
    return needed


def prepared_query_delete(rows: Rows, item: prepared_query.DeletePreparedQuery) -> Permissions:
    """Return what it takes to change or delete a prepared query. One without a name needs no
    permission, because only those who were told its id know it."""
    old = rows.prepared_queries.get(item.id)
    if old is None:
        return SOME_WRITE(rows, item)
    return (_found(Permission("query", old.name, "write"), "query", item.id),) if prepared_queries.is_ruled(old) else ()


def configure(rows: Rows, item: acl.AclConfigure) -> Permissions:
    """Return what it takes to change the settings of ACLs. While ACLs are off anybody may enable
    them, as anybody may bootstrap."""
    return ACL_WRITE(rows, item) if rows.acl_enabled else ()


OF_REQUESTS: dict[type, Needs] = {
    client.AgentBeat: own_node_write,
    **dict.fromkeys((client.InfoRequest, client.LogRequest, client.HealthRequest), OPERATOR_READ),
    **dict.fromkeys(MEMBER_CHANGES, OPERATOR_WRITE),
    **dict.fromkeys((archive.SaveRequest, archive.FollowLog), ACL_WRITE),  # they hold every secret's hash
    # These are judged by the command, query or session that they name; a login by its method.
    **dict.fromkeys((client.Write, client.Read, client.Subscribe, client.RenewSession, acl_query.Login), nothing),
    **dict.fromkeys((client.ServersRequest, client.Keepalive, client.Credit, client.Unsubscribe), nothing),
    DatacentersRequest: nothing,
    Elsewhere: nothing,  # the other datacenter judges the token, which is unknown here
}
"""What each other kind of request to a server needs."""
