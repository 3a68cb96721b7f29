"""The KV workload. Single keys are checked as registers, and prefixes as sets.

Values are unique, so each value identifies its write.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from coordd.messages.client import Consistency, Read, ReadResult
from coordd.messages.command import Command, CommandResult, Done, KvDelete, KvPut
from coordd.messages.query import KvGet, KvList, KvPairs
from coordd.types import Index
from tests.correctness.sim.checkers.history import History
from tests.correctness.sim.checkers.linearizability import Operation
from tests.correctness.sim.checkers.oracle import model_value
from tests.correctness.sim.checkers.violation import Violation, check
from tests.correctness.sim.clients.requester import Answer
from tests.correctness.sim.virtual.clock import CLOCK_ERROR

if TYPE_CHECKING:
    from tests.correctness.sim.checkers.oracle import Subject
    from tests.correctness.sim.clients.workload import Client


MEMBERS = 6


def check_read(client: Client, subject: Subject, consistency: Consistency, answer: Answer) -> ReadResult | None:
    """Check a read against the oracle, including the age that a stale read reports. Return None for an error."""
    body = answer.body
    if not isinstance(body, ReadResult):
        return None
    env, lowest = client.env, answer.floor
    if consistency == "stale":
        known = body.age_ms >= 0
        lowest = client.oracle.commit_at(answer.sent_at - (body.age_ms + 1) / 1000 * CLOCK_ERROR) if known else 0
        env.counts["stale answers of known age"] += known
    client.oracle.observe_revision(subject, model_value(body.value), lowest)
    env.counts[f"reads {consistency}"] += 1
    return body


class KeyWork:
    def __init__(self, client: Client, deduplicated: bool) -> None:
        self._client = client
        self._rng = client.rng
        self._values = 0
        self._known: dict[str, tuple[tuple[bytes, ...], Index]] = {}
        """Each key's value and modify index at the last read."""
        self._index: dict[str, Index] = {}
        """Each key's index for the next blocking query."""
        self.kinds: dict[str, Callable[[], None]] = {
            "put": self.put,
            "cas": self._cas,
            "chain": self._chain,
            "delete": self._delete,
            "get": self.get,
            "consistent": lambda: self._read(self._key(), "consistent"),
            "stale": lambda: self._read(self._key(), "stale", max_stale=self._rng.choice([0, 0, 100, 1000])),
            "block": self._block,
            "members": self._list,
        }
        if deduplicated:  # without deduplication, unknown outcomes make a set's history too expensive to check
            self.kinds |= {"add": self._add, "remove": self._remove}

    def _key(self) -> str:
        return f"k{self._rng.randrange(self._client.mix.keys)}"

    def value(self, key: str) -> bytes:
        """Return a value that no client has written before."""
        self._values += 1
        value = f"{self._client.name}.{self._values}".encode() + b"." * self._rng.choice([0, 0, 0, 200, 2000])
        self._client.history.attempted[key].add(value)
        return value

    # --- registers ---------------------------------------------------------------------------------------------------

    def put(self) -> None:
        key = self._key()
        value = self.value(key)
        self._change(key, ("put", value), KvPut(key, value), value)

    def _cas(self, key: str = "") -> None:
        key = key or self._key()
        expected, index = self._known.get(key, ((), 0))
        value = self.value(key)
        self._change(key, ("cas", expected, value), KvPut(key, value, cas=index), value)

    def _chain(self) -> None:
        """Read a key, and then compare-and-set it."""
        key = self._key()
        consistency: Consistency = self._rng.choice(["default", "consistent"])
        self._read(key, consistency, then=lambda: self._cas(key))

    def _delete(self) -> None:
        key = self._key()
        expected, index = self._known.get(key, ((), 0))
        if expected:
            self._change(key, ("delete", expected), KvDelete(key, cas=index), None)
        else:
            self._read(key, "default")

    def _change(self, key: str, request: tuple[object, ...], command: Command, value: bytes | None) -> None:
        client, call = self._client, self._client.now

        def changed(result: CommandResult | None) -> None:
            if not isinstance(result, Done):
                client.history.add(("kv", key), History.lost(call, request))
                client.done()
                return
            answer = None if request[0] == "put" else result.ok
            client.history.add(("kv", key), Operation(call, self._client.now, request, answer))
            if result.ok and value is not None:
                client.history.observe_revision(key, value, result.index)
                self._known[key] = (value,), result.index
            client.done("writes")

        client.requester.write(command, changed)

    def get(self) -> None:
        self._read(self._key(), "default")

    def _block(self) -> None:
        """Send a blocking query for a key."""
        key = self._key()
        index = self._index.get(key, 0)
        consistency: Consistency = self._rng.choice(["default", "consistent", "stale", "stale"])
        self._read(key, consistency, index=index, wait=self._rng.choice([200, 1000, 2500]) if index else 0)

    def _read(
        self,
        key: str,
        consistency: Consistency,
        *,
        index: Index = 0,
        wait: int = 0,
        max_stale: int = 0,
        then: Callable[[], None] | None = None,
    ) -> None:
        client, call = self._client, self._client.now

        def answered(answer: Answer | None) -> None:
            body = check_read(client, ("kv", key), consistency, answer) if answer else None
            if body is None or answer is None:
                client.done()
                return
            assert isinstance(body.value, KvPairs)
            pairs = body.value.pairs
            values = tuple(pair.value for pair in pairs)
            for pair in pairs:
                client.history.observe_revision(key, pair.value, pair.modify_index)
            if consistency != "stale":
                client.history.add(("kv", key), Operation(call, self._client.now, ("get",), values))
                self._known[key] = values, pairs[0].modify_index if values else 0
            if max_stale:
                check(
                    0 <= body.age_ms <= max_stale, 12, "a read exceeds max_stale", age=body.age_ms, max_stale=max_stale
                )
                client.env.counts["reads with a bound on age"] += 1
            if wait:
                self._check_wakeup(body, answer, index, wait)
            self._index[key] = body.index
            if then is not None:
                client.env.schedule.after(self._rng.random() * 0.02, then)
            client.done(consistency) if then is None else client.env.counts.update(["operations"])

        client.requester.ask(Read(KvGet(key), consistency, max_stale, index, wait), True, answered)

    def _check_wakeup(self, body: ReadResult, answer: Answer, index: Index, wait: int) -> None:
        """Check that a blocking query returned because of a change or its timeout."""
        client = self._client
        client.env.counts["blocking reads"] += 1
        slept = answer.at - answer.sent_at
        if body.index > index:
            client.env.counts["blocking reads woken"] += 1
        elif slept < 0.8 * wait / 1000:
            raise Violation(15, "a blocking query returned early without a change", index=index, slept=slept, wait=wait)

    # --- sets --------------------------------------------------------------------------------------------------------

    def _set(self) -> str:
        return f"set{self._rng.randrange(self._client.mix.sets)}/"

    def _add(self) -> None:
        name, member = self._set(), f"m{self._rng.randrange(MEMBERS)}"
        self._change_set(name, ("add", member), KvPut(name + member, self.value(name + member)))

    def _remove(self) -> None:
        name, member = self._set(), f"m{self._rng.randrange(MEMBERS)}"
        self._change_set(name, ("remove", member), KvDelete(name + member))

    def _change_set(self, name: str, request: tuple[object, ...], command: Command) -> None:
        client, call = self._client, self._client.now

        def changed(result: CommandResult | None) -> None:
            assert isinstance(result, Done)
            client.history.add(("set", name), Operation(call, self._client.now, request))
            client.done("writes")

        client.requester.write(command, changed)

    def _list(self) -> None:
        client, call, name = self._client, self._client.now, self._set()
        consistency: Consistency = self._rng.choice(["default", "consistent", "stale"])

        def answered(answer: Answer | None) -> None:
            body = check_read(client, ("tree", name), consistency, answer) if answer else None
            if body is None:
                client.done()
                return
            assert isinstance(body.value, KvPairs)
            members = tuple(pair.key.removeprefix(name) for pair in body.value.pairs)
            if consistency != "stale":
                client.history.add(("set", name), Operation(call, self._client.now, ("list",), members))
            client.done("lists")

        client.requester.ask(Read(KvList(name), consistency), True, answered)
