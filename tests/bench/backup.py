"""What saving and restoring a large state costs: `python -m tests.bench.backup [--keys 100000] [--bytes 10000] [--servers 1]`.

Real `coordd` processes with that many keys. Told are the time of each step, the largest memory of one process, and how
long somebody else's read of one key and write of another have to wait meanwhile.
"""

import argparse
import asyncio
import contextlib
import os
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil

from coordd.backups.archive_file import ArchiveWriter, read
from coordd.client import Client, archives
from coordd.client.aio import AsyncClient
from coordd.errors import CoorddError
from tests.bench.shared import cpu_seconds, in_parallel
from tests.e2e.cluster import ServerCluster

MIB = 1024 * 1024
TIMEOUT = 60.0
Addresses = list[tuple[str, str]]


class Others:
    """Reads and writes all the time, as everybody else does, and looks at the memory."""

    def __init__(self, addresses: Addresses, process: psutil.Process) -> None:
        self._addresses, self._process = addresses, process
        self._ended = threading.Event()
        self.read = self.write = 0.0
        self.memory = 0

    def run(self) -> None:
        with Client(self._addresses, timeout=TIMEOUT) as client:
            while not self._ended.wait(0.005):
                self.read = max(self.read, _seconds(lambda: client.kv_get("one")))
                self.write = max(self.write, _seconds(lambda: client.kv_put("other", b"1")))
                self.memory = max(self.memory, self._process.memory_info().rss)

    def close(self) -> None:
        self._ended.set()


def _seconds(work: Callable[[], object]) -> float:
    began = time.perf_counter()
    with contextlib.suppress(CoorddError):
        work()
    return time.perf_counter() - began


@contextlib.contextmanager
def told(what: str, addresses: Addresses, process: psutil.Process) -> Iterator[None]:
    others = Others(addresses, process)
    thread = threading.Thread(target=others.run)
    thread.start()
    began, cpu = time.perf_counter(), cpu_seconds(process.pid)
    try:
        yield
        spent, cpu = time.perf_counter() - began, cpu_seconds(process.pid) - cpu
    finally:
        others.close()
        thread.join()
    print(
        f"{what:8} {spent:6.1f} s, {cpu:.1f} s of the server's processor and up to {others.memory / MIB:.0f} MiB;"
        f" another read waits up to {1000 * others.read:.0f} ms, a write {1000 * others.write:.0f} ms",
        flush=True,
    )


async def fill(addresses: Addresses, keys: int, size: int) -> None:
    async with AsyncClient(addresses, timeout=TIMEOUT) as client:
        await client.kv_put("one", b"1")
        await in_parallel(keys, lambda number: client.kv_put(f"many/{number:07}", os.urandom(size)))


def measure(cluster: ServerCluster, directory: Path, keys: int, size: int) -> None:
    server = cluster.servers[0]
    process = psutil.Process(server.process.pid)
    addresses = [(one.client_address, one.keys.public) for one in cluster.servers]
    with told("fill", addresses, process):
        asyncio.run(fill(addresses, keys, size))
    file = directory / "state.snap"
    with Client(addresses, timeout=TIMEOUT) as client, tempfile.TemporaryFile() as spool:
        with told("save", addresses, process):
            writer = ArchiveWriter(spool)
            info = client.follow(archives.save(writer))
            with file.open("wb") as out:
                writer.finish(info, out)
        print(f"the file has {file.stat().st_size / MIB:.0f} MiB", flush=True)
        with file.open("rb") as source, tempfile.TemporaryFile() as checked:
            began = time.perf_counter()
            archive = read(source, checked)
            print(f"check    {time.perf_counter() - began:6.1f} s", flush=True)
            with told("restore", addresses, process):
                client.follow(archives.restore(archive.meta.info, archive.chunks()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--bytes", type=int, default=10_000, help="of each value")
    parser.add_argument("--servers", type=int, default=1)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name, ServerCluster(Path(name) / "cluster", options.servers) as cluster:
        cluster.bootstrap()
        measure(cluster, Path(name), options.keys, options.bytes)


if __name__ == "__main__":
    main()
