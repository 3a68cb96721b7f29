"""SeaweedFS' filer with 10,000 entries on etcd's API. Its keys have a NUL between directory and name.

Files are uploaded, listed in pages, moved and deleted, and coordd's leader and agent are killed in
between. The time to list a directory is printed: it should not grow with the entries deeper below.
"""

import statistics
import time
from concurrent.futures import ThreadPoolExecutor

from tests.compat.clients.deployment import Deployment, deployment, request, request_json, retry_until
from tests.support.packages import conda_programs
from tests.support.ports import own_ports

__all__ = ["run"]

PACKAGE = "seaweedfs=4.18"
DIRECTORIES, FILES_EACH, PAGE_SIZE, UPLOADERS = 100, 100, 30, 8
STORE = """
[etcd]
enabled = true
servers = "%s"
key_prefix = "seaweedfs."
timeout = "30s"
"""


class Filer:
    def __init__(self, coordd: Deployment) -> None:
        names = [f"{part}.{port}" for part in ("master", "volume", "filer") for port in ("port", "port.grpc")]
        ports = dict(zip(names, own_ports(len(names)), strict=True))
        self._url = f"http://127.0.0.1:{ports['filer.port']}"
        (coordd.work_dir / "filer.toml").write_text(STORE % coordd.etcd_address)
        options = [
            "-ip=127.0.0.1",
            "-ip.bind=127.0.0.1",
            "-master.telemetry=false",
            "-master.volumeSizeLimitMB=64",
            "-volume.minFreeSpace=0",
            "-filer",
            "-filer.saveToFilerLimit=1024",  # contents go to coordd too, so no upload depends on a volume
            f"-filer.localSocket={coordd.work_dir}/filer.sock",
            f"-dir={coordd.work_dir}",
            *(f"-{name}={port}" for name, port in ports.items()),
        ]
        coordd.start("weed", [conda_programs("seaweedfs", PACKAGE) / "weed", "server", *options])

    def call(self, method: str, path: str, body: bytes | None = None) -> bytes:
        return request(method, self._url + path, body, {"Content-Type": "application/octet-stream"})

    def upload(self, path: str) -> bytes:
        """Store a file whose content is its path."""
        return self.call("PUT", path, path.encode())

    def names(self, directory: str) -> list[str]:
        names: list[str] = []
        while True:
            after = names[-1] if names else ""
            page = request_json("GET", f"{self._url}{directory}/?limit={PAGE_SIZE}&lastFileName={after}")
            entries = page["Entries"] or ()
            names += [entry["FullPath"].rpartition("/")[2] for entry in entries]
            if len(entries) < PAGE_SIZE:
                return names

    def listing_ms(self, directory: str) -> float:
        durations = []
        for _ in range(9):
            started = time.perf_counter()
            self.names(directory)
            durations.append(time.perf_counter() - started)
        return statistics.median(durations) * 1000


def run() -> bool:
    conda_programs("seaweedfs", PACKAGE)
    directories = [f"d{number:03}" for number in range(DIRECTORIES)]
    files = [f"f{number:03}" for number in range(FILES_EACH)]
    paths = [f"/top/tree/{directory}/{file}" for directory in directories for file in files]
    with deployment() as coordd:
        filer = Filer(coordd)
        retry_until(lambda: filer.upload(paths[0]), "the first upload")
        coordd.assert_loopback_only()
        small_ms = filer.listing_ms("/top")
        with ThreadPoolExecutor(UPLOADERS) as pool:
            list(pool.map(filer.upload, paths))
        large_ms = filer.listing_ms("/top")
        all_keys = {"key": "AA==", "range_end": "AA==", "count_only": True}
        assert int(request_json("POST", f"http://{coordd.etcd_address}/v3/kv/range", all_keys)["count"]) > len(paths)

        coordd.inject_faults()
        assert retry_until(lambda: filer.names("/top"), "the filer to reconnect") == ["tree"]
        assert filer.names("/top/tree") == directories
        for directory in directories:
            assert filer.names(f"/top/tree/{directory}") == files
        filer.call("POST", "/top/moved?mv.from=/top/tree/d000")
        filer.call("DELETE", "/top/tree/d001?recursive=true")
        assert filer.names("/top/tree") == directories[2:]
        for file in files:
            assert filer.call("GET", f"/top/moved/{file}") == f"/top/tree/d000/{file}".encode()
        print(f"SeaweedFS: a listing takes {small_ms:.0f} ms, and {large_ms:.0f} ms with {len(paths):,} files below it")
    return True
