"""Applies the committed log to the model.

Only whether a command succeeded is taken from the servers' results: other tests check conditions and locks.
A recursive deletion follows docs/reference/keys.md: the model ignores the command's `until`, and spares the keys that
changed after the first step.
"""

import time
from collections import Counter

from coordd.messages import command as c
from coordd.messages.entry import COMMAND, NOOP, decode_command
from coordd.messages.key_versions import DisableVersions, EnableVersions, PurgeVersions
from coordd.messages.keyspace import Choice, DeleteRange, KvChange, Put
from coordd.state.machine import Applied
from coordd.types import Index
from tests.correctness.sim.agents.cluster import accessor_of
from tests.correctness.sim.agents.versions.model import Change, Content, Model, Pair
from tests.support.deletions import ATOMIC_KEYS


def _subject_of(write: object) -> str | None:
    """Return the first key, prefix or session that a client's write names, or None for other commands."""
    match write:
        case (
            c.KvPut(name)
            | c.KvDelete(name)
            | c.KvDeleteTree(name)
            | c.DestroySession(name)
            | Put(name)
            | DeleteRange(name)
        ):
            return name
        case c.Transaction(steps):
            return _subject_of(steps[0].change)
        case KvChange(operation) | Choice(success=[operation, *_]):
            return _subject_of(operation)
    return None


class Replay:
    def __init__(self, model: Model, counts: Counter[str]) -> None:
        self.index = 0
        self.senders: dict[str, str] = {}
        """The token of each write in flight, by the first key, prefix or session that the write names."""
        self.sessions: dict[str, c.CreateSession] = {}
        self._model = model
        self._counts = counts
        self._pairs: dict[str, Pair] = {}
        self._descriptions: dict[str, str] = {}
        self._applied_writes: set[tuple[int, int]] = set()
        self._open_deletions: dict[tuple[str, str], Index] = {}
        self._deletion_starts: dict[str, Index] = {}
        """The first step of each unfinished large deletion, by prefix."""
        self._split_by_leader: set[str] = set()
        """The prefixes among these whose deletion is a single command, which a new leader begins again."""

    def on_entry(self, entry: bytes, applied: Applied) -> None:
        if applied.index <= self.index:
            return
        if entry[0] != COMMAND:
            while entry[0] == NOOP and self._split_by_leader:
                self._deletion_starts.pop(self._split_by_leader.pop(), None)
            return
        header, encoded = decode_command(entry)
        command = c.command_decoder.decode(encoded)
        self.index, self._model.now = applied.index, max(self._model.now, header.state_time)
        if header.client and (header.client, header.number) in self._applied_writes:
            self._counts["entries: duplicate"] += 1
            return
        self._applied_writes.add((header.client, header.number))
        is_ok = isinstance(command, c.KvDeleteTree) or getattr(applied.result, "ok", True)
        if not is_ok or isinstance(applied.result, c.Failure):
            self._counts["entries: failed"] += 1
        elif isinstance(command, c.KvDeleteTree):
            self._apply_deletion_step(command, is_leaders=not header.client and command.in_parts)
        else:
            self._apply(command)

    def _apply_deletion_step(self, command: c.KvDeleteTree, *, is_leaders: bool) -> None:
        prefix = command.prefix
        if len(self._to_delete(prefix)) >= ATOMIC_KEYS:
            self._deletion_starts.setdefault(prefix, self.index)
            if is_leaders:
                self._split_by_leader.add(prefix)
        self._apply(command)
        if not is_leaders and not self._to_delete(prefix):
            self._deletion_starts.pop(prefix, None)
            self._counts["deletions: spared a key"] += any(key.startswith(prefix) for key in self._pairs)

    def _to_delete(self, prefix: str) -> list[str]:
        start = self._deletion_starts.get(prefix, self.index)
        return sorted(key for key, pair in self._pairs.items() if key.startswith(prefix) and pair.modify_index <= start)

    def _apply(self, command: c.Command) -> None:
        match command:
            case EnableVersions():
                self._model.enable(command)
            case DisableVersions(prefix):
                self._model.disable(prefix)
            case PurgeVersions(key):
                self._model.purge(key)
            case c.AclPutToken():
                self._descriptions[command.accessor] = command.description
            case c.CreateSession():
                self.sessions[command.id] = command
            case c.ExpireSessions(sessions=sessions):
                for session, _ in sessions:
                    self._end_session(session)
                self._model.commit(self._pairs, self._change(command, ""), "expire")
            case _ if (subject := _subject_of(command)) is not None:
                self._write(command)
                change = self._change(command, accessor_of(self.senders[subject]))
                self._model.commit(self._pairs, change, "expire" if isinstance(command, c.DestroySession) else "delete")

    def _change(self, command: c.Command, accessor: str) -> Change:
        first = self.index
        if isinstance(command, c.KvDeleteTree):
            first = self._open_deletions.pop((accessor, command.prefix), first)
            if self._to_delete(command.prefix):
                self._open_deletions[accessor, command.prefix] = first
            self._counts["entries: continued deletion"] += first != self.index
        return Change(first, self.index, accessor, self._descriptions.get(accessor, ""), time.time_ns())

    def _write(self, write: object) -> None:
        match write:
            case c.KvPut():
                self._consul_put(write)
            case Put():
                self._etcd_put(write)
            case c.KvDelete(key) | DeleteRange(key, None):
                self._pairs.pop(key, None)
            case DeleteRange(start, str(end)):
                self._pairs = {key: pair for key, pair in self._pairs.items() if not start <= key < end}
            case c.KvDeleteTree(prefix, in_parts):
                for key in self._to_delete(prefix)[: ATOMIC_KEYS if in_parts else None]:
                    del self._pairs[key]
            case c.DestroySession(session):
                self._end_session(session)
            case _:
                for step in self._steps(write):
                    self._write(step)

    def _steps(self, write: object) -> list[object]:
        match write:
            case c.Transaction(steps):
                return [step.change for step in steps if step.change]
            case KvChange(operation):
                return [operation]
            case Choice([compare], success, failure):
                pair = self._pairs.get(compare.key)
                return [*(success if compare.number == (pair.modify_index if pair else 0) else failure)]
        raise AssertionError(f"the model does not know {write}")

    def _consul_put(self, put: c.KvPut) -> None:
        old = self._pairs.get(put.key)
        session, lock_index = (old.session, old.lock_index) if old else ("", 0)
        if put.acquire:
            session, lock_index = put.acquire, lock_index + (not session)
        elif put.release:
            session = ""
        else:
            lock_index = 0
        new = Pair(Content(put.value, put.flags), self.index, session, self._deletes_keys(session), lock_index)
        if old is None or old._replace(modify_index=self.index) != new:
            self._pairs[put.key] = new

    def _etcd_put(self, put: Put) -> None:
        old = self._pairs.get(put.key)
        session = old.session if old and old.session and not old.is_ephemeral else put.lease or ""
        content = Content(put.value or b"", old.content.flags if old else 0)
        self._pairs[put.key] = Pair(content, self.index, session, self._deletes_keys(session))

    def _deletes_keys(self, session: str) -> bool:
        return bool(session) and self.sessions[session].behavior == "delete"

    def _end_session(self, session: str) -> None:
        self.sessions.pop(session, None)
        for key in [key for key, pair in self._pairs.items() if pair.session == session]:
            if not (pair := self._pairs.pop(key)).is_ephemeral:
                self._pairs[key] = pair._replace(session="", modify_index=self.index)
