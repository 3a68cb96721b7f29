"""The replicated state machine: one SQLite file, changed only by applying the log.

    machine = Machine.open("state.db")
    machine.apply(machine.applied + 1, [(term, entry), …])
    machine.query(query, authorizer)

`apply` is deterministic (rules 91, 93): its effect depends only on the rows and the entries, not on
how they are batched. Every command has a result (rule 96), possibly a `Failure`. Only an entry that
this version can't decode raises InvariantError, because a replica that skipped it would diverge
permanently.

A batch is atomic. It can fail with:

- DiskFullError: retry when there is space.
- StorageError: the file is unusable.
- UnsupportedError: an entry raises the feature level beyond what this version supports.

A command that hits a bug returns a `Failure` and has no effect. Otherwise it would crash every
server on every start. To undo only that command, the batch is rolled back and reapplied with a
savepoint per command. If other servers don't hit the bug, the digest comparison detects the
divergence.

A caller can limit the work of a query or an entry (`file/meter.py`). A query that exceeds its budget
is run again on a `snapshot`, and an entry is applied again with pauses.

Other connections can read the file concurrently. Several batches may share one transaction (`held`)
and become visible when it commits. After a rollback the held entries are reapplied. Their changes to
keys may stay buffered in memory until a statement needs them (`Rows.flush_except_keys`).

Commits don't sync the file; `checkpoint` does. After a crash it may lag behind the log, and the
missing entries are replayed.
"""

import sqlite3
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from itertools import chain
from typing import NamedTuple, Self

import msgspec

from coordd.access.authorizer import Authorizer
from coordd.access.token_changes import RecentChanges
from coordd.errors import DamagedError, DiskFullError, InvariantError, StorageError, invariant
from coordd.messages import levels
from coordd.messages.archive import FinishRestore
from coordd.messages.command import (
    Command,
    DecideTransaction,
    ExpireClients,
    Failure,
    PrepareTransaction,
    Transaction,
    command_decoder,
)
from coordd.messages.entry import (
    COMMAND,
    CONFIGURATION,
    NOOP,
    UNREADABLE,
    CommandHeader,
    decode_command,
    decode_configuration,
)
from coordd.messages.keyspace import KeyDelta, KvRead
from coordd.messages.levels import FIRST
from coordd.messages.mirror import FollowKeys
from coordd.messages.prepared_query import PreparedQuery
from coordd.messages.query import Health, KvGet, Query, QueryResult, ServiceHealth
from coordd.messages.refusals import Internal, Refused
from coordd.services.query_selection import select_instances
from coordd.state import queries, refusals, views
from coordd.state.access import invalidation, lookups
from coordd.state.access.acl import accessor_is_free
from coordd.state.access.authorizers import Authorizers
from coordd.state.commands import USING_KEYS, Commands, Result
from coordd.state.datacenters import mirror
from coordd.state.dedup import Clients
from coordd.state.events import timeline
from coordd.state.file import free_pages
from coordd.state.file.connections import (
    FAILURES,
    GARBLED,
    LASTING,
    closed_on_error,
    connect,
    connect_to_read,
    has_content,
    opened_to_read,
    storage_error,
)
from coordd.state.file.scrub import integrity_error
from coordd.state.file.tables import MODULUS
from coordd.state.keys import retention
from coordd.state.keys.read_ahead import ReadAhead
from coordd.state.leader_queries import LeaderQueries
from coordd.state.levels import require_format, require_supported
from coordd.state.limits import Limits
from coordd.state.locks import locks, sessions
from coordd.state.rows import Rows
from coordd.state.schema import MetaRow
from coordd.state.services import prepared_queries, server_statuses
from coordd.state.stream.changelog import Changelog
from coordd.state.stream.feeds import Feeds
from coordd.state.topics import KV, Topic
from coordd.types import Configuration, Index, Term

_META = "machine"
PAGE_CACHE_MIB = 256
_HELD_ENTRIES, _HELD_BYTES, _HELD_WORK = 1024, 4 << 20, 20_000
"""A transaction that reaches one of these limits is committed. A rollback has to repeat its work."""
_NEVER_SPILL = 2**31 - 1
"""A number of dirty pages that SQLite's cache never reaches."""
_ROLLED_BACK = "SQLite has rolled back applied entries, probably for lack of memory: restart the server"
_MANY_CHANGES, _MANY_STEPS = 4_096, 131_072
"""After more changed topics or steps, the cached indexes of prefixes are dropped instead of updated."""
_UNREADABLE = (struct.error, *UNREADABLE)
"""Errors from decoding an entry. `struct.error` means a truncated command header."""
_UNDO_THEMSELVES = (Transaction, PrepareTransaction, DecideTransaction, FinishRestore)


class _CommandBugError(Exception):
    """A command hit a bug, and may have made partial changes."""


class Applied(msgspec.Struct, frozen=True):
    """The outcome of applying one entry. `client` and `number` come from its header, and are 0 if
    it has none. `result` is None if the entry is not a command."""

    index: Index
    client: int
    number: int
    result: Result | None


class QueryAnswer(NamedTuple):
    """A query result, with the index of the last change to the query's topics (at least 1).

    `filtered` means that the token may not see everything the query could return. In that case
    `index` reveals hidden changes and must not leave the server.
    """

    index: Index  # type: ignore[assignment]  # hides tuple.index, which is never called
    value: QueryResult
    filtered: bool


class Machine(LeaderQueries):
    """The replicated state in one file. It must be used by one thread at a time."""

    def __init__(self, connection: sqlite3.Connection, limits: Limits) -> None:
        """Wrap an open connection. Use `open` instead."""
        self._connection = connection
        self._rows = Rows(connection, limits)
        self.meter = self._rows.meter
        self.clients = Clients(self._rows)
        self._commands = Commands(self._rows, self.clients)
        self._authorizers = Authorizers(self._rows)
        self._read_ahead = ReadAhead(self._rows)
        self._is_loaded = False
        self.feeds = Feeds(self._rows)
        self.applied: Index = 0
        self.applied_term: Term = 0
        self.state_time = 0
        """The replicated clock, in nanoseconds. It never decreases."""
        self.configuration_index: Index = 0
        self._configuration_text = ""
        self.held: list[tuple[Term, bytes]] = []
        """Entries that were applied, but are not committed in the file yet."""
        self._held_bytes = self._held_work = 0
        self.max_held_bytes = _HELD_BYTES
        """Less on a small disk, where a large transaction would not fit."""
        self._undoable = False
        """Whether each command runs in a savepoint of its own: from a bug until the next commit."""
        self.fault: Exception | None = None
        """The last unexpected exception raised by a command."""
        self.digests: dict[str, int] = {}
        """The committed digests of the tables, by name."""
        self._counts: dict[str, int] = {}
        """The committed numbers of rows, by table."""
        self.aborted_at: Index = 0
        """Index of the last entry that a rolled back batch had begun."""
        self.changes: set[Topic] = set()
        """Topics that the last `apply` has touched."""
        self._changes_by_entry: dict[Index, set[Topic]] | None = None
        """The same topics by entry, until `publish`. None if the history of topics can't need them."""
        self._is_applying = False
        self._may_spill = True

    @classmethod
    def open(
        cls, path: str, *, limits: Limits | None = None, examined: bool = False, cache_mib: int = PAGE_CACHE_MIB
    ) -> "Machine":
        """Open a state file and verify it, or create one. `path` may be ":memory:".

        With `examined` the file may be changed before it is verified, because `open_as_it_is` has
        just checked it, or it was received whole. Verifying it over the connection that will serve
        fills the cache.

        Raises: DamagedError if the rows are not those that were written, DiskFullError,
        StorageError if the file can't be used, UnsupportedError if a newer version has written it.
        """
        if not examined and (ready := cls.open_as_it_is(path, limits=limits, cache_mib=cache_mib)):
            return ready
        machine = cls(connect(path, cache_mib), limits or Limits())
        with closed_on_error(path, machine._connection):
            machine._rows.create_missing()
            machine._load()
            _require_whole(path, machine)
            free_pages.convert(machine._connection, path)
            lookups.create(machine._rows)
        return machine

    @classmethod
    def open_as_it_is(cls, path: str, *, limits: Limits | None = None, cache_mib: int = PAGE_CACHE_MIB) -> Self | None:
        """Open and verify a state file without changing anything on the disk. Raises the errors of
        `open`. Returns None if there is no state yet, or if `open` has to change the file first."""
        if not has_content(path):
            return None
        with opened_to_read(path) as reader:  # while this is open, closing the other one leaves the WAL as it is
            (mode,) = reader.execute("PRAGMA journal_mode").fetchone()
            connection = connect(path, cache_mib) if mode == "wal" else reader
            with closed_on_error(path, connection):
                machine = cls(connection, limits or Limits())
                if _check(path, machine) and connection is not reader:
                    lookups.create(machine._rows)
                    return machine
            connection.close()
        return None

    # --- changing ---------------------------------------------------------------------------------------------------

    def apply(
        self,
        first: Index,
        entries: Iterable[tuple[Term, bytes]],
        *,
        held: bool = False,
        budget: int | None = None,
        pause: Callable[[], bool] | None = None,
    ) -> list[Applied]:
        """Apply entries in order, starting at index `first`. Raises: see the module docstring.

        `entries` is consumed lazily, one entry after the previous is applied, so an iterator can
        stop early. With `held`, the commit may be deferred until a later batch or `commit`, and
        all changed pages stay in memory until then.

        If an entry exceeds `budget`, the batch is rolled back and OverBudgetError is raised. With
        `pause` it continues instead, as `Meter.run` describes, and the caller must `publish` it.
        """
        if first != self.applied + 1:
            invariant(False, "the log is applied in order", first=first, applied=self.applied)
        self._rows.changes = set()
        # During a pause, a reader may begin to track topics.
        self._changes_by_entry = {} if pause is not None or self._rows.changelog.topics else None
        if budget is None:
            applied = self._attempt(first, entries, held)
        else:
            applied = self.meter.run(partial(self._attempt, first, entries, held), budget, pause)
        if pause is None:
            self.publish(first)
        return applied

    def publish(self, first: Index) -> None:
        """Update the caches and the change logs after the batch that began at `first`."""
        rows = self._rows
        self.changes = rows.changes
        rows.key_log.commit(first, self.applied)
        by_entry, self._changes_by_entry = self._changes_by_entry, None
        if by_entry is not None and rows.changelog.topics:
            for index in range(first, self.applied + 1):
                rows.changelog.topics.record(index, by_entry[index])
        if rows.touches:
            rows.changelog.record(touch for touch in rows.touches if touch.index >= first)
            rows.touches.clear()
        if len(self.changes) > _MANY_CHANGES or len(self.changes) * rows.prefix_indexes.steps_per_key > _MANY_STEPS:
            rows.prefix_indexes.forget()
        elif rows.prefix_indexes.known:
            for topic in self.changes:
                if topic[0] == KV:
                    rows.prefix_indexes.changed(topic[1], rows.topic_index(topic))
        if ("acl",) in self.changes:
            self._authorizers.invalidate(self.changes)
            invalidation.record(rows)

    def read_ahead(self, first: Index, entries: Sequence[tuple[Term, bytes]]) -> Iterator[tuple[Term, bytes]]:
        """Yield the same entries for `apply`, and read the rows that they will change in bulk."""
        return self._read_ahead.entries(first, entries)

    def commit(self) -> None:
        """Commit the applied entries. Raises the same errors as `apply`, in which case the entries
        stay held."""
        if self.held:
            self._attempt(self.applied + 1, (), held=False)

    def _attempt(self, first: Index, entries: Iterable[tuple[Term, bytes]], held: bool) -> list[Applied]:
        before, entries = len(self.held), iter(entries)
        self._is_applying = True
        try:
            try:
                applied = self._take(first, entries, held)
            except _CommandBugError:
                taken = self.held[before:]
                self._roll_back(before)
                self._rows.changes = set()
                self._undoable = True
                applied = self._take(first, chain(taken, entries), held)
            enough = len(self.held) >= _HELD_ENTRIES or self._held_bytes >= self.max_held_bytes
            self.meter.lift()
            if enough or self._held_work >= _HELD_WORK or not (held and self.held):
                self._finish()
                self._connection.execute("COMMIT")
                self.held, self._held_bytes, self._held_work, self._undoable = [], 0, 0, False
                self._note_digests()
                for table in self._rows.tables:
                    table.note_commit()
                self._allow_spill(True)
        except FAILURES as error:
            self._roll_back(before)
            raise storage_error(error) from error
        except BaseException:
            self._roll_back(before)
            raise
        finally:
            self._is_applying = False
        return applied

    def _take(self, first: Index, entries: Iterable[tuple[Term, bytes]], held: bool) -> list[Applied]:
        self._allow_spill(not held)
        if not self._connection.in_transaction:
            if self.held:
                raise StorageError(_ROLLED_BACK)
            self._connection.execute("BEGIN IMMEDIATE")
        applied, meter, used, rows = [], self.meter, self.meter.used, self._rows
        by_entry = self._changes_by_entry
        for index, item in enumerate(entries, first):
            meter.next_item()
            term, entry = item
            self.held.append(item)
            self._held_bytes += len(entry)
            if by_entry is None:
                applied.append(self._entry(index, term, entry))
                continue
            changes, rows.changes = rows.changes, set()
            applied.append(self._entry(index, term, entry))
            by_entry[index] = rows.changes
            changes |= rows.changes
            rows.changes = changes
        if held:
            rows.flush_except_keys(self._deferred_flush)
        else:
            rows.flush()
        self._held_work += meter.used - used
        return applied

    @contextmanager
    def _deferred_flush(self) -> Iterator[None]:
        """Enclose the flush of changes that earlier batches have left buffered. It needs no disk space
        (`_allow_spill`). It is outside the budget, unless the current batch has added many changes."""
        if self._is_applying:
            with self.meter.unlimited() if self._rows.buffer_usage() < 2 else nullcontext():
                yield
            return
        used = self.meter.used
        try:
            if not self._connection.in_transaction:  # each row would be committed, without its digest
                raise StorageError(_ROLLED_BACK)
            with self.meter.unlimited():
                yield
        except FAILURES as error:
            self.close()  # applied changes are lost, so the transaction must never be committed
            raise _fatal(storage_error(error)) from error
        except MemoryError as error:
            self.close()
            raise StorageError("the replicated state can't be written (out of memory): restart the server") from error
        self._held_work += self.meter.used - used

    def _allow_spill(self, allowed: bool) -> None:
        """Set whether SQLite may spill dirty pages to the WAL, which is its only write before a commit.
        Even a query can cause a spill, and on a full disk that would roll back the held entries."""
        if allowed != self._may_spill:
            with self.meter.unlimited():
                self._connection.execute(f"PRAGMA cache_spill = {1 if allowed else _NEVER_SPILL}")
            self._may_spill = allowed

    def _entry(self, index: Index, term: Term, entry: bytes) -> Applied:
        kind = entry[0] if entry else None
        self.applied = self._rows.index = index
        self._rows.happened = 0
        if term != self.applied_term:
            self._rows.changelog.record_term(index, term)
        self.applied_term = term
        if kind == COMMAND:
            try:
                header, body = decode_command(entry)
                command: Command = command_decoder.decode(body)
            except _UNREADABLE as error:
                raise InvariantError(f"this version can't read the command at index {index}: {error}") from error
            return Applied(index, header.client, header.number, self._command(header, command))
        if kind == CONFIGURATION:
            before = self._rows.configuration
            try:
                self._rows.configuration = after = decode_configuration(entry)
            except _UNREADABLE as error:
                raise InvariantError(f"this version can't read the configuration at index {index}: {error}") from error
            if before is not None:
                timeline.note_servers(self._rows, before, after)
                server_statuses.wake_watchers(self._rows)
            self._configuration_text = msgspec.json.encode(after).decode()
            self.configuration_index = index
        else:
            invariant(kind == NOOP, "unknown kind of log entry", index=index, kind=kind)
        return Applied(index, 0, 0, None)

    def _command(self, header: CommandHeader, command: Command) -> Result:
        """Apply a command, and the deferred work that may share its revision.

        From feature level 13 on, that work waits for the leader's `ExpireClients`, unless it is
        related to the command and can't contradict its result.
        """
        rows = self._rows
        rows.term = self.applied_term
        rows.released = 0
        rows.granted.clear()
        if header.state_time > self.state_time:
            self.state_time = header.state_time
        rows.now = self.state_time
        is_isolated = type(command) in USING_KEYS and rows.feature_level >= levels.ISOLATED_KEY_COMMANDS
        if rows.now >= rows.next_due:
            locks.note_due(rows, only_key_delays=is_isolated)
        known = self.clients.known_result(header) if header.client else None
        result = self._run(command) if known is None else known
        if is_tick := type(command) is ExpireClients:
            retention.clean_up(rows)
        if (
            rows.ending_sessions.count
            and not is_isolated
            and (is_tick or rows.released or rows.feature_level < levels.ISOLATED_KEY_COMMANDS)
        ):
            sessions.end_waiting(rows)
        if rows.unsettled:
            locks.settle(rows)
        if rows.topics.count > rows.max_topics:
            rows.reap_topics()
        if header.client and known is None:
            self.clients.record(header, result)
        return refusals.failure(result, self.applied, self.feature_level) if type(result) is Refused else result

    def _run(self, command: Command) -> Result | Refused:
        try:
            if not self._undoable or isinstance(command, _UNDO_THEMSELVES):
                return self._commands.run(command)
            with self._rows.all_or_nothing():
                try:
                    return self._commands.run(command)
                except Refused as refusal:  # what it has noted about locks stays, as without a savepoint
                    return refusal.with_traceback(None)
        except Refused as refusal:
            return refusal.with_traceback(None)
        except LASTING:
            raise
        except Exception as error:
            if not self._undoable:
                raise _CommandBugError from error
            self.fault = error
            return Refused(Internal.BUG)

    def _finish(self) -> None:
        """Write everything that was kept in memory into the transaction."""
        self.clients.flush()
        self._rows.meta.put(self._meta())
        self._rows.flush()
        self._rows.store_digests()

    def _roll_back(self, before: int) -> None:
        """Return to the state after the first `before` held entries."""
        held, self.held, self._held_bytes, self._held_work = self.held[:before], [], 0, 0
        self.aborted_at = self.applied
        try:
            with self.meter.unlimited():
                if self._connection.in_transaction:
                    self._connection.execute("ROLLBACK")
                self._load()
                self._rows.touches.clear()
                if held:
                    self._rows.changes = set()
                    self._take(self.applied + 1, held, held=True)
        except (DiskFullError, *GARBLED) as error:
            raise _fatal(error if isinstance(error, DiskFullError) else storage_error(error, done="read")) from error

    # --- reading ----------------------------------------------------------------------------------------------------

    def query(self, query: Query, authorizer: Authorizer, accessor: str = "", date: int = 0) -> QueryAnswer:
        """Answer a query, omitting rows that the authorizer denies. A prepared query can't use a
        token that has expired by `date`. Raises: InvalidError if the result is too large."""
        if isinstance(query, ServiceHealth) and (chooses := prepared_queries.choosing(self._rows, query)) is not None:
            return self._chosen(query, chooses, authorizer, date)
        value = queries.answer(self._rows, query, authorizer, accessor)
        if type(value) is KeyDelta:
            return QueryAnswer(max(1, self.applied), value, False)
        if queries.is_restricted(query, authorizer):  # the index of its topics would take a scan of hidden keys
            return QueryAnswer(max(1, self.applied), value, True)
        topics = self.topics(query)
        if type(query) is KvRead and any(topic[0] != KV for topic in topics):  # a prefix's index takes a scan
            return QueryAnswer(max(1, self.applied), value, False)
        return QueryAnswer(max(1, self.topic_index(topics)), value, False)

    def cached_answer(self, query: Query) -> QueryAnswer | None:
        """Return the answer to a `KvGet` whose key is in the row cache, and None for any other
        query. This needs no budget. The caller must authorize the query."""
        rows = self._rows
        if type(query) is not KvGet or rows.homes.count:  # with a shard map, the key may have moved
            return None
        if (row := rows.kv.peek(query.key)) is None:
            return None
        return QueryAnswer(max(1, row.modify_index, rows.restored_at), views.pairs((row,)), False)

    def _chosen(self, query: ServiceHealth, chooses: PreparedQuery, authorizer: Authorizer, date: int) -> QueryAnswer:
        """Return the instances that a prepared query selects, with the permissions of its token.
        The result is not paginated, because a cursor would reveal other instances."""
        if chooses.token and chooses.mesh == query.mesh and self.acl_enabled:
            authorizer = self._authorizers.of_accessor(chooses.token, date)
        query = msgspec.structs.replace(query, after=None, only_index=False)
        result = queries.answer(self._rows, query, authorizer, "")
        value = Health(select_instances(chooses, result)) if isinstance(result, Health) else result
        return QueryAnswer(
            max(1, self.topic_index(self.topics(query))), value, queries.is_restricted(query, authorizer)
        )

    def failing_over(self, request: ServiceHealth, datacenter: str, date: int = 0) -> PreparedQuery | None:
        """Return the prepared query that may fail over to this datacenter with its own token, or
        None if the caller's token applies."""
        query = prepared_queries.choosing(self._rows, request)
        if query is None or not (query.token and self.acl_enabled and query.mesh == request.mesh):
            return None
        goes_there = query.nearest_datacenters or datacenter in query.datacenters
        may_read = self._authorizers.of_accessor(query.token, date).allows("service", query.service, "read")
        return query if goes_there and may_read else None

    def index_of(self, query: Query, authorizer: Authorizer) -> Index | None:
        """Return the index that the result would have, or None if the query must be run to find
        out."""
        if (isinstance(query, ServiceHealth) and query.prepared) or queries.is_restricted(query, authorizer):
            return None
        if self._rows.homes.count:  # the keys may have moved
            return None
        return max(1, self.topic_index(self.topics(query)))

    @property
    def rewritten_at(self) -> Index:
        return self._rows.rewritten_at

    def topics(self, query: Query) -> tuple[Topic, ...]:
        return queries.topics(query)

    def topic_index(self, topics: Iterable[Topic]) -> Index:
        return max((self._rows.topic_index(topic) for topic in topics), default=0)

    def authorizer(self, secret: str) -> tuple[str, Authorizer] | None:
        """Return the accessor and the authorizer of the token with this secret, or None if there is
        none. "" stands for the anonymous token."""
        return self._authorizers.of(secret)

    def accessor_is_free(self, accessor: str) -> bool:
        return accessor_is_free(self._rows, accessor)

    def begins_to_follow(self, command: FollowKeys) -> bool:
        """Return whether the command starts a mirror, which makes local keys read-only."""
        return mirror.begins(self._rows, command)

    def refusal(self, command: Command, date: int = 0) -> Failure | None:
        """Return the failure of a command that requires no permission, if it is certain to fail, or
        None. That includes an invitation that has expired by `date`."""
        refused = self._commands.refusal(command, date)
        return refusals.failure(refused, self.applied, self.feature_level) if refused is not None else None

    # --- budgets ----------------------------------------------------------------------------------------------------

    def count_steps(self, cpu_clock: Callable[[], float] | None = None) -> None:
        """Charge SQLite's steps to the meter too."""
        self.meter.count_steps(self._connection, cpu_clock)

    def snapshot(self, path: str) -> "Machine | None":
        """Return a read-only state that stays at this index until it is closed, or None if the file
        at `path` is at another index. It blocks checkpoints. Raises: StorageError."""
        connection = connect_to_read(path)
        with closed_on_error(path, connection):
            connection.execute("PRAGMA temp_store = MEMORY")
            connection.execute("BEGIN")
            snapshot = Machine(connection, self._rows.limits)
            snapshot._counts = self._counts
            snapshot._load()
        if snapshot.applied != self.applied:
            snapshot.close()
            return None
        snapshot._rows.prefix_indexes = self._rows.prefix_indexes.copy()
        snapshot._rows.range_counts = self._rows.range_counts
        return snapshot

    def stand_in_for(self, writer: "Machine") -> None:
        """Share the authorizers and change logs of the state that this snapshot replaces until its
        next `publish`."""
        self._authorizers.share(writer._authorizers)
        rows, shared = self._rows, writer._rows
        rows.changelog, rows.token_changes = shared.changelog, shared.token_changes
        rows.key_log = shared.key_log

    def learn_from(self, snapshot: "Machine") -> None:
        """Cache the indexes of prefixes that were too large to scan within a budget."""
        self._rows.prefix_indexes.learn(snapshot._rows.prefix_indexes, snapshot.applied, self.applied)

    # --- the file ---------------------------------------------------------------------------------------------------

    @property
    def digest(self) -> int:
        """A hash of all rows and the log position. It is identical on all servers at the same
        index, even with uncommitted entries."""
        clients, meta = self._rows.clients, self._rows.meta
        digest = sum(table.digest for table in self._rows.tables)
        if self.held:
            digest += sum(table.buffered_digest() for table in self._rows.tables if table.changed)
            digest += clients.digest_with(self.clients.changed()) - clients.digest
            digest += meta.digest_with([self._meta()]) - meta.digest
        return digest % MODULUS

    @property
    def row_counts(self) -> dict[str, int]:
        return {table.name: table.count for table in self._rows.tables}

    def verify(self) -> bool:
        """Return whether the rows match their stored digests, and the indexes match the rows."""
        whole = all(table.recompute() == table.digest for table in self._rows.tables)
        return whole and not integrity_error(self._connection)

    @property
    def configuration(self) -> Configuration | None:
        return self._rows.configuration

    def _note_digests(self) -> None:
        self.digests = {table.name: table.digest for table in self._rows.tables}
        self._counts = self.row_counts

    def checkpoint(self) -> bool:
        """Commit, and sync the file. Returns whether everything in the write-ahead log has been
        moved into the file. Never waits for readers."""
        self.commit()
        try:
            busy, frames, copied = self._connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
        except FAILURES as error:
            raise storage_error(error) from error
        return bool(busy == 0 and frames == copied)

    def file_usage(self) -> free_pages.FileUsage:
        """Raises: StorageError."""
        return free_pages.usage(self._connection)

    def release_pages(self, size: int) -> None:
        """Commit, and return up to `size` bytes of free pages. Raises: DiskFullError, StorageError."""
        self.commit()
        free_pages.release(self._connection, size)

    def close(self) -> None:
        self._commands.close()
        self._connection.close()

    def _load(self) -> None:
        rows = self._rows
        rows.load(self._counts)
        self._note_digests()
        self.clients.forget()
        rows.unsettled.clear()
        meta = rows.meta.get(_META) or MetaRow(_META, 0, 0, 0, 0, 0, FIRST, 0, "")
        self.applied, self.applied_term, self.state_time = meta.applied, meta.applied_term, meta.state_time
        self.configuration_index = meta.configuration_index
        self._configuration_text = text = meta.configuration
        rows.configuration = msgspec.json.decode(text, type=Configuration) if text else None
        rows.topic_floor, rows.acl_enabled, rows.feature_level = meta.topic_floor, meta.acl_enabled, meta.feature_level
        rows.now, rows.index = meta.state_time, meta.applied
        rows.next_due = locks.first_due(rows)
        rows.rewritten_at = rows.last_commit_index = meta.applied
        if not self._is_loaded:  # a rollback reapplies what it has undone, so caches and change logs stay valid
            rows.token_changes = RecentChanges(meta.applied)
            self._is_loaded, rows.changelog = True, Changelog(meta.applied, meta.applied_term)

    def _meta(self) -> MetaRow:
        rows, position = self._rows, (self.applied, self.applied_term, self.state_time)
        known = rows.topic_floor, rows.acl_enabled, rows.feature_level
        return MetaRow(_META, *position, *known, self.configuration_index, self._configuration_text)


def _fatal(error: StorageError) -> StorageError:
    """Return the error for a loss of applied entries, after which the caller must not wait for space."""
    return StorageError(str(error)) if isinstance(error, DiskFullError) else error


def examine(path: str, limits: Limits | None = None) -> None:
    """Verify a state file, if there is one. Raises: DamagedError, StorageError, UnsupportedError."""
    if has_content(path):
        with opened_to_read(path) as connection:
            _check(path, Machine(connection, limits or Limits()))


def _check(path: str, machine: Machine) -> bool:
    """Verify the file. Return False if it is intact but lacks tables or indexes that this version
    uses."""
    version = machine._rows.version()
    if version == 0:
        if machine._connection.execute("SELECT 1 FROM sqlite_schema").fetchone():
            raise DamagedError(f"{path} is a database, but holds no replicated state")
        return False
    require_format(path, version)
    complete = not machine._rows.leave_out_missing()
    machine._load()
    _require_whole(path, machine)  # first: a damaged level must not look like that of a newer version
    require_supported(path, machine.feature_level)
    return complete


def _require_whole(path: str, machine: Machine) -> None:
    if not machine.verify():
        raise DamagedError(f"{path} is damaged: its rows do not match their stored digest")
