"""Data folders as released versions left them. Every later version must open them whole (`test_saved_data_dirs.py`).

`python -m tests.e2e.saved_data_dirs FILE.tar.xz` makes such a file with the version that is installed: three servers and an
agent, filled, with a log that was cut behind a snapshot. The servers are killed, so that their journals hold what raft.db lacks.
For a new format version, run it with that version.
A file that is here is never made anew.
"""

import sys
import tarfile
import tempfile
from pathlib import Path

from coordd.client import Client
from coordd.messages import command as c
from coordd.transport.security import load_key_file
from tests.support.agents import AgentProcess, coordctl
from tests.support.cluster import ServerCluster, wait_for

DIRECTORY = Path(__file__).with_name("saved")

WRITES = 300
KEYS = {f"numbers/{n:03}": str(n).encode() for n in range(WRITES)} | {"ключ": bytes(range(256)), "config/web": b"{}"}
LOCK = "nightly"
POLICY = '{"key": {"web/": "write", "web/secret": "deny"}, "service": {"": "read"}}'
SECRET = "5f0c2a51-7b1e-4a44-9d8e-0b9a6a1f3c11"
NODE = c.Register(
    "db1",
    "10.1.0.1",
    meta={"rack": "1"},
    services=(c.ServiceDefinition("pg", "postgres", ("primary",), "10.1.0.9", 5432, {"version": "16"}),),
    checks=(c.CheckDefinition("pg:tcp", "TCP", "passing", "pg", "accepted", type="tcp"),),
)
DAY_MS = 24 * 3600 * 1000


class SavedCluster(ServerCluster):
    """Its servers have addresses of their own within the loopback range, which stand in the replicated configuration."""

    def __init__(self, directory: Path, extra: str = "") -> None:
        super().__init__(directory, extra=extra)
        for number, server in enumerate(self.servers, start=1):
            server.raft_address, server.client_address = f"127.83.7.{number}:8310", f"127.83.7.{number}:8311"
        self.configure()

    def unpack(self, file: Path) -> None:
        with tarfile.open(file) as archive:
            archive.extraction_filter = tarfile.tar_filter  # keeps directories private
            archive.extractall(self.directory)
        for server in self.servers:
            server.keys = load_key_file(server.directory / "key")
        (self.directory / "agent").rename(self.directory / "agent-web1")
        self.configure()

    def pack(self, file: Path) -> None:
        with tarfile.open(file, "w:xz", preset=9) as archive:
            for part in [f"{server.name}/{kind}" for server in self.servers for kind in ("key", "data")]:
                archive.add(self.directory / part, part)
            archive.add(self.directory / "agent-web1" / "data", "agent/data")

    def agent(self) -> AgentProcess:
        return AgentProcess(self, "web1", address="10.1.0.2")


def _fill(cluster: SavedCluster, agent: AgentProcess) -> None:
    with cluster.client() as client:
        _write_state(client)
    coordctl(cluster, "services", "register", "web", "--port", "80", "--tag", "v1", "--ttl", "24h", agent=agent)
    wait_for(lambda: "web" in coordctl(cluster, "services", "list", agent=agent).stdout, "its service in the catalog")


def _write_state(client: Client) -> None:
    for key, value in KEYS.items():
        client.kv_put(key, value)
    client.write(NODE)
    session = client.create_session(ttl=DAY_MS / 1000, name="holder")
    client.write(c.LockAcquire(LOCK, session))
    client.write(c.KvPut("leader", b"db1", acquire=session))
    client.write(c.AclPutPolicy("web", POLICY, "for the web"))
    client.write(c.AclPutToken("web-1", SECRET.encode()[:32], ("web",), "one"))


def save(file: Path) -> None:
    with tempfile.TemporaryDirectory() as directory:
        extra = "[raft]\ncompact_after_entries = 100\ntrailing_entries = 50\n"
        with SavedCluster(Path(directory), extra) as cluster:
            cluster.bootstrap()
            agent = cluster.agent()
            agent.start()
            _fill(cluster, agent)
            cluster.converged()
            agent.stop()
            for server in cluster.servers:
                server.kill()
            cluster.pack(file)


if __name__ == "__main__":
    save(Path(sys.argv[1]))
