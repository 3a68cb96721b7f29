"""Deadlock detection on the wait-for graph of locks.

A waiter waits for the holders that exclude it, and for the waiter ahead of it. A deadlock persists
until one of its sessions gives up or loses a lock.
"""

from collections.abc import Mapping, Sequence

from coordd.access.authorizer import Authorizer
from coordd.messages.lock import GetLockGraph, LockGraph, LockWait, WantedLock
from coordd.messages.refusals import Busy, Conflict, Refused
from coordd.state import pages
from coordd.state.locks import holders as lock_holders
from coordd.state.locks import wait_queue as lock_waits
from coordd.state.locks.wait_queue import wanted_by
from coordd.state.rows import Rows
from coordd.state.schema import LockGrantRow, LockRequestRow, WaiterRow
from coordd.types import Index

_MAX_SESSIONS = 1_000
"""Maximum sessions visited per request, which takes about 50 ms."""
_MAX_WAITS = 10_000
_MAX_HOLDERS = 64


def check_deadlock(rows: Rows, new_request: LockRequestRow) -> None:
    """Raises: Refused if queueing this request would cause a deadlock."""
    look = _WaitForGraph(rows, rows.limits.holders_of_one_lock)
    waits_for, seen = look.blocked_by(new_request), set[str]()
    while waits_for:
        session = waits_for.pop()
        if session == new_request.session:
            raise Refused(Conflict.DEADLOCK)
        if session in seen:
            continue
        seen.add(session)
        if len(seen) > _MAX_SESSIONS:
            raise Refused(Busy.DEADLOCK_CHECK_TOO_LARGE, _MAX_SESSIONS)
        for request in lock_waits.requests_of(rows, session):
            waits_for += look.blocked_by(request)


def graph(rows: Rows, query: GetLockGraph, authorizer: Authorizer, accessor: str) -> LockGraph:
    waiters: list[WaiterRow] = []
    for where, bounds in pages.readable_locks(query.prefix, "", authorizer):
        tail = f"WHERE {where} ORDER BY name, sequence LIMIT ?"
        waiters += rows.lock_waiters.select(tail, (*bounds, _MAX_WAITS + 1 - len(waiters)))
    look, waits = _WaitForGraph(rows, _MAX_HOLDERS), []
    for waiter in waiters[:_MAX_WAITS]:
        blocked_by = look.blocked_at(lock_waits.wanted_at(rows, waiter), waiter.session, waiter.sequence)
        waits.append(LockWait(waiter.name, waiter.session, tuple(dict.fromkeys(blocked_by))))
    edges: dict[str, list[str]] = {}
    for wait in waits:
        edges.setdefault(wait.session, []).extend(wait.blocked_by)
    return LockGraph(tuple(waits), tuple(find_cycles(edges)), len(waiters) > _MAX_WAITS or look.partial)


class _WaitForGraph:
    """Computes wait-for edges, reading each lock's holders once."""

    def __init__(self, rows: Rows, maximum: int) -> None:
        self._rows = rows
        self._maximum = maximum
        self._holders: dict[str, list[LockGrantRow]] = {}
        self.partial = False
        """Whether any lock's holder list was truncated."""

    def blocked_by(self, request: LockRequestRow) -> list[str]:
        return [
            session
            for wanted in wanted_by(request)
            for session in self.blocked_at(wanted, request.session, request.sequence)
        ]

    def blocked_at(self, wanted: WantedLock, session: str, sequence: Index) -> list[str]:
        """Return the holders that exclude this waiter, and the waiter before it."""
        holders = [
            other.session
            for other in self._present(wanted.name)
            if other.session != session and not (wanted.shared and other.shared)
        ]
        before = self._rows.lock_waiters.column(
            "session", "WHERE name = ? AND sequence < ? ORDER BY sequence DESC LIMIT 1", (wanted.name, sequence)
        )
        return holders + [str(ahead) for ahead in before]

    def _present(self, name: str) -> list[LockGrantRow]:
        if name not in self._holders:
            holders = lock_holders.present(self._rows, name)
            self.partial = self.partial or len(holders) > self._maximum
            self._holders[name] = holders[: self._maximum]
        return self._holders[name]


def find_cycles(edges: Mapping[str, Sequence[str]]) -> list[tuple[str, ...]]:
    """Return the groups of deadlocked sessions, with Tarjan's strongly connected components
    (iterative)."""
    order: dict[str, int] = {}
    lowest: dict[str, int] = {}
    open_nodes: dict[str, None] = {}
    components = []
    for start in sorted(edges):
        path = [(start, iter(edges[start]))] if start not in order else []
        while path:
            node, following = path[-1]
            if node not in order:
                order[node] = lowest[node] = len(order)
                open_nodes[node] = None
            for other in following:
                if other not in order:
                    path.append((other, iter(edges.get(other, ()))))
                    break
                if other in open_nodes:
                    lowest[node] = min(lowest[node], order[other])
            else:
                path.pop()
                if path:
                    lowest[path[-1][0]] = min(lowest[path[-1][0]], lowest[node])
                if lowest[node] == order[node]:
                    group = []
                    while node in open_nodes:
                        group.append(open_nodes.popitem()[0])
                    if len(group) > 1:
                        components.append(tuple(sorted(group)))
    return sorted(components)
