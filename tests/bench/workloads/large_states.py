"""Cases with a large state. Keys are hashes, so they arrive in random order, and values are random bytes."""

import hashlib
import os
import random
import statistics
import sys
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, redirect_stdout, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import grpc
import psutil

from tests.bench.shared import cpu_seconds
from tests.bench.workloads import stores
from tests.bench.workloads.stores import LONG_S, Results, Run, Store
from tests.support.etcd_client import EtcdClient, Fields, prefix
from tests.support.large_state import VALUE_BYTES, LargeCluster, prepare_state

_PREFIX = b"/registry/pods/"
_TXN_PUTS, _TXN_BYTES = 100, 1_000_000
_LONE_PUTS = 500
_PAGE_KEYS = 500
_SETTLE_S = 2.0
"""Both stores write to their state file some time after they have acknowledged a put."""
_PROBE_INTERVAL_S = 0.05
_ETCD_HEALTH_S = 5.0
"""etcd refuses a new member until the others have been connected for this long."""
_RECENT_S = 2.0
"""The period that the metric `turn_cpu_recent_ms` covers."""
_SLACK_BYTES = 4 << 20
"""More than the file of either store has without keys."""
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
def _probing(address: str, value_bytes: int = 64) -> Iterator[_Puts]:
    """Put a value 20 times a second, without retries."""
    puts, stopping = _Puts(), threading.Event()

    def probe(client: EtcdClient) -> None:
        while not stopping.wait(_PROBE_INTERVAL_S):
            began = time.perf_counter()
            puts.failed += (
                client.start("Put", key=b"probe", value=random.randbytes(value_bytes)).code() is not grpc.StatusCode.OK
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


class _Shrunk(NamedTuple):
    at: float
    file_bytes: int
    longest_iteration_ms: float


def _wait_until_shrunk(store: Store, client: EtcdClient, max_used_bytes: float) -> _Shrunk:
    """Wait until the file has stopped shrinking. coordd keeps free pages of up to a quarter of those in use."""
    deadline, changed_at, size, iteration_ms = time.monotonic() + LONG_S, 0.0, 0, 0.0
    while (now := time.monotonic()) < deadline:
        status = client.call("Status")
        iteration_ms = max(iteration_ms, store.metrics().get("turn_cpu_recent_ms", 0.0))
        is_small = status.dbSizeInUse <= max_used_bytes and status.dbSize <= 1.25 * status.dbSizeInUse + _SLACK_BYTES
        if not is_small or abs(status.dbSize - size) > _SLACK_BYTES or not size:
            changed_at, size = now, status.dbSize
        elif now - changed_at >= 2 * _SETTLE_S:
            return _Shrunk(changed_at, status.dbSize, iteration_ms)
        time.sleep(_RECENT_S / 4)
    raise RuntimeError(f"the file still has {size} bytes")


def shrink(run: Run) -> Results:
    """Delete two thirds of the keys, and wait until the file has returned their space.

    coordd does that by itself, once its history has dropped the deletions. etcd needs `Compact` and `Defragment`.
    """
    keys, value_bytes = run.scaled(30_000), 50_000
    with stores.start(run, 1) as store, closing(EtcdClient(store.deployment.address)) as client:
        _insert(client, keys, value_bytes)
        time.sleep(_SETTLE_S)
        full_bytes = client.call("Status").dbSize
        ranges = (prefix(b"%s%02x" % (_PREFIX, first)) for first in range(256 * 2 // 3))
        deleted = sum(client.call("DeleteRange", **fields).deleted for fields in ranges)
        time.sleep(_RECENT_S)
        began = time.monotonic()
        with _probing(store.deployment.address) as puts:
            client.call("Compact", revision=client.call("Put", key=b"probe").header.revision, physical=True)
            client.call("Defragment")
            shrunk = _wait_until_shrunk(store, client, (keys - 0.8 * deleted) * value_bytes + _SLACK_BYTES)
        sizes = f"from {full_bytes / _MIB:,.0f} to {shrunk.file_bytes / _MIB:,.0f} MiB"
        name = f"return the space of {deleted * value_bytes / 1e6:,.0f} MB of deleted values"
        yield name, f"{shrunk.at - began:.1f} s, {sizes}"
        yield "longest put meanwhile; failed puts", str(puts)
        if shrunk.longest_iteration_ms:
            yield "longest loop iteration meanwhile, CPU time", f"{shrunk.longest_iteration_ms:.0f} ms"


class _Join(NamedTuple):
    seconds: float
    puts: _Puts
    new_terms: int


def _join_coordd(run: Run, keys: int) -> _Join:
    """The state is prepared offline, with access control."""
    with (
        tempfile.TemporaryDirectory() as directory,
        patch.dict(os.environ, {"PYTHONPATH": run.source} if run.source else {}),
        redirect_stdout(sys.stderr),
    ):
        prepare_state(state := Path(directory, "state.db"), keys)
        with LargeCluster(Path(directory, "cluster"), state, 1 / _PROBE_INTERVAL_S) as cluster:
            with cluster.phase("join") as phase:
                cluster.add_server()
            return _Join(phase.seconds, _Puts(phase.longest_write_s, len(cluster.failed_writes)), phase.new_terms)


def _join_etcd(keys: int) -> _Join:
    with stores.start_etcd(3) as store, closing(EtcdClient(store.deployment.address)) as client:
        _insert(client, keys, VALUE_BYTES)
        term = store.term()
        time.sleep(_ETCD_HEALTH_S)
        with _probing(store.deployment.address, VALUE_BYTES) as puts:
            began = time.monotonic()
            store.add_server()
            seconds = time.monotonic() - began
        return _Join(seconds, puts, store.term() - term)


def join(run: Run) -> Results:
    keys = run.scaled(60_000)
    result = _join_etcd(keys) if run.store == "etcd" else _join_coordd(run, keys)
    yield f"a fourth server joins, with {keys * VALUE_BYTES / 1e6:,.0f} MB", f"{result.seconds:.1f} s"
    yield "longest put during the join; failed puts", str(result.puts)
    yield "new terms during the join", str(result.new_terms)
