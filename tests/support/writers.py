"""Concurrent writers that record the outcome of each write, and a checker for their records.

Each writer has its own keys and one write in flight, so it knows which values its keys may have. `violations`
compares these records with the final keys.
"""

import threading
import time
from bisect import bisect_left
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from coordd.client import Client
from coordd.errors import CoorddError
from coordd.messages.query import KvPair
from tests.support.waiting import TIMEOUT_S, wait_for

PAUSE_S = 0.01
"""The delay between writes. Eight writers then keep some write in flight without saturating the CPU."""
_CHAIN_LENGTH = 150


@dataclass
class WriteRecord:
    """The outcomes of the writes to one key. Each write is identified by the number that it wrote."""

    acknowledged: list[int] = field(default_factory=list)
    unknown: list[int] = field(default_factory=list)
    refused: list[int] = field(default_factory=list)
    """Writes whose reply had ok=False."""
    chained: bool = False
    violations: list[str] = field(default_factory=list)
    """Violations that a reply alone has shown."""

    def record_failure(self, number: int, error: CoorddError) -> None:
        """Record a write with an unknown outcome, and raise the error unless it is transient."""
        if not error.retryable:
            raise error
        if error.may_have_taken_effect:
            self.unknown.append(number)


class _Writer(threading.Thread):
    def __init__(self, name: str, servers: list[tuple[str, str]], pause: float) -> None:
        super().__init__(name=name, daemon=True)
        self.records: dict[str, WriteRecord] = {}
        self.moments: list[float] = []
        """The monotonic time of each acknowledgement."""
        self.failure: Exception | None = None
        self.token = ""
        self._servers = servers
        self._pause = pause
        self._ending = threading.Event()
        self._number = 0

    @property
    def count(self) -> int:
        """The number of acknowledged writes."""
        return len(self.moments)

    def finish(self) -> None:
        self._ending.set()

    def run(self) -> None:
        try:
            with Client(servers=self._servers, token=self.token) as client:
                while not self._ending.wait(self._pause):
                    self.write(client)
        except Exception as error:
            self.failure = error

    def write(self, client: Client) -> None:
        raise NotImplementedError

    def _next(self) -> int:
        self._number += 1
        return self._number


class Putter(_Writer):
    """Alternates between overwriting one key and creating a new key."""

    def __init__(self, name: str, servers: list[tuple[str, str]], pause: float, size: int = 0) -> None:
        super().__init__(name, servers, pause)
        self._size = size

    def write(self, client: Client) -> None:
        number = self._next()
        again = f"{self.name}/again"
        for key in (again, f"{self.name}/new/{number}"):
            record = self.records.setdefault(key, WriteRecord())
            try:
                done = client.kv_put(key, b"%*d" % (self._size if key == again else 0, number))
            except CoorddError as error:
                record.record_failure(number, error)
            else:
                record.acknowledged.append(number)
                self.moments.append(time.monotonic())
                if not done.ok:
                    record.violations.append(f"put {number} without a condition was refused")


class Chainer(_Writer):
    """Appends a number to a key by compare-and-swap, so that the value lists every write that took effect."""

    def __init__(self, name: str, servers: list[tuple[str, str]], pause: float) -> None:
        super().__init__(name, servers, pause)
        self._chain = 0
        self._held: list[int] = []
        self._index = 0
        self._is_certain = True
        """Whether no earlier write can still change the key."""

    def write(self, client: Client) -> None:
        if len(self._held) >= _CHAIN_LENGTH and self._is_certain:
            self._chain, self._held, self._index = self._chain + 1, [], 0
        key = f"{self.name}/chain/{self._chain}"
        record = self.records.setdefault(key, WriteRecord(chained=True))
        number = self._next()
        value = [*self._held, number]
        try:
            done = client.kv_put(key, _text(value), cas=self._index)
        except CoorddError as error:
            record.record_failure(number, error)
            if error.may_have_taken_effect:
                self._is_certain = False
                self._reload(client, key)
        else:
            if done.ok:
                record.acknowledged.append(number)
                self.moments.append(time.monotonic())
                self._held, self._index, self._is_certain = value, done.index, True
                return
            record.refused.append(number)
            if self._is_certain:
                record.violations.append(f"compare-and-swap {number} was refused although the key has no other writer")
            self._reload(client, key)

    def _reload(self, client: Client, key: str) -> None:
        """Read the key's value. A write with an unknown outcome may still follow, until the next write succeeds."""
        while not self._ending.is_set():
            try:
                pair = client.kv_get(key)
            except CoorddError:
                continue
            self._held, self._index = (_numbers(pair.value), pair.modify_index) if pair else ([], 0)
            return


class Writers:
    """Writers of both kinds, on keys under `prefix`."""

    def __init__(
        self,
        servers: list[tuple[str, str]],
        each: int = 4,
        prefix: str = "",
        pause: float = PAUSE_S,
        size: int = 0,
    ) -> None:
        """Create `each` writers of each kind. `size` is the length of the values that are overwritten."""
        self._all: list[_Writer] = [Putter(f"{prefix}putter-{n}", servers, pause, size) for n in range(each)]
        self._all += [Chainer(f"{prefix}chainer-{n}", servers, pause) for n in range(each)]

    def start(self, token: str = "") -> None:
        for writer in self._all:
            writer.token = token
            writer.start()

    @property
    def count(self) -> int:
        """The total number of acknowledged writes."""
        return sum(writer.count for writer in self._all)

    def wait_for_progress(self, count: int = 50, timeout_s: float = TIMEOUT_S) -> None:
        target = self.count + count
        wait_for(lambda: self.count >= target, "acknowledged writes", timeout_s=timeout_s)

    def moments(self, since: float) -> dict[str, list[float]]:
        """Return the times of each writer's acknowledgements after `since`."""
        return {writer.name: writer.moments[bisect_left(writer.moments, since) :] for writer in self._all}

    def stop(self) -> None:
        """Stop the writers, and ignore their errors."""
        for writer in self._all:
            writer.finish()
        for writer in self._all:
            writer.join(120)
            assert not writer.is_alive(), f"{writer.name} hangs"

    def finish(self) -> dict[str, WriteRecord]:
        """Stop the writers, raise any unexpected error, and return the records by key."""
        self.stop()
        for writer in self._all:
            if writer.failure is not None:
                raise writer.failure
        return {key: record for writer in self._all for key, record in writer.records.items()}


def violations(records: Mapping[str, WriteRecord], pairs: Iterable[KvPair]) -> list[str]:
    """Return the violations of the guarantee that each acknowledged write is durable and took effect exactly once."""
    stored = {pair.key: pair for pair in pairs}
    problems = [f"{key} was never written" for key in stored if key not in records]
    for key, record in records.items():
        problems += [f"{key}: {text}" for text in record.violations]
        problems += [f"{key}: {text}" for text in _key_violations(record, stored.get(key))]
    return problems


def _key_violations(record: WriteRecord, pair: KvPair | None) -> list[str]:
    if pair is None:
        return [f"{len(record.acknowledged)} acknowledged writes are lost"] if record.acknowledged else []
    problems = []
    minimum, maximum = len(record.acknowledged), len(record.acknowledged) + len(record.unknown)
    if not minimum <= pair.version <= maximum:
        problems.append(
            f"changed {pair.version} times, {minimum} writes were acknowledged and {maximum - minimum} are unknown"
        )
    if record.chained:
        return problems + _chain_violations(record, _numbers(pair.value), pair.version)
    last = record.acknowledged[-1] if record.acknowledged else 0
    allowed = {last, *(number for number in record.unknown if number > last)}
    if int(pair.value) not in allowed:
        problems.append(f"holds {int(pair.value)}, allowed are {sorted(allowed)}")
    return problems


def _chain_violations(record: WriteRecord, stored: list[int], version: int) -> list[str]:
    problems = []
    if lost := set(record.acknowledged) - set(stored):
        problems.append(f"acknowledged, but not there: {sorted(lost)}")
    if refused := set(record.refused) & set(stored):
        problems.append(f"reported as failed, but there: {sorted(refused)}")
    if surplus := set(stored) - {*record.acknowledged, *record.unknown, *record.refused}:
        problems.append(f"there, but had no effect: {sorted(surplus)}")
    if stored != sorted(set(stored)) or len(stored) != version:
        problems.append(f"changed {version} times, in the order {stored}")
    return problems


def _text(numbers: list[int]) -> bytes:
    return " ".join(map(str, numbers)).encode()


def _numbers(value: bytes) -> list[int]:
    return [int(number) for number in value.split()]
