"""npm's `consul` and `etcd3` clients. Their packages have no tests, so the scripts beside this file exercise them."""

import subprocess
from pathlib import Path

from tests.compat.clients.plugins.coordctl_dev import Dev
from tests.compat.clients.suites import suite_environment
from tests.support.packages import npm_packages
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S

__all__ = ["run"]

PACKAGES = "consul@2.0.1", "etcd3@1.1.2"


def run() -> bool:
    modules = npm_packages("npm", *PACKAGES)
    (port,) = own_ports(1)
    with Dev("--etcd-port", str(port), environment=suite_environment()) as dev:
        ports = {"CONSUL_PORT": str(dev.http_port), "ETCD_PORT": str(port)}
        environment = suite_environment(NODE_PATH=str(modules), **ports)
        return all(_passes(f"npm_{package.partition('@')[0]}.test.js", environment) for package in PACKAGES)


def _passes(script: str, environment: dict[str, str]) -> bool:
    file = Path(__file__).with_name(script)
    return subprocess.run(["node", file], env=environment, timeout=2 * TIMEOUT_S, check=False).returncode == 0
