"""Groups, and where keys live (`messages/groups.py`).

Both clusters know a group's secret, which a leader has drawn. With it they copy the keys that move
from each other, and do nothing else. A prefix has one home in each cluster's state. The old home
lets go first, in its log. The new one is in charge once it has applied the last part (`mirror.py`).
"""

from hashlib import sha256

from coordd.access.authorizer import Authorizer
from coordd.errors import ConflictError, InvalidError
from coordd.messages.command import Command, Done
from coordd.messages.datacenter import ServerElsewhere
from coordd.messages.groups import (
    AddGroup,
    BelongTo,
    EndMove,
    GroupInfo,
    Groups,
    Home,
    ListGroups,
    MoveKeys,
    RemoveGroup,
)
from coordd.messages.keyspace import prefix_end
from coordd.messages.mirror import YieldKeys
from coordd.messages.query import KvList, Query
from coordd.state.access.permissions import OPERATOR_WRITE, Permission, Permissions
from coordd.state.datacenters.mirror_rules import overlapping
from coordd.state.keys.mvcc import position as history_position
from coordd.state.keys.ranges import keys_within
from coordd.state.limits import Refused, check_name, check_text
from coordd.state.rows import Rows, from_json, to_json
from coordd.state.schema import DatacenterRow, GroupRow, HomeRow
from coordd.state.topics import KV, fold
from coordd.types import Member

MAX_GROUPS = 8
MAX_HOMES = 64
"""Each command and query is compared with all of them."""
PORTS_APART = 10
_HIGHEST_PORT = 65_530
"""The group's other ports are close to its client port."""
_SECRET_LENGTHS = range(16, 257)


def address_of(address: str, number: int) -> str:
    """Return where a group's server listens, if that of the first cluster does at `address`."""
    host, _, port = address.rpartition(":")
    return f"{host}:{int(port) + PORTS_APART * number}"


def require_here(rows: Rows, item: Command | Query) -> None:
    """Raises: Refused with `moved` if the request is for keys that live elsewhere."""
    if not rows.homes.count:
        return
    try:
        cluster = rows.places.of(item)
    except (ConflictError, InvalidError) as error:
        in_pages = isinstance(item, KvList) and item.after is not None  # clients put such a list together
        raise Refused("moved" if in_pages else error.code, error.text) from error
    if cluster:
        raise Refused("moved", f"these keys live in {cluster[:64]!a}, which clients of this version find by themselves")


def check_cluster_name(what: str, text: str) -> None:
    """Raises: Refused if `cluster_name` in the servers' files could not have this value."""
    check_name(what, text, strict=True, length=63)
    if "." in text or "_" in text or text != text.strip("-"):
        raise Refused("invalid", f"{what} {text!a} may hold only letters, digits, and hyphens between them")


def add(rows: Rows, command: AddGroup) -> Done:
    name = command.name
    check_cluster_name("name of a group", name)
    check_cluster_name("name of this cluster", command.known_as)
    if command.leader:
        check_name("leader", command.leader, strict=True)
    check_text("secret", command.secret, _SECRET_LENGTHS.stop - 1)
    if len(command.secret) not in _SECRET_LENGTHS:
        raise Refused("invalid", f"a group's secret has at least {_SECRET_LENGTHS.start} characters")
    if rows.groups.get(name) is not None:
        return Done(rows.index, ok=False)
    if (parent := rows.homes.get("")) is not None:
        raise Refused("conflict", f"this is a group itself: add it to {parent.cluster[:64]!a}")
    if fold(name) == fold(command.known_as) or any(
        fold(str(one)) == fold(name) for one in rows.datacenters.column("name", "")
    ):
        raise Refused("conflict", f"another cluster is named {name} already")
    taken = {row.number for row in rows.groups.select("ORDER BY name")}
    if len(taken) >= MAX_GROUPS:
        raise Refused("busy", f"at most {MAX_GROUPS} groups can be beside a cluster")
    known = rows.configuration
    number = _free_number(known.members if known is not None else (), taken)
    servers = tuple(_beside(member, number) for member in known.members if member.voter) if known is not None else ()
    if not servers:
        raise Refused("conflict", "this cluster has no servers yet")
    if high := next((one.address for one in servers if int(one.address.rpartition(":")[2]) > _HIGHEST_PORT), ""):
        raise Refused("conflict", f"the group would be at {high[:64]}, and there is no such port")
    rows.groups.put(GroupRow(name, number, command.secret, command.leader, command.known_as, rows.index))
    # Its id is learned when it is reached.
    rows.datacenters.put(
        DatacenterRow(name, "", to_json(servers), command.known_as, command.secret, rows.index, rows.index)
    )
    _changed(rows)
    return Done(rows.index)


def _free_number(members: tuple[Member, ...], taken: set[int]) -> int:
    """Return the lowest number whose addresses belong to no other server: several may be on one
    host, with ports close to each other. Raises: Refused."""
    own = [address for one in members for address in (one.raft_address, one.client_address)]
    used = {address_of(one, number) for one in own for number in (0, *taken)}
    for number in range(1, MAX_GROUPS + 1):
        if number not in taken and used.isdisjoint(address_of(one, number) for one in own):
            return number
    raise Refused("conflict", "the ports of servers on one host are too close to each other for another group")


def _beside(member: Member, number: int) -> ServerElsewhere:
    return ServerElsewhere(address_of(member.client_address, number), member.public_key)


def remove(rows: Rows, command: RemoveGroup) -> Done:
    if rows.groups.get(command.name) is None:
        return Done(rows.index, ok=False)
    homes = rows.homes.select("WHERE cluster = ? ORDER BY prefix", (command.name,))
    if homes and not command.lost:
        raise Refused("conflict", f"the keys below {homes[0].prefix[:64]!a} live there: move them first")
    if copies := rows.copies.column("prefix", "WHERE peer = ? ORDER BY prefix", (command.name,)):
        raise Refused("conflict", f"the keys below {str(copies[0])[:64]!a} are still on their way from there")
    for home in homes:
        rows.homes.put(home._replace(cluster="", stage=2, epoch=home.epoch + 1))
        rows.touch(KV, home.prefix)
    rows.groups.delete(command.name)
    rows.datacenters.delete(command.name)
    if not rows.groups.count:  # what is left are prefixes that have come back
        for prefix in rows.homes.column("prefix", "ORDER BY prefix"):
            rows.homes.delete(prefix)
    _changed(rows)
    return Done(rows.index)


def removes(rows: Rows, command: RemoveGroup) -> Permissions:
    found = rows.homes.column("prefix", "WHERE cluster = ? ORDER BY prefix", (command.name,)) if command.lost else ()
    return (*OPERATOR_WRITE(rows, command), *(Permission("key", str(one), "write", prefix=True) for one in found))


def belong(rows: Rows, command: BelongTo) -> Done:
    """Keep what this group needs to know about the first cluster."""
    check_name("name of the first cluster", command.name, strict=True, length=63)
    if rows.groups.count or (rows.homes.get("") or HomeRow("", command.name, 2, 0, 0)).cluster != command.name:
        raise Refused("conflict", "this cluster belongs to another one, or has groups itself")
    old = rows.datacenters.get(command.name)
    created = old.create_index if old is not None else rows.index
    servers = to_json(command.servers)
    new = DatacenterRow(command.name, command.cluster_id, servers, command.known_as, command.token, created, rows.index)
    if old is not None and old._replace(modify_index=rows.index) == new:
        return Done(rows.index, ok=False)
    rows.datacenters.put(new)
    if rows.homes.get("") is None:
        rows.homes.put(HomeRow("", command.name, 2, 0, rows.index))
    _changed(rows)
    return Done(rows.index)


def move(rows: Rows, command: MoveKeys) -> Done:
    """Let go of a prefix. What was written until now is copied by the other cluster."""
    prefix, to = command.prefix, command.to
    check_text("prefix", prefix, rows.limits.key_bytes)
    if not prefix:
        raise Refused("invalid", "a group gets keys with a prefix, not all keys")
    parent = rows.homes.get("")
    if rows.groups.get(to) is None and (parent is None or parent.cluster != to):
        raise Refused("not-found", f"there is no group {to[:64]!a}")
    there = rows.datacenters.need(to)
    if not there.cluster_id:
        raise Refused("conflict", f"{to} was not reached yet: try again")
    home = rows.homes.get(prefix)
    if home is not None and home.cluster == to:
        return Done(rows.index, ok=False)
    if home is not None and home.cluster:
        raise Refused("conflict", f"the keys live in {home.cluster}: move them from there")
    if parent is not None and home is None:
        raise Refused("conflict", f"the keys live in {parent.cluster}")
    if other := overlapping(prefix, (str(one) for one in rows.homes.column("prefix", "WHERE prefix <> ''"))):
        raise Refused("conflict", f"{other[:64]!a} overlaps, and was moved already")
    where, bounds, _ = keys_within(rows, prefix, prefix_end(prefix), rows.kv)
    if held := rows.kv.column("key", f"WHERE {where} AND session <> '' LIMIT 1", bounds):
        raise Refused("conflict", f"{str(held[0])[:64]!a} belongs to a session or lease, which can't move")
    if home is None and rows.homes.count >= MAX_HOMES:
        raise Refused("busy", f"at most {MAX_HOMES} prefixes can move")
    for copy in rows.copies.select("ORDER BY prefix"):
        if not (copy.prefix.startswith(prefix) or prefix.startswith(copy.prefix)):
            continue
        if are_together(rows, copy.peer):
            raise Refused("conflict", f"{copy.peer[:64]} has not let go of the keys yet: try again")
        text = f"the keys below {copy.prefix[:64]!a} have to do with datacenter {copy.peer[:64]}: unfollow them first"
        raise Refused("conflict", text)
    history_position(rows)  # without a history nobody could copy what is left
    rows.homes.put(HomeRow(prefix, to, 0, 1 + (home.epoch if home is not None else 0), rows.index))
    rows.touch(KV, prefix)  # so whoever waits to copy the next change gets the last part
    _changed(rows)
    return Done(rows.index)


def end_move(rows: Rows, command: EndMove) -> Done:
    copy = rows.copies.get(command.prefix)
    if copy is None or not copy.in_charge or not are_together(rows, copy.peer):
        return Done(rows.index, ok=False)
    rows.copies.delete(command.prefix)
    rows.forget_places()
    rows.touch("copies")
    return Done(rows.index)


def are_together(rows: Rows, cluster: str) -> bool:
    """Return whether this cluster is a group of the other one, or the other way round."""
    parent = rows.homes.get("") if rows.homes.count else None
    return rows.groups.get(cluster) is not None or (parent is not None and parent.cluster == cluster)


def epoch_of(rows: Rows, prefix: str) -> tuple[int, str] | None:
    """Return since which epoch which cluster is in charge of a prefix, or will be, or None if it
    never moved. Raises: Refused if the keys live elsewhere already."""
    home = rows.homes.get(prefix) if rows.homes.count else None
    if home is not None and home.cluster and not home.stage:
        return home.epoch, rows.datacenters.need(home.cluster).cluster_id
    require_here(rows, KvList(prefix))
    return (home.epoch, rows.cluster_id()) if home is not None else None


def known_epoch(rows: Rows, prefix: str, source: str) -> int:
    """Return the epoch below which no answer of `source` counts. Raises: Refused if the keys live
    here, or while the other cluster still copies what was here. A datacenter that is not on the
    same servers can only be followed for keys that live here."""
    if not are_together(rows, source):
        require_here(rows, KvList(prefix))
        return 0
    if not _live_remote(rows, prefix):
        raise Refused("conflict", f"the keys below {prefix[:64]!a} live here")
    home = rows.homes.get(prefix)
    if home is not None and home.cluster and not home.stage:
        raise Refused("conflict", f"the keys are still on their way to {home.cluster[:64]}")
    return home.epoch if home is not None else 0


def _live_remote(rows: Rows, prefix: str) -> bool:
    """Return whether all keys with a prefix live in another cluster. Raises: Refused if only some do."""
    try:
        require_here(rows, KvList(prefix))
    except Refused as refused:
        if refused.code != "moved":
            raise
        return True
    return False


def has_taken(home: HomeRow, told: YieldKeys, cluster_id: str) -> bool:
    """Return whether a cluster says that it is in charge of what was handed over to it, and not at
    an earlier time. What is no prefix was never handed over."""
    return bool(home.prefix) and home.cluster == told.to and told.holder == cluster_id and told.epoch >= home.epoch


def note_taken(rows: Rows, told: YieldKeys) -> bool:
    """Note that another cluster is in charge of keys that were handed over to it. Returns False if
    it is not."""
    home = rows.homes.get(told.prefix)
    if home is None or not has_taken(home, told, rows.datacenters.need(told.to).cluster_id):
        return False
    if not home.stage:
        rows.homes.put(home._replace(stage=1))
        _changed(rows)
    return True


def note_emptied(rows: Rows, prefix: str) -> None:
    home = rows.homes.get(prefix)
    if home is not None and home.stage != 2:
        rows.homes.put(home._replace(stage=2))
        _changed(rows)


def arrived(rows: Rows, prefix: str, epoch: int) -> None:
    rows.homes.put(HomeRow(prefix, "", 2, epoch, rows.index))
    _changed(rows)


def _changed(rows: Rows) -> None:
    rows.forget_places()
    rows.touch("groups")
    rows.touch("datacenters")


def listed(rows: Rows, query: ListGroups, authorizer: Authorizer, accessor: str) -> Groups:
    """Return the groups and homes. Who is no operator is told neither the wanted leaders nor the
    prefixes that have come back: no program needs them to find its keys."""
    is_operator = authorizer.allows("operator", "", "read")
    groups = []
    for row in rows.groups.select("ORDER BY name"):
        there = rows.datacenters.need(row.name)
        servers = tuple(ServerElsewhere(*one) for one in from_json(there.servers))
        leader = row.leader if is_operator else ""
        groups.append(GroupInfo(row.name, row.number, there.cluster_id, servers, leader, row.create_index))
    has_come_back = "" if is_operator or rows.homes.get("") is not None else "WHERE cluster <> '' "
    homes = rows.homes.select(f"{has_come_back}ORDER BY prefix")
    return Groups(tuple(groups), tuple(Home(row.prefix, row.cluster, row.stage) for row in homes))


def is_secret(rows: Rows, hashed: str) -> bool:
    return any(sha256(str(one).encode()).hexdigest() == hashed for one in rows.groups.column("secret", ""))
