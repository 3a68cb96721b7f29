"""Sessions, which hold keys and locks until they are invalidated.

A session on a node is valid while its checks exist and are not critical. If it has a TTL it must
also be renewed: the leader proposes `ExpireSessions` after twice the TTL. A session on node "" has
only a TTL, and expires after one TTL. Invalidation releases or deletes its keys, frees its locks,
and starts the lock delay.

A restore invalidates all sessions `early`, and holders notice only when a renewal fails. So their
keys and locks are not granted again until the TTL of the last renewal has passed. From feature level
19 on, the same delay follows every other end but an expiry. It applies only to locks that were taken
with `AcquireLocks`, because Consul's and etcd's clients end a session to hand their locks on.

One event can invalidate thousands of sessions with a thousand keys each. From feature level 4 on,
each command does a bounded amount of that work and defers the rest (`ending_sessions`). Deferred
sessions keep their keys and locks until then. From level 13 on, only the leader's entries and
commands that end sessions continue that work, so it never shares the revision of a write to keys.
"""

from collections.abc import Iterable, Set
from enum import IntFlag
from typing import NamedTuple

from coordd import limits
from coordd.messages import levels
from coordd.messages.command import CreateSession, DestroySession, Done, ExpireSessions
from coordd.messages.keyspace import MAX_LEASE_TTL_S, is_lease
from coordd.messages.refusals import Busy, Conflict, Invalid, Refused
from coordd.state.keys import held_keys, kv
from coordd.state.limits import check_name, check_text, later, lock_delay_end
from coordd.state.locks import holders as lock_holders
from coordd.state.locks import locks
from coordd.state.rows import Rows, from_json, to_json
from coordd.state.schema import EndingSessionRow, SessionDetailsRow, SessionOwnerRow, SessionRow
from coordd.state.services import prepared_queries, session_checks
from coordd.types import Index

_SHORTEST_TTL_MS = 1_000
_MAX_TTL_MS = 24 * 3600 * 1_000
_MAX_TTL_TEXT = 64
_MAX_CHECKS = limits.SESSION_CHECKS.size
_MAX_DELAY_MS = 1 << 53
_UNAWARE_MS = 15_000
"""How long the holder of a session without a TTL may take to notice that it was ended early."""


class Ending(IntFlag):
    """Why a session ends. `ending_sessions.early` stores the flags of a deferred session."""

    EXPIRED = 0
    """The holder has stopped by its own clock."""
    EARLY = 1
    """A restore or a forced release, which delays all keys and locks."""
    REVOKED = 2
    """The session was destroyed, or has lost its node or a check."""


class SessionAlive(NamedTuple):
    """What the leader's timer needs to know about a session."""

    id: str
    create_index: Index
    ttl_ms: int
    grace_ms: int = 0
    """How much later than its TTL the session ends."""


def create(rows: Rows, command: CreateSession) -> Done:
    check_name("session id", command.id, strict=True)
    check_text("session name", command.name, limits.SESSION_NAME.size)
    as_lease = rows.feature_level >= levels.ETCD_LIMITS and is_lease(command.id) and not command.node
    max_ttl_ms = MAX_LEASE_TTL_S * 1_000 if as_lease else _MAX_TTL_MS
    if command.ttl_ms and not _SHORTEST_TTL_MS <= command.ttl_ms <= max_ttl_ms:
        raise Refused(Invalid.SESSION_TTL_RANGE, _SHORTEST_TTL_MS, command.ttl_ms)
    if abs(command.lock_delay_ms) > _MAX_DELAY_MS:
        raise Refused(Invalid.LOCK_DELAY_RANGE)
    if len(command.node_checks) + len(command.service_checks) > _MAX_CHECKS:
        raise Refused(Invalid.TOO_MANY_SESSION_CHECKS, _MAX_CHECKS)
    if rows.sessions.get(command.id) is not None:
        raise Refused(Conflict.SESSION_EXISTS, command.id)
    reserve = rows.limits.reserved_sessions if rows.feature_level >= levels.RESERVED_SESSIONS and not as_lease else 0
    if rows.sessions.count >= rows.limits.sessions + reserve:
        raise Refused(Busy.TOO_MANY_SESSIONS)
    check_text("owner", command.owner, 128)
    check_text("TTL", command.ttl, _MAX_TTL_TEXT)
    _check_alive(rows, command)
    rows.sessions.put(
        SessionRow(
            id=command.id,
            name=command.name,
            node=command.node,
            ttl_ms=command.ttl_ms,
            lock_delay_ms=command.lock_delay_ms,
            behavior=command.behavior,
            node_checks=to_json(command.node_checks),
            service_checks=to_json(command.service_checks),
            create_index=rows.index,
            modify_index=rows.index,
        )
    )
    if command.owner and (not command.node or rows.feature_level >= levels.NODE_SESSION_OWNERS):
        rows.session_owners.put(SessionOwnerRow(command.id, command.owner))
    if command.ttl:
        rows.session_details.put(SessionDetailsRow(command.id, command.ttl))
    _touch(rows, command.id)
    if checks := session_checks.named(rows, command.node, command.name):
        session_checks.set_status(rows, checks, "passing", f"Session '{command.id}' in force")
    return Done(rows.index)


def _check_alive(rows: Rows, command: CreateSession) -> None:
    checks = (*command.node_checks, *command.service_checks)
    if not command.node:
        if not command.ttl_ms or checks:
            raise Refused(Invalid.SESSION_WITHOUT_NODE)
        return
    if rows.nodes.get(command.node) is None:
        raise Refused(Invalid.MISSING_NODE, command.node[:64])
    for check in checks:
        row = rows.checks.get(command.node, check)
        if row is None:
            raise Refused(Invalid.MISSING_CHECK, check[:64])
        if row.status == "critical" and not session_checks.follows_a_session(rows, row):
            raise Refused(Invalid.CRITICAL_CHECK, check[:64])


def destroy(rows: Rows, command: DestroySession) -> Done:
    if (session := rows.sessions.get(command.id)) is not None:
        end(rows, session)
    return Done(rows.index)


def expire(rows: Rows, command: ExpireSessions) -> Done:
    if len(command.sessions) > rows.limits.rows_for_one_command:
        raise Refused(Invalid.TOO_MANY_IN_COMMAND, "sessions")
    for session_id, create_index in command.sessions:
        session = rows.sessions.get(session_id)
        if session is not None and session.create_index == create_index:
            end(rows, session, Ending.EARLY if command.early else Ending.EXPIRED)
    return Done(rows.index)


def end_holders(rows: Rows) -> None:
    """End every session that holds a key or a lock, or waits for a lock. Their lock delays begin."""
    for session in sorted({*_holding(rows), *_waiting(rows)}):
        if (row := rows.sessions.get(session)) is not None:
            end(rows, row)


def end_all(rows: Rows) -> None:
    """End all sessions early. None is left to later commands."""
    for session in rows.sessions.select("ORDER BY id"):
        _end_now(rows, session, Ending.EARLY)


def end_archived(rows: Rows) -> None:
    """Release the keys and delete the prepared queries of sessions that a restore has left out,
    and fail their session checks."""
    held_keys.recount(rows)
    owned = [table.column("session", "WHERE session <> ''") for table in (rows.kv, rows.prepared_queries)]
    for session in sorted({str(owner) for column in owned for owner in column}):
        archived = rows.staged["sessions"].get(session)
        kv.release_session(rows, session, archived.behavior if archived else "release", until=0)
        prepared_queries.delete_of_session(rows, session)
    session_checks.fail_all(rows)


def holders(rows: Rows) -> list[tuple[str, Index]]:
    """Return the sessions that a restore invalidates, with their create indexes. Waiters come
    first, so that no lock is granted to a session that is about to be invalidated."""
    waiting, holding = _waiting(rows), _holding(rows)
    order = sorted(waiting) + sorted(holding - waiting)
    if rows.feature_level >= levels.RESTORE_INVALIDATES_SESSIONS:
        order += sorted({str(id) for id in rows.sessions.column("id", "")} - waiting - holding)
    return [(id, row.create_index) for id in order if (row := rows.sessions.get(id)) is not None]


def _holding(rows: Rows) -> set[str]:
    return {str(session) for session in rows.kv.column("session", "WHERE session <> ''")} | lock_holders.sessions(rows)


def _waiting(rows: Rows) -> set[str]:
    return set(map(str, rows.lock_waiters.column("session", "")))


def end_with_node(rows: Rows, node: str) -> None:
    for session in _on_node(rows, node):
        end(rows, session)


def end_with_checks(rows: Rows, node: str, checks: Set[str]) -> None:
    for session in _bound_to(rows, node, checks):
        end(rows, session)


def _bound_to(rows: Rows, node: str, checks: Set[str]) -> list[SessionRow]:
    return [
        session
        for session in _on_node(rows, node)
        if not checks.isdisjoint((*from_json(session.node_checks), *from_json(session.service_checks)))
    ]


def alive(rows: Rows, among: Iterable[str] | None) -> list[SessionAlive]:
    """Return the sessions with a TTL, sorted by id: all, or those in `among`. Sessions pending
    invalidation are omitted, since they can't be renewed."""
    if among is None:
        sessions = rows.sessions.select("WHERE ttl_ms > 0 ORDER BY id")
    else:
        sessions = [row for id in sorted(among) if (row := rows.sessions.get(id)) is not None and row.ttl_ms > 0]
    sessions = [row for row in sessions if rows.ending_sessions.get(row.id) is None]
    return [SessionAlive(row.id, row.create_index, row.ttl_ms, _grace_ms(row)) for row in sessions]


def _grace_ms(session: SessionRow) -> int:
    """Return the grace period after a session's TTL. Consul expires a session after twice its TTL,
    and its clients rely on that: a Patroni primary may accept writes until shortly before. Those
    sessions are on a node. A session without a node belongs to a `coordd.client` lock, whose holder
    stops within the TTL."""
    return session.ttl_ms if session.node else 0


def surely_known(rows: Rows, session: SessionRow) -> int:
    """Return the time by which the holder must have noticed that its renewals are refused."""
    return later(rows.now, session.ttl_ms + _grace_ms(session) or _UNAWARE_MS)


def _on_node(rows: Rows, node: str) -> list[SessionRow]:
    return rows.sessions.select("WHERE node = ? ORDER BY id", (node,))


def end_waiting(rows: Rows) -> None:
    """Invalidate deferred sessions, up to this command's work budget."""
    while rows.ending_sessions.count:  # a session's checks may add more
        for waiting in rows.ending_sessions.select("ORDER BY id LIMIT ?", (rows.chunk,)):
            if rows.released >= rows.chunk:
                return
            _end_now(rows, rows.sessions.need(waiting.id), Ending(waiting.early))


def end(rows: Rows, session: SessionRow, ending: Ending = Ending.REVOKED) -> None:
    ending = _at_level(rows, ending)
    if (waiting := rows.ending_sessions.get(session.id)) is not None:
        ending |= waiting.early
    if rows.feature_level >= levels.CHUNKED_WORK and rows.released >= rows.chunk:
        rows.ending_sessions.put(EndingSessionRow(session.id, int(ending)))
    else:
        _end_now(rows, session, ending)


def _at_level(rows: Rows, ending: Ending) -> Ending:
    return ending if rows.feature_level >= levels.REVOCATION_DELAY else ending & Ending.EARLY


def _end_now(rows: Rows, session: SessionRow, ending: Ending) -> None:
    until, early = lock_delay_end(rows.now, session.lock_delay_ms), Ending.EARLY in ending
    noticed_by = surely_known(rows, session) if Ending.REVOKED in ending else 0
    if early:
        until = max(until, surely_known(rows, session))
    rows.sessions.delete(session.id)
    rows.session_owners.delete(session.id)
    rows.session_details.delete(session.id)
    _touch(rows, session.id)
    rows.ending_sessions.delete(session.id)
    rows.released += 1 + kv.release_session(rows, session.id, session.behavior, until, early=early)
    rows.released += locks.release_session(rows, session.id, until, noticed_by)
    prepared_queries.delete_of_session(rows, session.id)
    _fail_session_checks(rows, session)


def _fail_session_checks(rows: Rows, session: SessionRow) -> None:
    """Make the checks that follow an ended session critical. The sessions that are bound to those checks
    are only queued: ending them here would recurse, and end sessions that a caller is about to end."""
    checks = [check for check in session_checks.named(rows, session.node, session.name) if check.status != "critical"]
    if not checks:
        return
    session_checks.charge_scan(rows, rows.sessions.scalar("count(*)", "WHERE node = ?", (session.node,)))
    for bound in _bound_to(rows, session.node, {check.id for check in checks}):
        if rows.ending_sessions.get(bound.id) is None:
            rows.ending_sessions.put(EndingSessionRow(bound.id, int(_at_level(rows, Ending.REVOKED))))
    session_checks.set_status(rows, checks, "critical", f"Session '{session.id}' is invalid")


def _touch(rows: Rows, session: str) -> None:
    rows.touch("session", session)
    rows.touch("sessions")
