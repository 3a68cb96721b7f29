"""RabbitMQ's peer discovery, on Consul's or etcd's API.

The first node registers itself. After coordd's leader and agent were killed, a second node must find
it and join its cluster.
"""

import json
import os
import subprocess
from pathlib import Path

from tests.compat.clients.deployment import START_TIMEOUT_S, Deployment, deployment, retry_until
from tests.support.packages import conda_programs
from tests.support.ports import own_ports

__all__ = ["run"]

PACKAGE = "rabbitmq-server=4.2.5"
COMMON = """
listeners.tcp = none
distribution.listener.interface = 127.0.0.1
log.console = true
log.file = false
cluster_formation.peer_discovery_backend = {backend}
"""
DISCOVERY = {
    "consul": """
cluster_formation.consul.host = 127.0.0.1
cluster_formation.consul.port = {consul_port}
cluster_formation.consul.svc_addr_auto = true
cluster_formation.consul.svc_addr_use_nodename = true
cluster_formation.consul.svc_id = {name}
cluster_formation.consul.svc_ttl = 30
cluster_formation.consul.deregister_after = 90
""",
    "etcd": "cluster_formation.etcd.endpoints.1 = {etcd_address}\n",
}
ERLANG_OPTIONS = "-start_epmd false -kernel inet_dist_use_interface {127,0,0,1} +S 2 +sbwt none"


class Nodes:
    """RabbitMQ nodes with a port mapper of their own."""

    def __init__(self, coordd: Deployment, programs: Path, backend: str) -> None:
        self._coordd, self._backend = coordd, backend
        self._scripts = programs.parent / "lib" / "rabbitmq" / "sbin"
        mapper_port, ctl_port = map(str, own_ports(2))
        self._environment = {
            "PATH": f"{programs}:{os.environ['PATH']}",
            "HOME": str(coordd.work_dir),
            "LANG": "C.UTF-8",
            "ERL_EPMD_PORT": mapper_port,
            "RABBITMQ_CTL_DIST_PORT_MIN": ctl_port,
            "RABBITMQ_CTL_DIST_PORT_MAX": ctl_port,
            "RABBITMQ_CTL_ERL_ARGS": ERLANG_OPTIONS,
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": ERLANG_OPTIONS,
            # RabbitMQ's scripts start helper nodes too.
            "ERL_FLAGS": "-kernel inet_dist_use_interface {127,0,0,1}",
            "ERL_EPMD_ADDRESS": "127.0.0.1",
        }
        coordd.start("epmd", [programs / "epmd", "-address", "127.0.0.1", "-port", mapper_port])

    def start(self, name: str) -> None:
        coordd = self._coordd
        work_dir = coordd.work_dir / name
        work_dir.mkdir()
        config = (COMMON + DISCOVERY[self._backend]).format(
            backend=self._backend,
            name=name,
            consul_port=coordd.consul_address.rpartition(":")[2],
            etcd_address=coordd.etcd_address,
        )
        (work_dir / "rabbitmq.conf").write_text(config)
        (work_dir / "plugins").write_text(f"[rabbitmq_peer_discovery_{self._backend}].")
        process = coordd.start(
            name,
            [self._scripts / "rabbitmq-server"],
            RABBITMQ_NODENAME=f"{name}@localhost",
            RABBITMQ_DIST_PORT=str(own_ports(1)[0]),
            RABBITMQ_CONFIG_FILE=str(work_dir / "rabbitmq.conf"),
            RABBITMQ_ENABLED_PLUGINS_FILE=str(work_dir / "plugins"),
            RABBITMQ_MNESIA_BASE=str(work_dir / "data"),
            RABBITMQ_LOG_BASE=str(work_dir / "log"),
            **self._environment,
        )
        log = coordd.work_dir / f"{name}.log"
        retry_until(lambda: process.poll() is not None or "startup complete" in log.read_text(), f"{name} to boot")
        assert process.returncode is None, f"{name} has exited"

    def running(self, name: str) -> list[str]:
        """Return the running members of a node's cluster."""
        command = [self._scripts / "rabbitmqctl", "-n", f"{name}@localhost", "cluster_status", "--formatter", "json"]
        output = subprocess.check_output(command, env=self._environment, timeout=START_TIMEOUT_S)
        return sorted(json.loads(output)["running_nodes"])


def run(backend: str) -> bool:
    programs = conda_programs("rabbitmq", PACKAGE)
    with deployment() as coordd:
        nodes = Nodes(coordd, programs, backend)
        nodes.start("rabbit1")
        coordd.inject_faults()
        nodes.start("rabbit2")
        coordd.assert_loopback_only()
        for name in ("rabbit1", "rabbit2"):
            assert nodes.running(name) == ["rabbit1@localhost", "rabbit2@localhost"]
        print(f"RabbitMQ on {backend}: two nodes have formed a cluster")
    return True
