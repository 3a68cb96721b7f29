"""Saved data directories of earlier commits. Every later version must open them (`test_saved_data_dirs.py`).

`python -m tests.e2e.saved_data_dirs COMMIT` runs three servers and an agent of that commit, fills them, and writes
`saved/COMMIT.tar.xz`. The log is compacted, and the servers are killed, so their journals hold entries that raft.db lacks.
From level 18 on, the file also has a backup. A saved file never changes.
"""

import sys
import tarfile
import tempfile
from contextlib import closing
from pathlib import Path

from coordd.access.builtin import NAMED, SCOPED_JOIN
from coordd.client import Client
from coordd.messages import acl as a
from coordd.messages import command as c
from coordd.messages import keyspace as k
from coordd.storage.log_store import LogStore
from coordd.transport.security import load_key_file
from coordd.types import LogSlice, LogWrite
from tests.support.agents import AgentProcess, coordctl, run_coordctl
from tests.support.cluster import ServerCluster, ServerProcess, wait_for
from tests.support.released import unpack
from tests.support.state.harness import SEMAPHORE_FLAGS, entry, hashed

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

# The state that level 18 added. All its names begin with `TEAM`, and each token's secret equals its accessor.
TEAM = "shop"
OPERATOR, OWNER, OTHER, JOIN = (f"{TEAM}-{name}" for name in ("operator", "owner", "other", "join"))
TEAM_POLICY = '{"key_prefix": {"shop/": "write"}, "session": {"@own": "write"}}'
SEMAPHORE, HOLDER, WAITER = f"{TEAM}/slots", f"{TEAM}-holder", f"{TEAM}-waiter"
HISTORY_ALLOWANCE = 1234
BACKUP = "backup.snap"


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
        with tarfile.open(file, "x:xz", preset=9) as archive:
            archive.add(self.directory / BACKUP, BACKUP)
            for part in [f"{server.name}/{kind}" for server in self.servers for kind in ("key", "data")]:
                archive.add(self.directory / part, part)
            archive.add(self.directory / "agent-web1" / "data", "agent/data")

    def agent(self, source: str = "") -> AgentProcess:
        return AgentProcess(self, "web1", address="10.1.0.2", source=source)


def append(server: ServerProcess, *commands: c.Command) -> None:
    """Append uncommitted entries to the log of a stopped server."""
    with closing(LogStore.open(server.data, server.name)) as store:
        recovered, first = store.recover(), store.last + 1
        tail = LogSlice(first, [entry(command) for command in commands], ((first, recovered.last_term),))
        store.write([LogWrite(1, recovered.hard_state, tail)])


def operator_token_file(directory: Path) -> Path:
    (file := directory / "operator.token").touch(mode=0o600)
    file.write_text(OPERATOR)
    return file


def _register(cluster: SavedCluster, agent: AgentProcess) -> None:
    run_coordctl(cluster, "services", "register", "web", "--port", "80", "--tag", "v1", "--ttl", "24h", agent=agent)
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


def _write_team(cluster: SavedCluster) -> None:
    """Write the state that needs access control, save the backup, and disable access control again."""
    with cluster.client() as anonymous:
        anonymous.write(c.AclBootstrap(OPERATOR, hashed(OPERATOR)))
    with cluster.client(token=OPERATOR) as operator, cluster.client(token=OWNER) as owner:
        operator.write(c.AclPutPolicy(TEAM, TEAM_POLICY))
        grants = a.Grants((TEAM,))
        for name in (OWNER, OTHER):
            operator.write(a.AclSetToken(name, hashed(name), name, grants=grants, method=NAMED))
        operator.write(a.AclSetToken(JOIN, hashed(JOIN), grants=grants, method=SCOPED_JOIN, is_scoped_join=True))
        operator.write(c.Register(TEAM, "10.1.0.3"))
        for session in (HOLDER, WAITER):
            owner.write(c.CreateSession(session, TEAM, node_checks=()))
            owner.write(c.KvPut(f"{SEMAPHORE}/{session}", b"", flags=SEMAPHORE_FLAGS, acquire=session))
        holders = f'{{"Limit":1,"Holders":{{"{HOLDER}":true}}}}'.encode()
        owner.write(c.KvPut(f"{SEMAPHORE}/.lock", holders, flags=SEMAPHORE_FLAGS))
        token_file = operator_token_file(cluster.directory)
        run_coordctl(cluster, "--token-file", token_file, "backup", "save", cluster.directory / BACKUP)
        operator.write(a.AclConfigure(disabled=True))


def _cap_history_allowance(cluster: SavedCluster) -> None:
    """Only a leader on a small volume proposes the cap, so append it to the logs."""
    with cluster.client() as client:
        client.write(k.SetHistory())
        client.kv_put(f"{TEAM}/deleted", bytes(2 * HISTORY_ALLOWANCE))
        client.kv_delete(f"{TEAM}/deleted")
    cluster.converged()
    for server in cluster.servers:
        server.kill()
    for server in cluster.servers:
        append(server, k.CapHistoryAllowance(HISTORY_ALLOWANCE))
    cluster.start()
    cluster.leader()


def save(commit: str) -> None:
    extra = "[raft]\ncompact_after_entries = 100\ntrailing_entries = 50\n"
    with (
        tempfile.TemporaryDirectory() as checkout,
        tempfile.TemporaryDirectory() as directory,
        SavedCluster(Path(directory), extra) as cluster,
    ):
        source = unpack(Path(checkout), commit)
        for server in cluster.servers:
            server.environment = {"PYTHONPATH": source}
        cluster.bootstrap()
        with cluster.client() as client:
            _write_state(client)
        _write_team(cluster)
        _cap_history_allowance(cluster)
        with cluster.agent(source) as agent:
            agent.start()
            _register(cluster, agent)
            cluster.converged()
            agent.stop()
        for server in cluster.servers:
            server.kill()
        cluster.pack(DIRECTORY / f"{commit}.tar.xz")


if __name__ == "__main__":
    save(sys.argv[1])
