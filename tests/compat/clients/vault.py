"""Two Vault nodes with high availability, on Consul's or etcd's API.

Secrets are written while coordd's leader and agent are killed. Then the active node is killed, and
the standby must take over and return every acknowledged secret.
"""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from tests.compat.clients.deployment import Deployment, deployment, request_json, retry_until
from tests.support.packages import conda_programs
from tests.support.ports import own_ports

__all__ = ["run"]

PACKAGE = "vault=2.0.1"
STORAGE = {
    "consul": 'storage "consul" {\n address = "%(consul)s"\n path = "vault/"\n}',
    "etcd": 'storage "etcd" {\n address = "http://%(etcd)s"\n etcd_api = "v3"\n ha_enabled = "true"\n}',
}
NODE = """
disable_mlock = true
api_addr = "http://127.0.0.1:%(api)d"
cluster_addr = "https://127.0.0.1:%(cluster)d"
listener "tcp" {
  address = "127.0.0.1:%(api)d"
  cluster_address = "127.0.0.1:%(cluster)d"
  tls_disable = true
}
"""
WRITES_PER_PHASE = 50


class Node:
    def __init__(self, coordd: Deployment, name: str, storage: str) -> None:
        self.port, cluster_port = own_ports(2)
        self.token = ""
        values = {"consul": coordd.consul_address, "etcd": coordd.etcd_address}
        config = coordd.work_dir / f"{name}.hcl"
        config.write_text(STORAGE[storage] % values + NODE % {"api": self.port, "cluster": cluster_port})
        command = [conda_programs("vault", PACKAGE) / "vault", "server", f"-config={config}"]
        self.process = coordd.start(name, command, CHECKPOINT_DISABLE="1")
        retry_until(lambda: self.call("GET", "sys/seal-status"), f"{name} to start")

    def call(self, method: str, path: str, document: object = None) -> Any:
        return request_json(method, f"http://127.0.0.1:{self.port}/v1/{path}", document, {"X-Vault-Token": self.token})

    def is_active(self) -> bool:
        """Raises: OSError for a standby or a sealed node."""
        return not self.call("GET", "sys/health")["standby"]


def run(storage: str) -> bool:
    conda_programs("vault", PACKAGE)
    with deployment() as coordd:
        active, standby = Node(coordd, "vault1", storage), Node(coordd, "vault2", storage)
        keys = active.call("PUT", "sys/init", {"secret_shares": 1, "secret_threshold": 1})
        active.token = standby.token = keys["root_token"]
        active.call("PUT", "sys/unseal", {"key": keys["keys"][0]})
        retry_until(active.is_active, "the first node to become active")
        standby.call("PUT", "sys/unseal", {"key": keys["keys"][0]})
        active.call("POST", "sys/mounts/secret", {"type": "kv"})
        coordd.assert_loopback_only()

        acknowledged = _write_during_faults(coordd, active)
        if retry_until(lambda: active.call("GET", "sys/leader")["leader_address"], "an active node").endswith(
            f":{standby.port}"
        ):
            active, standby = standby, active
        coordd.kill(active.process)
        retry_until(standby.is_active, "the standby to take over")
        for number in acknowledged:
            assert standby.call("GET", f"secret/{number}")["data"] == {"number": number}
        assert set(standby.call("LIST", "secret")["data"]["keys"]) >= set(map(str, acknowledged))
        if storage == "consul":
            url = f"{coordd.agent.http}/v1/health/service/vault?tag=active&passing"
            retry_until(
                lambda: [entry["Service"]["Port"] for entry in request_json("GET", url)] == [standby.port],
                "the new active node in the catalog",
            )
        print(f"Vault on {storage}: the standby has all {len(acknowledged)} acknowledged secrets")
    return True


def _write_during_faults(coordd: Deployment, node: Node) -> list[int]:
    """Return the numbers of the secrets that were acknowledged."""
    acknowledged: list[int] = []
    stop = threading.Event()

    def write() -> None:
        for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
            try:
                node.call("PUT", f"secret/{number}", {"number": number})
                acknowledged.append(number)
            except OSError:
                time.sleep(0.1)

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            retry_until(lambda: len(acknowledged) >= WRITES_PER_PHASE, "writes before the faults")
            coordd.inject_faults()
            before = len(acknowledged)
            retry_until(lambda: len(acknowledged) >= before + WRITES_PER_PHASE, "writes after the faults")
        finally:
            stop.set()
        writer.result()
    return acknowledged
