"""Programs that use etcd's API and DNS on several hosts while a cluster is migrated."""

import itertools
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from tests.support.waiting import TIMEOUT_S, wait_for

LOCK = "report/job"
_ROUNDS = 3


@contextmanager
def repeating(*actions: Callable[[], None]) -> Iterator[Callable[[], None]]:
    """Repeat each action in a thread, and fail if one fails. Yield a function that waits for more rounds of each."""
    stopped, rounds = threading.Event(), [0] * len(actions)

    def repeat(number: int) -> None:
        while not stopped.wait(0.05):
            actions[number]()
            rounds[number] += 1

    def wait_for_progress() -> None:
        before = list(rounds)

        def has_progressed() -> bool:
            for thread in filter(Future.done, threads):
                thread.result()
            return all(now >= then + _ROUNDS for now, then in zip(rounds, before, strict=True))

        wait_for(has_progressed, "progress of each program")

    with ThreadPoolExecutor(len(actions)) as pool:
        threads = [pool.submit(repeat, number) for number in range(len(actions))]
        try:
            yield wait_for_progress
        finally:
            stopped.set()
    for thread in threads:
        thread.result()


class Workload:
    """A writer and a lock contender for each host."""

    def __init__(self, etcdctl: Path, directory: Path) -> None:
        self.acknowledged: dict[str, bytes] = {}
        self._etcdctl = etcdctl
        self._holders = directory / "holders"
        self._numbers = itertools.count()

    def programs(self, hosts: Sequence[Mapping[str, str]]) -> list[Callable[[], None]]:
        """Return the actions for `repeating`. Each host is given as the environment of its `etcdctl`."""
        return [partial(action, host) for host in hosts for action in (self._write, self._hold_lock)]

    def assert_no_holders_overlap(self) -> None:
        events = self._holders.read_text().split()
        assert events == ["acquired", "released"] * (len(events) // 2)

    def _write(self, host: Mapping[str, str]) -> None:
        key = f"report/written/{next(self._numbers)}"
        self._run(host, "put", key, key)
        self.acknowledged[key] = key.encode()

    def _hold_lock(self, host: Mapping[str, str]) -> None:
        job = 'echo acquired >> "$0"; /bin/sleep 0.1; echo released >> "$0"'
        self._run(host, "lock", f"--ttl={TIMEOUT_S:.0f}", LOCK, "--", "/bin/sh", "-c", job, str(self._holders))

    def _run(self, host: Mapping[str, str], *arguments: str) -> None:
        command = [str(self._etcdctl), f"--command-timeout={TIMEOUT_S:g}s", f"--dial-timeout={TIMEOUT_S:g}s"]
        subprocess.run([*command, *arguments], env=host, stdout=subprocess.DEVNULL, timeout=TIMEOUT_S, check=True)
