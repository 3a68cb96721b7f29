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
from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path
from typing import Protocol

from coordd.client.background import subscription_log
from coordd.client.protocol.core import ClientCore
from coordd.client.protocol.exchange import Send
from coordd.client.protocol.groups import CoreWithGroups
from coordd.client.protocol.progress import AgeMessage
from coordd.client.settings import IPC
from coordd.errors import CoorddError
from coordd.resolver.hosts import Resolver, is_numeric
from coordd.transport.clients import Connection, Context
from coordd.transport.security import KeyPair

_log = logging.getLogger("coordd.client.links")  # programs configure this name

_SLICE = 256
_ROUNDS = 64
_BYTES_PER_RUN = 512 * 1024
"""`run_once` returns after it has decoded this much, so that the shell's other work can run."""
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
    def __init__(self, connection: Connection, address: str, *, is_urgent: bool) -> None:
        self.connection = connection
        self.address = address
        self.is_urgent = is_urgent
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
        self._links: dict[tuple[str, bool], _Link] = {}
        """The connections by address, and by whether they are urgent (`lanes.py`)."""
        self._urgent: frozenset[str] = frozenset()
        self._keys: dict[str, str] = {}
        """The public key that each link's server must have."""
        self._reopen_at: dict[str, float] = {}
        self._poll_all_at = self._tick_at = 0.0
        self._received_bytes = 0
        self._open_error = ""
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
        self._close_rejected(now)
        self._received_bytes = 0
        for _ in range(_ROUNDS):  # process answers before deadlines: an answer that has arrived counts
            if not self._receive(now) or self._received_bytes >= _BYTES_PER_RUN:
                break
        self._resolve(now)
        if not self._core.servers.up and self._core.servers.agent:
            self._note_socket_error()
        if now >= self._tick_at:
            self._note_partial_frames(now)
        self._core.tick(now)
        while self._core.warnings:
            warning = self._core.warnings.popleft()
            (subscription_log if isinstance(warning, AgeMessage) else _log).warning("%s", warning)
        for _ in range(_ROUNDS):
            self._sync_connections(now)
            more = self._received_bytes >= _BYTES_PER_RUN or self._receive(now)
            if sends := self._core.take_sends(now):
                self._send(sends, now)
            elif not more:
                return False
            if self._received_bytes >= _BYTES_PER_RUN:
                break
        return True

    def _send(self, sends: list[Send], now: float) -> None:
        """Pass each server's requests to its connection together, so that they can share a frame."""
        by_link: defaultdict[tuple[str, bool], list[Send]] = defaultdict(list)
        for send in sends:
            by_link[send.server, send.is_urgent].append(send)
        for name, batch in by_link.items():
            refused = batch
            if (link := self._links.get(name)) is not None:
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
        if len(self._core.servers.up) < len(self._links) and not all(link.up for link in self._links.values()):
            times.append(self._poll_all_at)  # no descriptor reports a failed handshake
        if (core := self._core.next_deadline) is not None:
            self._tick_at = core
            times.append(core)
        return min(times, default=None)

    def close(self) -> None:
        for link in list(self._links.values()):
            self._close(link)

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
            error = self._open_error or _socket_error(address.removeprefix(IPC))
            if error == _DENIED != servers.fault:
                _log.warning("no agent can be reached at %s: %s", address, error)
            servers.fault = error

    def _close_rejected(self, now: float) -> None:
        """Report failed handshakes, and close their connections. Another key is tried at once, and
        the same key after a delay."""
        for link in [link for link in self._links.values() if not link.up]:
            if link.connection.up:
                link.quiet = False  # reading `up` may have consumed the descriptor's event
            elif link.connection.rejected and link.is_urgent:
                self._drop(link, now)
            elif link.connection.rejected:
                self._core.rejected(link.address)
                if self._core.targets.get(link.address) == self._keys[link.address]:
                    self._close(link)
                    self._reopen_later(link.address, now)

    def _reopen_later(self, address: str, now: float) -> None:
        self._reopen_at[address] = now + _REOPEN_S + self._core.fleet.reconnect_delay()

    def _note_partial_frames(self, now: float) -> None:
        """Report when data last arrived, before a timer judges a server. A large frame may take seconds."""
        for link in self._links.values():
            if link.up and not link.is_urgent:
                self._core.receiving(link.address, now - link.connection.silence_s())

    def _receive(self, now: float) -> bool:
        """Process what has arrived on all connections. Returns whether anything happened."""
        more = False
        for link in list(self._links.values()):
            if not link.quiet:
                more = self._poll_link(link, now) or more
        return more

    def _poll_link(self, link: _Link, now: float) -> bool:
        """Process what has arrived on one connection, and notice if it came up or was lost. Returns
        whether anything happened."""
        frames = link.connection.receive(_SLICE, _BYTES_PER_RUN)
        size = sum(map(len, frames)) if frames else 0
        self._received_bytes += size
        link.quiet = len(frames) < _SLICE and size < _BYTES_PER_RUN
        for frame in frames:
            self._core.received(link.address, frame, now, is_urgent=link.is_urgent)
        up = link.connection.up
        if link.connection.lost:
            self._drop(link, now)
            if not link.is_urgent:
                self._reopen_later(link.address, now)
            return True
        if up and not link.up:
            link.up, link.quiet = True, False
            (self._core.lanes if link.is_urgent else self._core).connected(link.address, now)
            return True
        return bool(frames)

    def _sync_connections(self, now: float) -> None:
        lanes = self._core.lanes
        while lanes.stuck:
            if (link := self._links.get((lanes.stuck.pop(), False))) is not None:
                self._drop(link, now)
        targets = self._core.targets
        if targets != self._keys or self._reopen_at:
            self._sync_main(targets, now)
        if lanes.wanted != self._urgent:
            for address in sorted(self._urgent - lanes.wanted):
                self._drop(self._links[address, True], now)
            for address in sorted(lanes.wanted - self._urgent):
                if not self._open(address, self._keys[address], is_urgent=True):
                    lanes.lost(address, now)

    def _sync_main(self, targets: Mapping[str, str], now: float) -> None:
        for address in [known for known, key in self._keys.items() if targets.get(known) != key]:
            self._drop(self._links[address, False], now)
        # A client stays with the first server that it reaches, which must not be the same for all.
        for address, key in self._core.rng.sample(list(targets.items()), len(targets)):
            if address not in self._keys and self._reopen_at.get(address, now) <= now:
                self._reopen_at.pop(address, None)
                if not self._open(address, key, is_urgent=False):
                    # One unusable address in the list of servers must not keep the client from using the others.
                    self._reopen_at[address] = now + _UNUSABLE_S
        for address in [known for known in self._reopen_at if known not in targets]:
            del self._reopen_at[address]

    def _open(self, address: str, key: str, *, is_urgent: bool) -> bool:
        try:
            if address.startswith(IPC):
                connection = self._connector.to_path(self._context, Path(address.removeprefix(IPC)))
            else:
                connection = self._connector.to_server(
                    self._context, address, key, self._pair, self._core.fleet.reconnect_window
                )
        except CoorddError as error:
            self._open_error = str(error)
            return False
        self._open_error = ""
        self._links[address, is_urgent] = _Link(connection, address, is_urgent=is_urgent)
        if is_urgent:
            self._urgent |= {address}
        else:
            self._keys[address] = key
        self._watch(connection)
        return True

    def _drop(self, link: _Link, now: float) -> None:
        """Close a connection, and report its loss. An urgent connection is closed with the main one."""
        if not link.is_urgent and (urgent := self._links.get((link.address, True))) is not None:
            self._close(urgent)
        self._close(link)
        (self._core.lanes if link.is_urgent else self._core).lost(link.address, now)

    def _close(self, link: _Link) -> None:
        del self._links[link.address, link.is_urgent]
        link.quiet = True  # `_receive` may still have it in its list
        if link.is_urgent:
            self._urgent -= {link.address}
        else:
            del self._keys[link.address]
        self._unwatch(link.connection)
        link.connection.close()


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
