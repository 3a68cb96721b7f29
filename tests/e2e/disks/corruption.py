"""Corrupts the files of one server repeatedly, and classifies how the server behaves afterwards.

    with CorruptionHarness.bootstrapped(directory, SETTINGS) as harness:
        verdict = harness.corrupt_stopped(lambda directory: flip(...))

Each trial begins with the same files of the victim, as a SIGKILL left them, with data in every database and WAL.
After the corruption every key is read from the victim: with stale consistency, and again once it is leader. The
outcomes are:

    refused    it exited with a proper code and message, or does not lead, or does not serve every key
    resynced   it detected the corruption, and recovered from its peers
    harmless   it returned all values, and leads
    wrong      it returned a value that was never written, or omitted a key
    crashed    it exited in any other way

Finally the other servers are checked, to show that the corruption has not spread.
"""

import re
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import zmq

from coordd.errors import CoorddError
from coordd.messages.client import (
    Consistency,
    Info,
    InfoRequest,
    LogRequest,
    Read,
    ReadResult,
    ReplyBody,
    TransferRequest,
)
from coordd.messages.query import KvGet, KvList, KvPair, KvPairs, Query
from tests.support.cluster import DirectConnection, ServerCluster, ServerProcess, put
from tests.support.storage.wal import read_frames
from tests.support.waiting import TIMEOUT_S, wait_for

OUTCOMES = ("refused", "resynced", "harmless", "wrong", "crashed")
KNOWN = "known/"
KEYS = 150
GENERATIONS = ("first", "older", "old", "new", "newest")
"""The successive values of a key. Only some keys get the last one."""
_CLEAN_EXIT_CODES = (1, 2, 3, 4)
"""The exit codes with which `coordd.server.main` reports corruption."""
_RETRY_S = TIMEOUT_S
"""How long refused reads are retried."""
_RESYNCED = re.compile(r"snapshot installed|state damaged|state lost")
_RESTARTED = re.compile(r"event=restarted .*?last=(\d+) .*?promised=(\d+)")

Corruption = Callable[[Path], str]
"""Corrupts files in the victim's directory, and returns a description."""


def value_of(generation: str, number: int) -> bytes:
    """Return a key's value. Every third value is large enough for overflow pages."""
    return f"{generation} {number} ".encode() * (60 if number % 3 else 400)


def are_older(result: object, known: KvPairs) -> bool:
    """Return whether `result` has exactly the known keys, each with a current or earlier value."""
    return (
        isinstance(result, KvPairs)
        and [pair.key for pair in result.pairs] == [pair.key for pair in known.pairs]
        and all(
            pair.value in {value_of(generation, int(pair.key[len(KNOWN) :])) for generation in GENERATIONS}
            for pair in result.pairs
        )
    )


class Verdict(NamedTuple):
    outcome: str
    detail: str


class ExitedError(Exception):
    """The victim's process has exited."""


class CorruptionHarness:
    """Three servers, of which the last is the victim."""

    def __init__(self, cluster: ServerCluster, preload: list[str], renewing: bool) -> None:
        self.cluster = cluster
        self._renewing = renewing
        self.victim = cluster.servers[-1]
        self.others = cluster.servers[:-1]
        self.known: dict[str, KvPair] = {}
        self.target = 0
        """The index of the last write to a known key."""
        self.outdated = False
        """Whether the saved files must be replaced before the next trial."""
        self._preload = preload
        self._pristine = cluster.directory / "pristine"
        self._noise = 0

    @classmethod
    @contextmanager
    def bootstrapped(
        cls, directory: Path, settings: str, preload: list[str] | None = None, renewing: bool = True
    ) -> Iterator[CorruptionHarness]:
        """Yield a filled cluster. `preload` is for the victim. With `renewing`, its saved files are replaced when they lag."""
        with ServerCluster(directory, extra=settings) as cluster:
            cluster.bootstrap()
            harness = cls(cluster, preload or [], renewing)
            harness.write_known()
            yield harness

    # --- known keys ---

    def write_known(self) -> None:
        """Write several generations of values with checkpoints between them, so that the files also contain stale data."""
        with self.cluster.client() as client:
            for generation in GENERATIONS[:-1]:
                for number in range(KEYS):
                    client.kv_put(f"{KNOWN}{number:04}", value_of(generation, number))
                self.wait_for_checkpoint()
        self._write_some()

    def _write_some(self) -> None:
        """Leave some known keys in the WAL, and record the current values of all."""
        self._fill_journal()
        with self.cluster.client() as client:
            for number in range(0, KEYS, 10):
                client.kv_put(f"{KNOWN}{number:04}", value_of(GENERATIONS[-1], number))
            self.known = {pair.key: pair for pair in client.kv_list(KNOWN, consistency="consistent")}
        self.target = max(int(metrics["applied_index"]) for metrics in self.cluster.converged())
        wait_for(self._has_state_log, "the state to be committed")

    def _has_state_log(self) -> bool:
        return any(read_frames(path).pages for path in self.victim.data.glob("state-*.db-wal"))

    def _fill_journal(self) -> None:
        """Fill more than half of the journal, so that it is moved into raft.db."""
        with self.cluster.client() as client:
            for number in range(2):
                client.kv_put(f"noise/large{number}", bytes(300_000))

    def wait_for_checkpoint(self) -> None:
        """Wait for two checkpoints of the victim, since the first may have begun before the last write."""
        self.cluster.converged()
        before = self.metric("checkpoints")

        def done() -> bool:
            self.write_filler(1)
            return self.metric("checkpoints") > before + 1

        wait_for(done, "a checkpoint")

    def write_filler(self, count: int) -> None:
        """Write keys that no trial reads."""
        with self.cluster.client(timeout=5.0) as client:
            for _ in range(count):
                self._noise += 1

                put(client, f"noise/{self._noise % 7}", b"n" * 500)

    def metric(self, name: str) -> int:
        return int(self.cluster.metrics(self.victim)[name])

    # --- the victim's files -------------------------------------------------------------------------------------------

    def save_files(self) -> None:
        """Kill the victim, and save its data and key file as the starting point of each trial."""
        self.victim.kill()
        shutil.rmtree(self._pristine, ignore_errors=True)
        shutil.copytree(self.victim.data, self._pristine)
        shutil.copy2(self.victim.directory / "key", self._pristine.with_name("pristine-key"))

    def restore(self) -> None:
        """Stop the victim, and restore its saved files.

        Rolling a disk back is only safe if the other servers have everything that the victim ever acknowledged, so
        they converge first.
        """
        self._try_transfer(self.others[0])
        self.victim.kill()
        compacted = max(int(metrics["base_index"]) for metrics in self.cluster.converged())
        if self._renewing and (self.outdated or compacted > self.target):
            self._renew()
        self._put_back()

    def _renew(self) -> None:
        """Save newer files. Once the others have compacted past the saved ones, even an intact victim would need a snapshot."""
        self._put_back()
        self.victim.start(preload=self._preload)
        self.wait_for_checkpoint()
        self.victim.stop()  # checkpoints the WAL
        self.victim.start(preload=self._preload)
        self._write_some()
        self.save_files()
        self.cluster.converged()
        self.outdated = False

    def _put_back(self) -> None:
        shutil.rmtree(self.victim.data)
        shutil.copytree(self._pristine, self.victim.data)
        shutil.copy2(self._pristine.with_name("pristine-key"), self.victim.directory / "key")

    # --- trials -------------------------------------------------------------------------------------------------------

    def corrupt_stopped(self, corruption: Corruption) -> Verdict:
        self.restore()
        how = corruption(self.victim.directory)
        since = len(self.victim.log)
        self.victim.start(preload=self._preload)
        return self.classify(since, how)

    def corrupt_running(self, corruption: Callable[[Path, Path], str]) -> Verdict:
        """Corrupt the running victim, check it, and check it again after a kill. `corruption` gets a copy and the directory."""
        self.restore()
        since = len(self.victim.log)
        self.victim.start(preload=self._preload)
        with DirectConnection(self.victim) as connection:
            self._wait_until_current(connection)
        self._fill_journal()
        self.write_filler(10)
        self.cluster.converged()
        with tempfile.TemporaryDirectory() as scratch:
            copy = Path(scratch) / "copy"
            shutil.copytree(self.victim.directory, copy)
            how = corruption(copy, self.victim.directory)
        self.write_filler(10)
        first = self.classify(since, how)
        if first.outcome not in ("harmless", "resynced"):
            return first
        self._try_transfer(self.others[0])
        self.victim.kill()
        since = len(self.victim.log)
        self.victim.start(preload=self._preload)
        second = self.classify(since, how)
        return first if second.outcome == "harmless" else second

    def classify(self, since: int, how: str) -> Verdict:
        """Return the verdict on the started victim. `since` is the log offset at which this trial began."""
        try:
            outcome, why = self._examine(since)
        except ExitedError:
            outcome, why = self._classify_exit(since)
        return Verdict(outcome, f"{how}: {why}" if why else how)

    def _examine(self, since: int) -> tuple[str, str]:
        wait_for(lambda: not self.victim.running or "event=ready" in self.victim.log[since:], "the start of the victim")
        if not self.victim.running:
            raise ExitedError
        with DirectConnection(self.victim) as connection:
            current = self._wait_until_current(connection)
            if failure := self._check_reads(connection, "stale", _RETRY_S if current else 0.0, may_be_old=not current):
                return failure
            if not current:
                return "refused", "it did not become current"
            if not self._lead(connection):
                return "refused", "it did not lead"
            self._request_all(connection, [LogRequest(count=200)])
            if failure := self._check_reads(connection, "default", _RETRY_S):
                return failure
        return ("resynced" if self._was_resynced(since) else "harmless"), ""

    def _was_resynced(self, since: int) -> bool:
        log = self.victim.log[since:]
        short = any(int(last) < int(promised) for last, promised in _RESTARTED.findall(log))
        return short or _RESYNCED.search(log) is not None

    def _classify_exit(self, since: int) -> tuple[str, str]:
        code = self.victim.process.wait()
        log = self.victim.log[since:]
        lines = [line for line in log.splitlines() if line.startswith("coordd: ") or "event=stopped" in line]
        why = lines[-1] if lines else log[-300:]
        is_clean = code in _CLEAN_EXIT_CODES and len(lines) == 1 and "Traceback" not in log
        return ("refused" if is_clean else "crashed"), f"exit {code}, {why}"

    # --- requests ---

    def _request_all(self, connection: DirectConnection, bodies: list[Any]) -> list[ReplyBody]:
        """Send the requests, and return their replies. Raise ExitedError if the victim exits."""
        try:
            numbers = [connection.send(body, _RETRY_S) for body in bodies]
        except zmq.Again:
            wait_for(lambda: not self.victim.running, "the unreachable victim to exit")
            raise ExitedError from None
        replies = connection.replies(len(bodies), lambda: not self.victim.running)
        if len(replies) < len(bodies):
            raise ExitedError
        return [replies[number] for number in numbers]

    def _metrics(self, connection: DirectConnection) -> dict[str, Any] | None:
        """Return the victim's metrics, or None while it refuses requests because its state is lost."""
        [info] = self._request_all(connection, [InfoRequest()])
        return dict(info.figures) if isinstance(info, Info) else None

    def _wait_until_current(self, connection: DirectConnection) -> bool:
        """Return whether the victim catches up and knows a leader before the timeout."""
        deadline = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            metrics = self._metrics(connection)
            if metrics and metrics["applied_index"] >= self.target and metrics["leader"] and not metrics["refilling"]:
                return True
            time.sleep(0.02)
        return False

    def _check_reads(
        self, connection: DirectConnection, consistency: Consistency, timeout_s: float, *, may_be_old: bool = False
    ) -> tuple[str, str] | None:
        """Read each key and the list of all, and return an outcome and its detail if any result is wrong or refused.

        Refused reads are retried for `timeout_s`, since the server may be resyncing. `may_be_old` allows earlier
        values, for a server that has not caught up.
        """
        expected: dict[Query, KvPairs] = {KvGet(key): KvPairs((pair,)) for key, pair in self.known.items()}
        expected[KvList(KNOWN)] = KvPairs(tuple(self.known.values()))
        deadline = time.monotonic() + timeout_s
        while True:
            bodies = self._request_all(connection, [Read(query, consistency) for query in expected])
            refused = []
            for (query, value), body in zip(expected.items(), bodies, strict=True):
                if not isinstance(body, ReadResult):
                    refused.append(body)
                elif body.value != value and not (may_be_old and are_older(body.value, value)):
                    return "wrong", f"{consistency} {query}: {str(body.value)[:200]}"
            if not refused:
                return None
            if time.monotonic() >= deadline:
                return "refused", f"{len(refused)} of {len(expected)} {consistency} reads: {str(refused[0])[:200]}"
            if consistency == "default":
                self._lead(connection)
            time.sleep(0.05)

    def _lead(self, connection: DirectConnection) -> bool:
        deadline = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            metrics = self._metrics(connection)
            if metrics and metrics["role"] == "leader" and metrics["lease"]:
                return True
            self._try_transfer(self.victim)
            time.sleep(0.05)
        return False

    def _try_transfer(self, server: ServerProcess) -> None:
        """Request a leadership transfer once, and ignore a refusal."""
        with self.cluster.client(timeout=2.0) as client, suppress(CoorddError):
            client.request(TransferRequest(server.name))

    def check_peers(self) -> list[str]:
        """Describe each healthy server that returns wrong values."""
        problems = []
        for server in self.others:
            with self.cluster.client(only=server) as client:
                pairs = {pair.key: pair for pair in client.kv_list(KNOWN, consistency="stale")}
            if pairs != self.known:
                problems.append(f"{server.name} returns wrong values")
        return problems
