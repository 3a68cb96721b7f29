"""Tests servers whose Raft addresses are host names that resolve to changing addresses."""

from pathlib import Path

from tests.e2e.members import own_hosts
from tests.support.cluster import ServerCluster, wait_for_log
from tests.support.waiting import wait_for


class HostsFile:
    """The addresses of the servers' names. Client ports stay on 127.0.0.1."""

    def __init__(self, directory: Path) -> None:
        self.file = directory / "hosts"
        self.preload = [f"import runpy; runpy.run_path({own_hosts.__file__!r})['use']({str(self.file)!r})"]

    def write(self, **addresses: str) -> None:
        temporary = self.file.with_suffix(".new")
        temporary.write_text("".join(f"{address} {name}\n" for name, address in addresses.items()))
        temporary.replace(self.file)


def put(cluster: ServerCluster, key: str) -> None:
    with cluster.client() as client:
        client.kv_put(key, b"x")


def test_servers_find_each_other_by_name_after_all_addresses_have_changed(tmp_path: Path) -> None:
    hosts = HostsFile(tmp_path)
    hosts.write(s1="127.0.0.1", s2="127.0.0.1", s3="127.0.0.1")
    with ServerCluster(tmp_path / "cluster") as cluster:
        for server in cluster.servers:
            server.raft_address = f"{server.name}:{server.ports[0]}"
        cluster.configure()
        cluster.bootstrap(preload=hosts.preload)
        put(cluster, "before")

        for server in cluster.servers:
            server.kill()
        hosts.write(s1="127.0.0.21", s2="127.0.0.22", s3="127.0.0.23")
        cluster.start(preload=hosts.preload)
        cluster.leader()
        put(cluster, "after all have moved")

        follower = cluster.followers()[0]
        follower.kill()
        hosts.write(**{"s1": "127.0.0.21", "s2": "127.0.0.22", "s3": "127.0.0.23", follower.name: "127.0.0.31"})
        follower.start(preload=hosts.preload)
        put(cluster, "after one has moved")
        wait_for(
            lambda: (cluster.info(follower) or {}).get("applied_index", 0) >= commit_index(cluster), "it to catch up"
        )


def commit_index(cluster: ServerCluster) -> int:
    return int((cluster.info(cluster.leader()) or {}).get("commit_index", 1 << 60))


def test_server_waits_until_its_name_resolves_to_its_host(tmp_path: Path) -> None:
    hosts = HostsFile(tmp_path)
    hosts.write(s1="127.0.0.1", s2="127.0.0.1", s3="192.0.2.3")
    with ServerCluster(tmp_path / "cluster") as cluster:
        for server in cluster.servers:
            server.raft_address = f"{server.name}:{server.ports[0]}"
        cluster.configure()
        cluster.start(preload=hosts.preload)
        late = cluster.servers[2]
        wait_for_log(late, "can't listen yet", f"resolves to 192.0.2.3:{late.ports[0]}, which is not this host")
        hosts.write(s1="127.0.0.1", s2="127.0.0.1", s3="127.0.0.1")
        wait_for_log(late, "event=ready")
        assert late.log.count("can't listen yet") == 1
