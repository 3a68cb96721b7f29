"""The test harness of the state machine, and helpers that the state tests share."""

import sqlite3
from collections.abc import Callable
from contextlib import closing
from hashlib import sha256
from pathlib import Path
from typing import Any, ClassVar
from weakref import WeakSet

import msgspec

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.access.rules import parse_rules
from coordd.messages import command as c
from coordd.messages import levels
from coordd.messages.archive import ArchiveInfo, BeginRestore, FinishRestore, RestoreRows
from coordd.messages.entry import CommandHeader, encode_command, encode_configuration
from coordd.messages.query import Query, QueryResult
from coordd.state.limits import Limits
from coordd.state.machine import Machine, QueryAnswer
from coordd.state.topics import KV, KV_PREFIX, Topic
from coordd.types import Configuration, Member, ServerId
from tests.support.state.empty import open_state

SECOND = 1_000_000_000
LOCK_FLAGS, SEMAPHORE_FLAGS = 0x2DDCCBC058A50C18, 0xE0F69A2BAA414DE0
"""The flags with which Consul's clients mark the keys of locks and semaphores."""
CONFIGURATION = Configuration(
    "cluster", "test", (Member(ServerId("a#00"), "127.0.0.1:1", "127.0.0.1:2", "k" * 40, voter=True),)
)


def entry(
    command: c.Command, time: int = 0, client: int = 0, number: int = 0, lowest: int = 0, author: str = ""
) -> bytes:
    return encode_command(CommandHeader(time, client, number, lowest, author), c.encode(command))


def hashed(secret: str) -> bytes:
    return sha256(secret.encode()).digest()


def with_rules(text: str) -> Authorizer:
    return Authorizer([parse_rules(text)])


class StateHarness:
    """A state machine that applies one command at a time, and records its log.

    Commands get the next index, and the values of the attributes `term`, `time` and `author`.
    """

    opened: ClassVar[WeakSet[StateHarness]] = WeakSet()

    def __init__(self, path: str = ":memory:", limits: Limits | None = None, level: int = levels.FIRST) -> None:
        self.opened.add(self)
        self.machine = open_state(path, limits)
        self.time = SECOND
        self.term = 1
        self.author = ""
        self.log: list[tuple[int, bytes]] = []
        if level != levels.FIRST:
            self.raise_level(level)

    @property
    def index(self) -> int:
        return self.machine.applied

    def run(self, command: c.Command, client: int = 0, number: int = 0, lowest: int = 0) -> c.CommandResult:
        data = entry(command, self.time, client, number, lowest or number, self.author)
        self.log.append((self.term, data))
        (applied,) = self.machine.apply(self.machine.applied + 1, [(self.term, data)])
        assert (applied.index, applied.client, applied.number) == (self.machine.applied, client, number)
        assert applied.result is not None
        return applied.result

    def done(self, command: c.Command) -> c.Done:
        """Apply a command, and assert that it took effect."""
        result = self.run(command)
        assert isinstance(result, c.Done), result
        assert result.ok, result
        return result

    def refused(self, command: c.Command) -> None:
        """Apply a command, and assert that its precondition failed and that no row changed."""
        before = self.content()
        assert self.run(command) == c.Done(self.index, ok=False)
        assert self.content() == before

    def failed(self, command: c.Command, code: str = "invalid") -> str:
        """Apply a command, assert that it fails with `code` and changes no row, and return the message."""
        before = self.content()
        result = self.run(command)
        assert isinstance(result, c.Failure), result
        assert result.code == code, result
        assert result.text
        assert self.content() == before
        return result.text

    def raise_level(self, level: int = levels.SUPPORTED) -> None:
        self.done(c.RaiseFeatureLevel(self.term, level))

    def configure(self, cluster_id: str, name: str, *members: Member) -> None:
        self.machine.apply(
            self.index + 1, [(self.term, encode_configuration(Configuration(cluster_id, name, members)))]
        )

    def tick(self, seconds: float = 0) -> None:
        """Advance the time, and apply the leader's empty command, in which waits and lock delays expire."""
        self.time += int(seconds * SECOND)
        self.done(c.ExpireClients(self.term, ()))

    def restore_tables(self, *, access_control: bool = False, **tables: list[tuple[Any, ...]]) -> c.Done:
        """Restore an archive of feature level 1 that has only these rows."""
        self.done(BeginRestore("r", ArchiveInfo(1, 1, 0, 1, access_control)))
        if tables:
            self.done(RestoreRows("r", 0, msgspec.msgpack.encode(list(tables.items()))))
        return self.done(FinishRestore("r", 1 if tables else 0))

    def grant(self, command: c.Command) -> c.LockGrant:
        result = self.run(command)
        assert isinstance(result, c.LockGrant), result
        return result

    def ask(self, query: Query, authorizer: Authorizer = ALLOW_ALL) -> QueryAnswer:
        return self.machine.query(query, authorizer)

    def value(self, query: Query, authorizer: Authorizer = ALLOW_ALL) -> QueryResult:
        return self.ask(query, authorizer).value

    def get[T](self, kind: type[T], query: Query, authorizer: Authorizer = ALLOW_ALL) -> T:
        """Run a query, and assert that its result has the type `kind`."""
        return result_of(self.machine, kind, query, authorizer)

    def authorizer(self, secret: str) -> Authorizer:
        """Return the authorizer of a token, which must exist."""
        identity = self.machine.authorizer(secret)
        assert identity is not None
        return identity[1]

    def sqlite_steps(self, work: Callable[[], object]) -> int:
        """Return the number of SQLite instructions that `work` runs."""
        steps = list[None]()
        self.machine._connection.set_progress_handler(lambda: steps.append(None), 1)
        work()
        self.machine._connection.set_progress_handler(None, 1)
        return len(steps)

    def content(self) -> dict[str, list[tuple[Any, ...]]]:
        """Return the rows of all tables except `meta`."""
        content = rows(self.machine)
        del content["meta"]
        return content

    def node(self, name: str = "n1", status: str | None = "passing") -> None:
        self.done(c.Register(name, "10.0.0.1"))
        if status == "passing":
            self.done(c.SetNodeStatus(self.term, (c.NodeStatus(name, "passing"),)))

    def session(self, name: str = "s1", **overrides: Any) -> str:
        """Create a session, by default with a TTL of ten seconds and no node."""
        fields: dict[str, Any] = {"node": "", "ttl_ms": 10_000, "node_checks": (), **overrides}
        self.done(c.CreateSession(name, **fields))
        return name

    def close(self) -> None:
        self.machine.close()


def result_of[T](machine: Machine, kind: type[T], query: Query, authorizer: Authorizer = ALLOW_ALL) -> T:
    value = machine.query(query, authorizer).value
    assert isinstance(value, kind), value
    return value


def trace(machine: Machine) -> list[str]:
    """Return a list that collects the SQL statements that the machine runs from now on."""
    statements: list[str] = []
    machine._connection.set_trace_callback(statements.append)
    return statements


def execute_sql(path: Path, sql: str) -> None:
    """Change a database file on a separate connection."""
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute(sql)


def rows(machine: Machine) -> dict[str, list[tuple[Any, ...]]]:
    """Return the rows of all tables except `digests`, bypassing the caches. Buffered rows are flushed first."""
    machine._rows.flush()
    connection = machine._connection
    names = [
        name for (name,) in connection.execute("SELECT name FROM sqlite_schema WHERE type = 'table' ORDER BY name")
    ]
    return {
        name: sorted(connection.execute(f"SELECT * FROM {name}").fetchall(), key=repr)
        for name in names
        if name != "digests"
    }


def covers(watched: Topic, changed: Topic) -> bool:
    """Return whether a change of the topic `changed` concerns a watcher of `watched`."""
    if watched[0] == KV_PREFIX:
        return changed[0] == KV and changed[1].startswith(watched[1])
    return watched == changed


def checksums(directory: Path) -> dict[str, str]:
    return {path.name: sha256(path.read_bytes()).hexdigest() for path in directory.iterdir()}
