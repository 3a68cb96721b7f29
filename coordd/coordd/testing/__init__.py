"""Starts real servers and agents for the tests of programs that use coordd.

    with Cluster(servers=3) as cluster, cluster.client() as client:
        client.kv_put("greeting", "hello")
        cluster.leader().kill()
        assert client.kv_get("greeting")

With pytest, put `pytest_plugins = ["coordd.testing.fixtures"]` into conftest.py to get the fixtures
`coordd`, `coordd_server` and `coordd_cluster`. Unlike a plain `Cluster`, they point `connect()` and
`coordctl` at their cluster. The servers are child processes on free ports of the loopback
interface. Their data is in a temporary directory. They exit when this process does, even if it is killed.
"""

from coordd.testing.cluster import Cluster, Server
from coordd.testing.programs import LocalAgent

__all__ = ["Cluster", "LocalAgent", "Server"]
