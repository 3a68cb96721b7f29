"""The connections of a client to its servers.

They follow each core's `targets`, and carry frames in both directions. Both shells call `AllLinks.run_once`
when a socket has become readable, when `next_deadline` has come, and after each new request. `run_once`
never waits. If it returns False, everything possible is done, so the shell can safely wait for
edge-triggered descriptors.
"""

import logging
import os
import stat
from collections import defaultdict
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from typing import Protocol

from coordd.client.core import ClientCore
from coordd.client.exchange import Send
from coordd.client.groups import CoreWithGroups
from coordd.client.settings import IPC
from coordd.errors import CoorddError
from coordd.resolver.hosts import Resolver, is_numeric
from coordd.transport.clients import Connection, Context
from coordd.transport.security import KeyPair

_log = logging.getLogger(__name__)

_SLICE = 256
_ROUNDS = 64
_REOPEN_S = 0.1
_UNUSABLE_S = 30.0
_RESOLVE_S = 0.02
"""Pause between two attempts to resolve the names of servers, while no server is connected."""
_DENIED = (
    "permission denied; only root and the agent's user may open its socket. "
    "Use HTTP instead: call connect() or connect_async() without COORD_AGENT"
)
_POLL_ALL_S = 0.25
"""Interval at which all connections are checked, even if their descriptors report nothing."""


class Connector(Protocol):
    """Opens connections, as the class `Connection` does. The simulator has virtual ones."""

    def to_server(
        self, context: Context, address: str, server_key: str, pair: KeyPair, max_backoff: float = 0.0
    ) -> Connection: ...

    def to_path(self, context: Context, path: Path) -> Connection: ...


class _Link:
    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.up = False
        self.quiet = False
        """Whether to skip it until its descriptor reports something. That saves system calls."""


class Links:
    """The connections to one cluster. `watch` and `unwatch` register their descriptors with the
    shell."""

    def __init__(
        self,
        core: ClientCore,
        context: Context,
        pair: KeyPair,
        watch: Callable[[Connection], None],
        unwatch: Callable[[Connection], None],
        connector: Connector = Connection,
    ) -> None:
        self._core = core
        self._context = context
        self._pair = pair
        self._watch = watch
        self._unwatch = unwatch
        self._connector = connector
        self._links: dict[str, _Link] = {}
        self._keys: dict[str, str] = {}
        """The public key that each link's server must have."""
        self._reopen_at: dict[str, float] = {}
        self._poll_all_at = 0.0
        core.servers.resolve(lambda address: not is_numeric(address))
        self._resolver = Resolver()
        self._resolve_at: float | None = None

    def run_once(self, now: float, woken: Collection[object] = ()) -> bool:
        """Do everything that can be done without waiting. Returns True if there is more to do at
        once. `woken` has the connections whose descriptors have reported something, and may have
        other objects."""
        every = now >= self._poll_all_at
        if every:
            self._poll_all_at = now + _POLL_ALL_S
        for link in self._links.values():
            link.quiet = link.quiet and not every and link.connection not in woken
        self._note_rejections()
        for _ in range(_ROUNDS):  # process answers before deadlines: an answer that has arrived counts
            if not self._receive(now):
                break
        self._resolve(now)
        if not self._core.servers.up and self._core.servers.agent:
            self._note_socket_error()
        self._core.tick(now)
        while self._core.warnings:
            _log.warning("%s", self._core.warnings.popleft())
        for _ in range(_ROUNDS):
            self._sync_connections(now)
            more = self._receive(now)
            if sends := self._core.take_sends(now):
                self._send(sends, now)
            elif not more:
                return False
        return True

    def _send(self, sends: list[Send], now: float) -> None:
        """Pass each server's requests to its connection together, so that they can share a frame."""
        by_server: defaultdict[str, list[Send]] = defaultdict(list)
        for send in sends:
            by_server[send.server].append(send)
        for server, batch in by_server.items():
            refused = batch
            if (link := self._links.get(server)) is not None:
                link.quiet = False
                positions = link.connection.send_all([send.frame for send in batch])
                refused = [batch[position] for position in positions]
            for send in refused:
                self._core.not_sent(send.request, now)

    @property
    def next_deadline(self) -> float | None:
        times = list(self._reopen_at.values())
        if self._resolve_at is not None:
            times.append(self._resolve_at)
        if (core := self._core.next_deadline) is not None:
            times.append(core)
        return min(times, default=None)

    def close(self) -> None:
        for address in list(self._links):
            self._drop(address)

    def _resolve(self, now: float) -> None:
        """Resolve the servers' host names while none is connected, or while `ask_all` is set.
        Otherwise a connected server supplies all addresses."""
        servers = self._core.servers
        if not servers.names or (servers.up and not servers.ask_all):
            self._resolve_at = None
            return
        self._resolve_at = now + _RESOLVE_S
        resolved: dict[str, str] = {}
        for address, key in servers.names.items():
            self._resolver.failed(address, "")
            resolved |= dict.fromkeys(self._resolver.addresses(address), key)
        servers.resolved(resolved, next(filter(None, map(self._resolver.error, servers.names)), ""))

    def _note_socket_error(self) -> None:
        """Record why the agent's socket can't be opened, which ZeroMQ does not report. Calls keep
        waiting, because the agent may be about to start. Missing permission rarely passes, so it is
        also logged at once."""
        servers = self._core.servers
        for address in self._core.targets:
            error = _socket_error(address.removeprefix(IPC))
            if error == _DENIED != servers.fault:
                _log.warning("no agent can be reached at %s: %s", address, error)
            servers.fault = error

    def _note_rejections(self) -> None:
        """Report failed handshakes, so that the error of a call at its deadline can name them."""
        for address, link in self._links.items():
            if link.up:
                continue
            if link.connection.up:
                link.quiet = False  # reading `up` may have consumed the descriptor's event
            elif link.connection.rejected:
                self._core.rejected(address)

    def _receive(self, now: float) -> bool:
        """Process what has arrived on all connections. Returns whether anything happened."""
        more = False
        for address, link in list(self._links.items()):
            if not link.quiet:
                more = self._poll_link(address, link, now) or more
        return more

    def _poll_link(self, address: str, link: _Link, now: float) -> bool:
        """Process what has arrived on one connection, and notice if it came up or was lost. Returns
        whether anything happened."""
        frames = link.connection.receive(_SLICE)
        link.quiet = len(frames) < _SLICE
        for frame in frames:
            self._core.received(address, frame, now)
        up = link.connection.up
        if link.connection.lost:
            self._drop(address)
            self._reopen_at[address] = now + _REOPEN_S + self._core.fleet.reconnect_delay()
            self._core.lost(address, now)
            return True
        if up and not link.up:
            link.up, link.quiet = True, False
            self._core.connected(address, now)
            return True
        return bool(frames)

    def _sync_connections(self, now: float) -> None:
        targets = self._core.targets
        if targets == self._keys and not self._reopen_at:
            return
        for address in [known for known, key in self._keys.items() if targets.get(known) != key]:
            self._drop(address)
            self._core.lost(address, now)
        # A client stays with the first server that it reaches, which must not be the same for all.
        for address, key in self._core.rng.sample(list(targets.items()), len(targets)):
            if address not in self._links and self._reopen_at.get(address, now) <= now:
                self._open(address, key, now)
        for address in [known for known in self._reopen_at if known not in targets]:
            del self._reopen_at[address]

    def _open(self, address: str, key: str, now: float) -> None:
        self._reopen_at.pop(address, None)
        try:
            if address.startswith(IPC):
                connection = self._connector.to_path(self._context, Path(address.removeprefix(IPC)))
            else:
                connection = self._connector.to_server(
                    self._context, address, key, self._pair, self._core.fleet.reconnect_window
                )
        except CoorddError:
            # One unusable address in the list of servers must not keep the client from using the others.
            self._reopen_at[address] = now + _UNUSABLE_S
            return
        self._links[address], self._keys[address] = _Link(connection), key
        self._watch(connection)

    def _drop(self, address: str) -> None:
        connection = self._links.pop(address).connection
        del self._keys[address]
        self._unwatch(connection)
        connection.close()


def _socket_error(path: str) -> str:
    """Return the likely reason why a Unix socket accepts no connection."""
    try:
        if not stat.S_ISSOCK(Path(path).stat().st_mode):
            return "the file is not a socket"
    except PermissionError:
        return _DENIED
    except (OSError, ValueError) as error:
        return f"{str(getattr(error, 'strerror', error)).lower()}; is coordd-agent running, with this `local_socket`?"
    if not os.access(path, os.W_OK, effective_ids=True):
        return _DENIED
    return "no connection was accepted; is coordd-agent running?"


class AllLinks:
    def __init__(
        self,
        core: CoreWithGroups,
        context: Context,
        pair: KeyPair,
        watch: Callable[[Connection], None],
        unwatch: Callable[[Connection], None],
        connector: Connector = Connection,
    ) -> None:
        self._core = core
        self._open = partial(Links, context=context, pair=pair, watch=watch, unwatch=unwatch, connector=connector)
        self._root = self._open(core.root)
        self._groups: dict[ClientCore, Links] = {}

    def run_once(self, now: float, woken: Collection[object] = ()) -> bool:
        more = self._root.run_once(now, woken)
        if self._groups or self._core.groups:
            more = self._run_groups(now, woken) or more
        self._core.tick(now)
        # What a cluster has answered may have led to another one, which may be new.
        return more or self._core.root.has_unsent or bool(self._core.groups and self._groups_have_work())

    def _run_groups(self, now: float, woken: Collection[object]) -> bool:
        cores = self._core.group_cores
        for core in self._groups.keys() - cores:
            self._groups.pop(core).close()
        for core in cores:
            if core not in self._groups:
                self._groups[core] = self._open(core)
        more = [links.run_once(now, woken) for links in self._groups.values()]
        return any(more)

    def _groups_have_work(self) -> bool:
        return any(core.has_unsent or core not in self._groups for core in self._core.group_cores)

    @property
    def next_deadline(self) -> float | None:
        own = self._core.next_deadline
        if own is None and not self._groups:
            return self._root.next_deadline
        times = [own, self._root.next_deadline]
        times += [links.next_deadline for links in self._groups.values()]
        return min([at for at in times if at is not None], default=None)

    def close(self) -> None:
        for links in (self._root, *self._groups.values()):
            links.close()
