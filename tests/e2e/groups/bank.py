"""Transfers between accounts in three Raft groups and the root cluster, under faults.

    python -m tests.e2e.groups.bank --rounds 12 --seed 1

Three real servers run with ACLs enabled. Each round kills, pauses or partitions the root's leader or
a random server. Meanwhile a prefix moves between groups, and a backup is saved. The logs are
archived, with a follower that is stopped in every other round, and one group's logs lose their ends.
The run fails if the sum of the accounts ever differs, in a read, a listing, a restored backup or a
restored point in time, or if a group accepts a write under a stale fencing token.
"""

import argparse
import itertools
import json
import random
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory

from coordd.client import Client
from coordd.client import transactions as txn
from coordd.errors import (
    BusyError,
    ConflictError,
    NoLeaderError,
    NotLeaderError,
    OutcomeUnknownError,
    TimedOutError,
    UnknownClientError,
)
from coordd.messages.client import Consistency
from coordd.messages.command import CreateSession, Fence, LockAcquire, LockGrant, LockRelease, Look, Step
from coordd.messages.query import ReadTransaction, Transacted
from coordd.testing import Cluster
from coordd.testing.cluster import Server
from tests.support import fork_server
from tests.support.waiting import TIMEOUT_S, wait_for

GROUPS = ("a", "b", "c")
ACCOUNTS = tuple(f"bank/{place}/{number}" for place in (*GROUPS, "root", "moving") for number in range(2))
TOTAL = 100 * len(ACCOUNTS)
FENCED = "bank/a/fenced"
FAULTS = ("kill", "pause", "partition")
FAULT_S = 3.0
UNAVAILABLE = (BusyError, NoLeaderError, NotLeaderError, OutcomeUnknownError, TimedOutError, UnknownClientError)
RULES = {"key_prefix": {"bank/": "write"}, "lock_prefix": {"": "write"}, "session_prefix": {"": "write"}}
EVERYTHING = (Step(look=Look("key", "bank/", prefix=True)),)


def coordctl(cluster: Cluster, token: str, *arguments: str | Path) -> str | None:
    """Return a command's output, or None if it has failed."""
    environment = cluster.environment | {"COORD_TOKEN": token, "COORD_TIMEOUT_S": f"{TIMEOUT_S:g}"}
    done = fork_server.run("coordctl", [*map(str, arguments)], environment, timeout=10 * TIMEOUT_S)
    if done.returncode:
        print("coordctl", *arguments, "failed:", done.stderr.strip(), flush=True)
    return None if done.returncode else str(done.stdout)


def balances(result: object) -> dict[str, int]:
    assert isinstance(result, Transacted), result
    assert not result.errors, result
    return {pair.key: int(pair.value) for _, pair in result.keys if pair.key in ACCOUNTS}


def require_total(result: object) -> None:
    seen = balances(result)
    assert (len(seen), sum(seen.values())) == (len(ACCOUNTS), TOTAL), seen


class Bank:
    def __init__(self, cluster: Cluster, seed: int) -> None:
        self.cluster = cluster
        self.rng = random.Random(seed)
        self.counts: Counter[str] = Counter()
        self.failures: list[BaseException] = []
        self.admin = ""
        self._token = 0
        """The latest fencing token."""
        self.admin = json.loads(self.operate("acl", "bootstrap", "-o", "json"))["secret"]
        self.operate("acl", "policy", "put", "teller", json.dumps(RULES))
        self.teller = json.loads(self.operate("acl", "token", "create", "--policy", "teller", "-o", "json"))["secret"]
        with cluster.client(token=self.teller, timeout=TIMEOUT_S) as client:
            client.transact(tuple(txn.put(account, "100") for account in ACCOUNTS))
        for group in GROUPS:
            self.operate("group", "add", group, "--prefix", f"bank/{group}/")

    def operate(self, *arguments: str | Path) -> str:
        """Run a command, and repeat it if a fault interrupts it."""

        def attempt() -> list[str]:
            output = coordctl(self.cluster, self.admin, *arguments)
            return [] if output is None else [output]

        return wait_for(attempt, f"coordctl {arguments}", timeout_s=4 * TIMEOUT_S)[0]

    @contextmanager
    def running(self, *workloads: Callable[[Client], str]) -> Iterator[None]:
        """Repeat each workload in a thread, and count the outcomes that it returns."""
        stop = threading.Event()

        def repeat(workload: Callable[[Client], str]) -> None:
            try:
                with self.cluster.client(token=self.teller, timeout=10) as client:
                    while not stop.wait(0.01):
                        outcome = "unavailable"
                        with suppress(*UNAVAILABLE):
                            outcome = workload(client)
                        self.counts[outcome] += 1
            except BaseException as error:
                self.failures.append(error)

        with ThreadPoolExecutor(len(workloads)) as pool:
            for workload in workloads:
                pool.submit(repeat, workload)
            try:
                yield
            finally:
                stop.set()
        self._raise_failure()

    def _raise_failure(self) -> None:
        if self.failures:
            raise self.failures[0]

    def wait_for_progress(self, *outcomes: str) -> None:
        before = self.counts.copy()

        def has_progressed() -> bool:
            self._raise_failure()
            return all(self.counts[outcome] > before[outcome] for outcome in outcomes)

        wait_for(has_progressed, f"more of {outcomes} than {before}", timeout_s=2 * TIMEOUT_S)

    def transfer(self, client: Client) -> str:
        source, target = (client.kv_get(account) for account in self.rng.sample(ACCOUNTS, 2))
        assert source is not None
        assert target is not None
        amount = self.rng.randint(1, 20)
        result = client.transact(
            (
                *(txn.if_key(pair.key, index=pair.modify_index) for pair in (source, target)),
                txn.put(source.key, str(int(source.value) - amount)),
                txn.put(target.key, str(int(target.value) + amount)),
            )
        )
        return "transferred" if (not result.errors if isinstance(result, Transacted) else result.ok) else "conflict"

    def audit(self, client: Client) -> str:
        consistency: Consistency = self.rng.choice(("default", "consistent", "stale"))
        require_total(client.read(ReadTransaction(EVERYTHING), consistency=consistency).value)
        if isinstance(locked := client.transact(tuple(map(txn.get, ACCOUNTS))), Transacted):
            require_total(locked)
        listed = {pair.key: int(pair.value) for pair in client.kv_list("bank/") if pair.key in ACCOUNTS}
        assert (len(listed), sum(listed.values())) == (len(ACCOUNTS), TOTAL), listed
        return "audited"

    def take_over(self, client: Client) -> str:
        """Acquire the lock again and write under it. No former holder's write may follow."""
        with suppress(ConflictError):  # the session exists
            client.write(CreateSession("holder", "", ttl_ms=3_600_000, lock_delay_ms=0, node_checks=()))
        client.write(LockRelease("bank", self._token))
        grant = client.write(LockAcquire("bank", "holder"))
        assert isinstance(grant, LockGrant), grant
        stale, self._token = self._token, grant.token
        client.kv_put(FENCED, str(grant.token), fence=Fence("bank", grant.token))
        if stale and stale != grant.token:
            with suppress(ConflictError):
                client.kv_put(FENCED, str(stale), fence=Fence("bank", stale))
                raise AssertionError(f"a write under the stale token {stale} was accepted")
        stored = client.kv_get(FENCED)
        assert stored is not None
        assert int(stored.value) == grant.token, f"token {stored.value!r} has written after {grant.token}"
        return "fenced"

    def race(self, client: Client) -> str:
        """Write under a token that `take_over` is about to replace."""
        token = self._token
        with suppress(ConflictError):
            client.kv_put(FENCED, str(token), fence=Fence("bank", token))
            return "raced"
        return "fenced off"

    def move_and_save(self, owner: str, backup: Path) -> None:
        self.operate("group", "move", "bank/moving/", "--to", owner)
        self.operate("backup", "save", backup)

    @contextmanager
    def archiving(self, directory: Path) -> Iterator[None]:
        """Run `coordctl backup follow`. The block begins once it has a log of each group."""
        environment = self.cluster.environment | {"COORD_TOKEN": self.admin}
        command = [sys.executable, "-m", "coordd_cli.main", "backup", "follow", str(directory)]
        with subprocess.Popen(command, env=environment) as follower:
            try:
                wait_for(
                    lambda: all(any(directory.glob(f"*@{group}.complete")) for group in GROUPS),
                    "the logs",
                    timeout_s=TIMEOUT_S * (1 + len(GROUPS)),  # each log begins with its own backup
                )
                yield
                assert follower.poll() is None, "`backup follow` has exited"
            finally:
                follower.kill()

    def _leader(self) -> Server | None:
        with self.cluster.client(token=self.admin) as client:
            for server in self.cluster.servers:
                with suppress(*UNAVAILABLE):
                    if client.info(server.client_address).figures["role"] == "leader":
                        return server
        return None

    def inject(self, fault: str, *, at_leader: bool) -> None:
        """Call this in the main thread: a server exits with the thread that has started it."""
        server = wait_for(self._leader, "a leader") if at_leader else self.rng.choice(self.cluster.servers)
        getattr(server, fault)()
        time.sleep(FAULT_S)
        server.heal()


def restorable(fresh: Cluster, bank: Bank, archive: Path, moment: str) -> bool:
    """Restore a point in time and check its sum. Return False if the archive does not have it."""
    environment = fresh.environment | {"COORD_TOKEN": bank.admin, "COORD_TIMEOUT_S": f"{TIMEOUT_S:g}"}
    arguments = ["backup", "restore", str(archive), "--at", moment, "--lower-indexes"]
    done = fork_server.run("coordctl", arguments, environment, timeout=10 * TIMEOUT_S)
    if done.returncode:
        assert any(advice in done.stderr for advice in ("choose", "there is no backup")), done.stderr
        return False
    with fresh.client(token=bank.teller, timeout=TIMEOUT_S) as client:
        require_total(client.read(ReadTransaction(EVERYTHING)).value)
    return True


def now() -> str:
    return datetime.now(UTC).isoformat()


def run(rounds: int, seed: int, directory: Path) -> Counter[str]:
    (archive := directory / "archive").mkdir()
    with Cluster(3) as cluster:
        bank = Bank(cluster, seed)
        backups = [directory / f"{number}.snap" for number in range(rounds)]
        with bank.running(bank.transfer, bank.transfer, bank.audit):
            with bank.archiving(archive):
                bank.wait_for_progress("transferred")
                moments = [now()]
                show = ("backup", "show", archive, ACCOUNTS[0], "--at", moments[0])
                wait_for(lambda: coordctl(cluster, bank.admin, *show), "all logs to reach the first moment")
            short_logs = {file: file.read_bytes() for file in archive.glob(f"*@{GROUPS[-1]}.*")}
            with bank.running(bank.take_over, bank.race), ThreadPoolExecutor(1) as pool:
                owners = itertools.cycle((GROUPS[0], GROUPS[1], "test"))
                for number, (backup, owner) in enumerate(zip(backups, owners, strict=False)):
                    with nullcontext() if number % 2 else bank.archiving(archive):
                        commands = pool.submit(bank.move_and_save, owner, backup)
                        bank.inject(FAULTS[(seed + number) % 3], at_leader=number % 4 < 3)
                        moments.append(now())
                        commands.result()
                        bank.wait_for_progress("transferred", "audited", "fenced")
            bank.operate("backup", "restore", backups[0])
            bank.wait_for_progress("transferred", "audited")
    with Cluster(1) as fresh:
        for number, backup in enumerate(backups):
            token = bank.admin if number else ""
            assert coordctl(fresh, token, "backup", "restore", backup, "--lower-indexes") is not None
            with fresh.client(token=bank.teller, timeout=TIMEOUT_S) as client:
                require_total(client.read(ReadTransaction(EVERYTHING)).value)
        bank.counts["moments restored"] = sum(restorable(fresh, bank, archive, moment) for moment in moments)
        for file, content in short_logs.items():
            file.write_bytes(content)
        with_gap = [restorable(fresh, bank, archive, moment) for moment in moments]
        assert with_gap[0], "the first moment precedes the gap"
        assert not all(with_gap), "a moment after the end of a log was restored"
        bank.counts["moments refused with a gap"] = with_gap.count(False)
    return bank.counts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=12, help="faults, each with a move and a backup (12)")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    with TemporaryDirectory() as directory:
        print(dict(run(options.rounds, options.seed, Path(directory))))


if __name__ == "__main__":
    main()
