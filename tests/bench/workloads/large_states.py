"""Cases with a large state. Keys are hashes, so they arrive in random order, and values are random bytes."""

import hashlib
import random
import statistics
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import grpc
import psutil

from tests.bench.shared import cpu_seconds
from tests.bench.workloads import stores
from tests.bench.workloads.stores import LONG_S, Results, Run, Store
from tests.support.etcd_client import EtcdClient, Fields, prefix

_PREFIX = b"/registry/pods/"
_TXN_PUTS, _TXN_BYTES = 100, 1_000_000
_LONE_PUTS = 500
_PAGE_KEYS = 500
_SETTLE_S = 2.0
"""Both stores write to their state file some time after they have acknowledged a put."""
_PROBE_INTERVAL_S = 0.05
_RECENT_S = 2.0
"""The period that the metric `turn_cpu_recent_ms` covers."""
_KIB, _MIB = 1 << 10, 1 << 20


def _put(number: int, value_bytes: int) -> Fields:
    key = _PREFIX + hashlib.md5(b"%d" % number, usedforsecurity=False).hexdigest().encode()
    return {"key": key, "value": random.randbytes(value_bytes)}


def _insert(client: EtcdClient, keys: int, value_bytes: int) -> None:
    """Insert the keys in transactions, one at a time."""
    step = min(_TXN_PUTS, _TXN_BYTES // value_bytes)
    for first in range(0, keys, step):
        numbers = range(first, min(keys, first + step))
        client.call("Txn", success=[{"request_put": _put(number, value_bytes)} for number in numbers])
    if (count := client.count(_PREFIX)) != keys:
        raise RuntimeError(f"the store has {count} keys, expected {keys}")


class _Cost(NamedTuple):
    cpu_ms: float
    written_kib: float


def _written_bytes(pid: int) -> int:
    """Return the bytes that the process has passed to write(2) and its variants: `wchar` in /proc/PID/io."""
    return int(psutil.Process(pid).io_counters().write_chars)


def _cost_of_each(pid: int, count: int, action: Callable[[], object]) -> _Cost:
    cpu_s, written = cpu_seconds(pid), _written_bytes(pid)
    action()
    time.sleep(_SETTLE_S)
    return _Cost((cpu_seconds(pid) - cpu_s) * 1000 / count, (_written_bytes(pid) - written) / _KIB / count)


def _directory_bytes(directory: Path) -> int:
    total = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):
            total += path.stat().st_size
    return total


def _first_page(store: Store, client: EtcdClient, keys: int) -> tuple[float, float]:
    """Return the server's CPU time and the latency, in ms. A put comes first, so that no cache has the page."""
    client.call("Put", **_put(0, 1500))
    cpu_s, began = cpu_seconds(store.pid), time.perf_counter()
    page = client.call("Range", **prefix(_PREFIX), limit=_PAGE_KEYS)
    if (len(page.kvs), page.count) != (min(keys, _PAGE_KEYS), keys):
        raise RuntimeError(f"the page has {len(page.kvs)} keys of {page.count}, expected a count of {keys}")
    return (cpu_seconds(store.pid) - cpu_s) * 1000, (time.perf_counter() - began) * 1000


def fill(run: Run) -> Results:
    keys = run.scaled(100_000)
    with stores.start(run, 1) as store, closing(EtcdClient(store.deployment.address)) as client:
        began = time.monotonic()
        insert = _cost_of_each(store.pid, keys, lambda: _insert(client, keys, 1500))
        yield f"insert {keys:,} keys with 1,500 bytes", f"{time.monotonic() - began - _SETTLE_S:.1f} s"
        yield "CPU time for each", f"{insert.cpu_ms:.3f} ms"
        yield "bytes written for each", f"{insert.written_kib:.1f} KiB"
        if metrics := store.metrics():
            yield "scrubs meanwhile", f"{metrics['scrubs']} completed, {metrics['aborted_scrubs']} aborted"
        puts = (_put(number, 1500) for number in range(keys, keys + _LONE_PUTS))
        lone = _cost_of_each(store.pid, _LONE_PUTS, lambda: deque(client.call_each("Put", puts, concurrency=1), 0))
        yield "a lone put afterwards", f"{lone.cpu_ms:.2f} ms, {lone.written_kib:.1f} KiB"
        yield "data directory", f"{_directory_bytes(store.data) / _MIB:,.0f} MiB"
        pages = [_first_page(store, client, keys + _LONE_PUTS) for _ in range(5)]
        cpu_ms, latency_ms = map(statistics.median, zip(*pages, strict=True))
        yield (
            f"first page of {_PAGE_KEYS} keys, with the count: CPU time; latency",
            f"{cpu_ms:.0f}; {latency_ms:.0f} ms",
        )
        yield "resident memory", f"{psutil.Process(store.pid).memory_info().rss / _MIB:,.0f} MiB"
        began = time.monotonic()
        store.restart()
        yield (
            "restart after SIGKILL: CPU time; until a read",
            (f"{cpu_seconds(store.pid):.1f}; {time.monotonic() - began:.1f} s"),
        )


@dataclass
class _Puts:
    longest_s: float = 0.0
    failed: int = 0

    def __str__(self) -> str:
        return f"{self.longest_s * 1000:,.0f} ms; {self.failed}"


@contextmanager
def _probing(address: str) -> Iterator[_Puts]:
    """Put a small value 20 times a second, without retries."""
    puts, stopping = _Puts(), threading.Event()

    def probe(client: EtcdClient) -> None:
        while not stopping.wait(_PROBE_INTERVAL_S):
            began = time.perf_counter()
            puts.failed += (
                client.start("Put", key=b"probe", value=random.randbytes(64)).code() is not grpc.StatusCode.OK
            )
            puts.longest_s = max(puts.longest_s, time.perf_counter() - began)

    with closing(EtcdClient(address)) as client:
        client.call("Put", key=b"probe")
        thread = threading.Thread(target=probe, args=(client,))
        thread.start()
        try:
            yield puts
        finally:
            stopping.set()
            thread.join()


def shrink(run: Run) -> Results:
    """Delete two thirds of the keys, and wait until the file has returned nine tenths of their space.

    coordd does that by itself, once its history has dropped the deletions. etcd needs `Compact` and `Defragment`.
    """
    keys, value_bytes = run.scaled(30_000), 50_000
    with stores.start(run, 1) as store, closing(EtcdClient(store.deployment.address)) as client:
        _insert(client, keys, value_bytes)
        full_bytes = client.call("Status").dbSize
        ranges = (prefix(b"%s%02x" % (_PREFIX, first)) for first in range(256 * 2 // 3))
        freed_bytes = value_bytes * sum(client.call("DeleteRange", **deleted).deleted for deleted in ranges)
        time.sleep(_RECENT_S)
        began, iteration_ms = time.monotonic(), 0.0
        with _probing(store.deployment.address) as puts:
            client.call("Compact", revision=client.call("Put", key=b"probe").header.revision, physical=True)
            client.call("Defragment")
            while True:
                is_done = (size := client.call("Status").dbSize) <= full_bytes - 0.9 * freed_bytes
                iteration_ms = max(iteration_ms, store.metrics().get("turn_cpu_recent_ms", 0.0))
                if is_done:
                    break
                if time.monotonic() - began > LONG_S:
                    raise RuntimeError(f"the file still has {size} of {full_bytes} bytes")
                time.sleep(_RECENT_S / 4)
        name = f"return the space of {keys * value_bytes * 2 / 3 / 1e6:,.0f} MB of deleted values"
        yield name, f"{time.monotonic() - began:.1f} s, from {full_bytes / _MIB:,.0f} to {size / _MIB:,.0f} MiB"
        yield "longest put meanwhile; failed puts", str(puts)
        if iteration_ms:
            yield "longest loop iteration meanwhile, CPU time", f"{iteration_ms:.0f} ms"


def join(run: Run) -> Results:
    keys, value_bytes = run.scaled(60_000), 10_000
    with stores.start(run, 3) as store, closing(EtcdClient(store.deployment.address)) as client:
        _insert(client, keys, value_bytes)
        term = store.term()
        with _probing(store.deployment.address) as puts:
            wait_until_joined = store.add_server()
            began = time.monotonic()
            wait_until_joined()
            elapsed = time.monotonic() - began
        yield f"a fourth server joins, with {keys * value_bytes / 1e6:,.0f} MB", f"{elapsed:.1f} s"
        yield "longest put during the join; failed puts", str(puts)
        yield "new terms during the join", str(store.term() - term)
