"""Move a key prefix between two Raft groups on the same servers.

    source: SetHistory                      so that its keys can be mirrored
    target: FollowKeys(prefix, source)      mirrors the keys while clients still use the source
    source: MoveKeys(prefix, target)        gives up ownership; the target catches up and takes over
    source: deletes its old keys when the target requests it

`Clusters.move` resumes from wherever an earlier move stopped, so it can be rerun after any
interruption.
"""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from coordd.backoff import RetryPolicy
from coordd.client import Client, request_types
from coordd.client.request_types import ClientRequest
from coordd.errors import (
    ConflictError,
    MovedError,
    NoPathError,
    NotFoundError,
    RequestError,
    TimedOutError,
)
from coordd.messages.client import Info, ServerInfo, Servers, ServersRequest
from coordd.messages.command import Command, Done
from coordd.messages.datacenter import Datacenters, DatacentersRequest
from coordd.messages.groups import GroupInfo, Groups, ListGroups, MoveKeys, PrefixOwner
from coordd.messages.keyspace import SetHistory
from coordd.messages.mirror import FollowKeys, ListCopies, MirrorInfo, Mirrors, UnfollowKeys
from coordd.messages.query import Query
from coordd.messages.refusals import Conflict, Refused
from coordd.processes.advice import shell_command
from coordd.types import ServerId, server_name
from coordd_cli.core.connect import SERVER_TIMEOUT_S
from coordd_cli.keys.versions.cluster import known_prefixes

if TYPE_CHECKING:
    from coordd_cli.core.call import Call


STALL_TIMEOUT_S = 60.0
"""How long to wait without progress before timing out."""
_DELETION_S = 600.0
"""The timeout while old keys are deleted, since their number is unknown."""
_ANSWER_S = 5.0
_PAUSE_S = 0.2
_SILENCE_S = 3.0
"""How long to wait before reporting what the command is waiting for."""


def wait(call: Call, missing: Callable[[], str], stall_timeout_s: float | None = None) -> None:
    """Wait until `missing` returns "". Raises: TimedOutError if its result stays the same for too
    long."""
    stall_timeout_s = STALL_TIMEOUT_S if stall_timeout_s is None else stall_timeout_s
    progress_at = reported_at = time.monotonic()
    last = reported = error_note = ""
    retry = RetryPolicy(NoPathError)  # all commands here are idempotent
    while True:
        try:
            status, error_note = missing(), ""
        except RequestError as error:
            if not retry.retries(error):
                raise
            status, error_note = last, f" ({error})"
        if not status and not error_note:
            return
        now = time.monotonic()
        if status != last:
            last, progress_at = status, now
        if now - progress_at > stall_timeout_s:
            raise TimedOutError(
                f"timed out after {stall_timeout_s:.0f} s without progress: {last}{error_note}. "
                "Run the same command again to resume"
            )
        if now - reported_at > _SILENCE_S and last + error_note != reported:
            reported, reported_at = last + error_note, now
            call.render.note(f"waiting: {reported}")
        time.sleep(_PAUSE_S)


class Side:
    """The root cluster, or one of its groups, reached through the root cluster's servers."""

    def __init__(self, call: Call, name: str, *, first: bool) -> None:
        self.name = name
        self._call = call
        self._first = first

    def ask[T](self, ask: ClientRequest[T]) -> T:
        if self._call.settings.datacenter and not self._first:
            return self._ask_directly(ask)
        return self._call.link.client.ask(ask if self._first else request_types.forward_to_datacenter(self.name, ask))

    def _ask_directly[T](self, ask: ClientRequest[T]) -> T:
        """Connect to the servers of a remote datacenter's group, because a request is forwarded only once."""
        groups = self._call.link.read(ListGroups(), Groups).groups
        servers = [
            (row.address, row.public_key) for group in groups if group.name == self.name for row in group.servers
        ]
        if not servers:
            raise NotFoundError(f"there is no group {self.name}")
        with Client(servers, timeout=self._call.settings.timeout_s, **self._call.resolved.token_arguments()) as direct:
            return direct.ask(ask)

    def read[T](self, query: Query, kind: type[T]) -> T:
        return request_types.expect(self._retrying(request_types.read(query, timeout=_ANSWER_S)).value, kind)

    def write(self, command: Command) -> Done:
        ask = request_types.write(command, numbered=False, timeout=_ANSWER_S)
        return request_types.expect(self._retrying(ask), Done)

    def servers(self, timeout: float = _ANSWER_S) -> Servers:
        """Return the servers. The request is not retried, so this may raise NoPathError."""
        return request_types.expect(self.ask(request_types.request(ServersRequest(), timeout)), Servers)

    def copies(self) -> tuple[MirrorInfo, ...]:
        """Return all prefixes that this cluster mirrors. Like `servers`, this does not retry."""
        result = self.ask(request_types.read(ListCopies(), timeout=_ANSWER_S)).value
        return request_types.expect(result, Mirrors).copies

    def home(self, prefix: str) -> PrefixOwner:
        owners = self.read(ListGroups(), Groups).homes
        return next((owner for owner in owners if owner.prefix == prefix), PrefixOwner(prefix, "", 2))

    def copy(self, prefix: str) -> MirrorInfo | None:
        """Return the progress of this cluster's mirror of the prefix, or None if it has none."""
        return next(iter(self.read(ListCopies(prefix), Mirrors).copies), None)

    def _retrying[T](self, ask: ClientRequest[T]) -> T:
        deadline = time.monotonic() + STALL_TIMEOUT_S / 2
        retry = RetryPolicy(NoPathError, MovedError)  # a write that meets an intent gets `moved`
        while True:
            try:
                return self.ask(ask)
            except RequestError as error:
                if time.monotonic() > deadline:
                    raise
                time.sleep(retry.delay_after(error))


class Clusters:
    def __init__(self, call: Call) -> None:
        """Fetch the groups. Raises: ConflictError if connected to a group instead of the root
        cluster."""
        self._call = call
        own = call.link.request(ServersRequest(), Servers)
        self.first = Side(call, own.cluster_name, first=True)
        self.servers = own.servers
        shard_map = _groups(call)
        if parent := next((owner.cluster for owner in shard_map.homes if not owner.prefix), ""):
            raise ConflictError(f"{own.cluster_name} is a group of {parent}: connect to the servers of {parent}")
        self.homes = shard_map.homes
        self.groups = {group.name: group for group in shard_map.groups}

    def named(self, name: str) -> Side:
        """Return a cluster. Raises: NotFoundError."""
        if name == self.first.name:
            return self.first
        self.group(name)
        return Side(self._call, name, first=False)

    def group(self, name: str) -> GroupInfo:
        if name not in self.groups:
            known = ", ".join(self.groups) or "none"
            raise NotFoundError(f"there is no group {name} (there are: {known})")
        return self.groups[name]

    def require_unversioned(self, prefix: str) -> None:
        """Raise ConflictError for keys with versions, which the servers refuse only after the copy."""
        if self._is_in_group(prefix):
            return
        for row in known_prefixes(self._call.link):
            if row.is_enabled and (row.prefix.startswith(prefix) or prefix.startswith(row.prefix)):
                refusal = Refused(Conflict.MOVES_VERSIONED_KEYS, row.prefix)
                disable = shell_command("coordctl kv versions off {}", row.prefix)
                raise ConflictError(f"nothing was changed: {refusal}: {disable}")

    def require_unmirrored(self, prefix: str) -> None:
        """Raise ConflictError if a joined datacenter may mirror keys that are to leave the root cluster.
        A source does not know its mirrors."""
        if self._is_in_group(prefix):
            return
        if joined := self._call.link.request(DatacentersRequest(), Datacenters).joined:
            names = ", ".join(sorted(remote.name for remote in joined))
            raise ConflictError(
                f"nothing was changed: {names} may mirror {prefix}, and a mirror stops if its keys move to a group. "
                "Check `coordctl kv mirrors` there, and add --force if no mirror has these keys"
            )

    def _is_in_group(self, prefix: str) -> bool:
        return any(owner.prefix == prefix and owner.cluster for owner in self.homes)

    def move(self, prefix: str, to: str) -> None:
        """Move the keys, and wait until the previous owner has deleted them."""
        target = self.named(to)
        if target is not self.first:
            self.require_unversioned(prefix)
        home = self._settled(prefix)
        self._stop_copying(prefix, home, target)
        if home.name not in (target.name, self.first.name):
            self._carry(
                prefix, home, self.first
            )  # moves between groups go through the root cluster: groups don't know each other
            home = self.first
        if home.name != target.name:
            self._carry(prefix, home, target)

    def _settled(self, prefix: str) -> Side:
        """Finish a move that an earlier command started. Return the keys' current owner."""
        first = self.first
        known = first.home(prefix)
        if not known.cluster:
            copy = first.copy(prefix)
            if copy is not None and copy.in_charge and copy.datacenter in self.groups:
                self._arrive(prefix, self.named(copy.datacenter), first)
            return first
        group = self.named(known.cluster)
        if known.stage and group.home(prefix).cluster == first.name:
            self._arrive(prefix, group, first)
            return first
        self._arrive(prefix, first, group)
        return group

    def _carry(self, prefix: str, source: Side, target: Side) -> None:
        source.write(SetHistory(first_use=True))
        copy = target.copy(prefix)
        if copy is None or copy.stopped:  # the same command would restart a running mirror
            target.write(FollowKeys(prefix, source.name, deletions=True))
        wait(self._call, lambda: _to_copy(prefix, source, target))
        try:
            source.write(MoveKeys(prefix, target.name))
        except ConflictError as error:
            cancel = shell_command("coordctl group move {} --to {}", prefix, source.name)
            raise ConflictError(
                f"{prefix} stays in {source.name}: {error.text}. {target.name} now mirrors it. Retry later, or cancel the move "
                f"with `{cancel}`"
            ) from error
        self._arrive(prefix, source, target)

    def _arrive(self, prefix: str, source: Side, target: Side) -> None:
        """Wait until the new owner has taken over and the previous owner has deleted its keys."""
        copy = target.copy(prefix)
        if (copy is None or copy.stopped) and not source.home(prefix).stage:  # no cluster serves the keys
            target.write(FollowKeys(prefix, source.name, deletions=True))
        wait(self._call, lambda: _to_take(prefix, source, target))
        wait(self._call, lambda: _to_delete(prefix, source, target), _DELETION_S)

    def _stop_copying(self, prefix: str, home: Side, target: Side) -> None:
        """Stop mirrors that an earlier command started for a different target."""
        if home is self.first:
            others = [self.named(name) for name in self.groups if name != target.name]
        else:
            others = [self.first] if target.name == home.name else []
        for other in others:
            copy = other.copy(prefix)
            if copy is not None and copy.datacenter == home.name and not copy.in_charge:
                while not other.write(UnfollowKeys(prefix)).ok:
                    pass


def _groups(call: Call) -> Groups:
    """Return the groups and the shard map."""
    ask = request_types.read(ListGroups(), timeout=max(_ANSWER_S, call.settings.timeout_s))
    return request_types.expect(call.link.client.ask(ask).value, Groups)


class GroupServers(NamedTuple):
    """A group's servers, and the status of the reachable ones by public key."""

    name: str
    servers: tuple[ServerInfo, ...]
    answers: dict[str, Info]


def groups_beside(
    call: Call,
    first: Sequence[ServerInfo],
    answers: Mapping[str, Info],
    ask_servers: Callable[[Sequence[ServerInfo]], dict[str, Info]],
) -> list[GroupServers]:
    """Return the servers of all groups with their answers to `ask_servers`, or nothing if no server of the
    root cluster can report them."""
    if not answers:
        return []
    timeout = min(SERVER_TIMEOUT_S, call.settings.timeout_s)
    groups: tuple[GroupInfo, ...] = ()
    for consistency in ("default", "stale"):  # a server that has lost its data would know none
        with suppress(RequestError):
            ask = request_types.read(ListGroups(), consistency=consistency, timeout=timeout)
            groups = request_types.expect(call.link.client.ask(ask).value, Groups).groups
            break
    group_servers = []
    for group in groups:
        servers = servers_of(group, first)
        with suppress(RequestError):
            servers = Side(call, group.name, first=False).servers(timeout).servers or servers
        group_servers.append(GroupServers(group.name, servers, ask_servers(servers)))
    return group_servers


def servers_of(group: GroupInfo, first: Iterable[ServerInfo]) -> tuple[ServerInfo, ...]:
    """Return a group's servers, each named after the root server with the same public key."""
    names = {server.public_key: server_name(server.id) for server in first}
    return tuple(
        ServerInfo(
            ServerId(names.get(server.public_key, "")), "", server.address, server.public_key, voter=True, leader=False
        )
        for server in group.servers
    )


def _to_copy(prefix: str, source: Side, target: Side) -> str:
    copy = target.copy(prefix)
    if copy is None:
        raise ConflictError(f"{target.name} no longer mirrors {prefix}: another client stopped the mirror")
    if copy.stopped:
        raise ConflictError(f"{target.name} stopped mirroring {prefix}: {copy.stopped}")
    if copy.whole and copy.current_at == copy.heard_at:
        return ""
    if copy.whole and not copy.trouble:
        return f"{target.name} has not caught up with the writes under {prefix}"
    return f"{target.name} copies {prefix} from {source.name}{describe_progress(copy)}"


def describe_progress(copy: MirrorInfo) -> str:
    """Describe the progress of an incomplete mirror."""
    if copy.trouble:
        return f": {copy.trouble}"
    return f", up to {copy.position.upto}" if copy.position.upto not in ("", copy.prefix) else ""


def _to_take(prefix: str, source: Side, target: Side) -> str:
    if source.home(prefix).stage:
        return ""
    copy = target.copy(prefix)
    trouble = describe_progress(copy) if copy is not None and copy.trouble else ""
    return f"{target.name} copies the last keys of {prefix} from {source.name}{trouble}"


def _to_delete(prefix: str, source: Side, target: Side) -> str:
    if source.home(prefix).stage < 2:
        return f"{source.name} deletes its old keys. {prefix} lives in {target.name} already"
    return f"{target.name} is finishing the move of {prefix}" if target.copy(prefix) is not None else ""
